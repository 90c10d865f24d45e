"""The compact rows and indexes of images lose nothing, and their bytes are fixed."""

import random
from zlib import crc32

import pytest

from ops.bench import live_image
from raftreg.state import queries
from raftreg.state.encoding import indexes, tables, words
from raftreg.state.encoding.image_rows import compact_row, history_in, unpack_image, with_history
from raftreg.state.history import image_history
from raftreg.state.images import listing
from raftreg.state.integrity.scrub import Pass
from raftreg.state.validators.image_rules import TIME_US_MAX
from tests.harness.state_life import Life, a_state, create, delete, imported, location, update, uuid_of

UUID = uuid_of("a")
STRINGS = [
    "", "raw", "RAW", "ab" * 16, "AB" * 16, "ab" * 15 + "  ", "ab" * 17, "ab" * 18, "ab" * 32, "ab" * 64, "abc",
    "ä" * 32, UUID, UUID.upper(), UUID[::-1], f"req-{UUID}", f"rex-{UUID}", "x" * 129, "\x00", words.WORDS[-1],
]  # fmt: skip
COMPACTION = {"op": "compact_changes", "floor": 10_000}


@pytest.fixture
def life(tmp_path):
    with a_state(tmp_path) as view:
        made = Life(view)
        made.do({"op": "register_zone", "zone": "fra"})
        yield made


def names(life, **arguments):
    return [image["name"] for image in listing.list_images(life.view, limit=99, **arguments)[0]]


def test_every_string_comes_back_from_every_field(life):
    life.ok(imported("a"))
    base, draw = life.image(1), random.Random(1)
    for _ in range(200):
        fields = ("name", "owner", "checksum", "os_hash_value", "os_hash_algo", "disk_format", "home_zone")
        image = base | {name: draw.choice([*STRINGS, None]) for name in fields}
        image["properties"] = {name: draw.choice(STRINGS) for name in ["owner_id", *draw.sample(STRINGS, 3)]}
        image["attribute_versions"], image["updated_at"] = {draw.choice(STRINGS): 2}, draw.choice([0, TIME_US_MAX])
        uploaded = [*live_image.backup(1, 1, "fra", 1)[1]["set"], "locations"]
        image["attribute_versions"] |= dict.fromkeys(uploaded, 3) | {draw.choice(uploaded): 4}
        agreeing = location(draw.choice(STRINGS)) | {"md5": image["checksum"], "sha512": image["os_hash_value"]}
        own = draw.sample(["md5", "sha512", "status", "store", "placed_by"], draw.randrange(3))
        image["locations"] = [agreeing, agreeing | {name: draw.choice(STRINGS) for name in own}]
        assert unpack_image(with_history(compact_row(image), b"acts")) == image


def test_the_stored_bytes_never_change(tmp_path):
    """Peers of different releases compare digests of them."""
    made, uploaded = live_image.backup(1, 1, "fra", 1)
    with a_state(tmp_path) as view:
        life = Life(view)
        life.do(*({"op": "register_zone", "zone": zone} for zone in ("ams", "ber", "lon", "fra")))
        life.do(made | {"number": None, "tags": ["t"]}, uploaded, COMPACTION)
        stored = [words.WORDS, view.get(tables.image_key(1)), list(view.scan(b"a", b"z"))]
    assert tables.hash16(tables.pack(stored)).hex() == "d06cd77b41f0779d3df65d36fb2edf69"


@pytest.mark.parametrize("sort", ["created_at", "updated_at", "size"])
def test_short_and_long_values_are_ordered_and_lead_to_their_number(sort):
    times = [0, (0xFE << 48) - 1, 0xFE << 48, 1 << 56, TIME_US_MAX]
    rows = [
        {sort: value, "created_at": time, "number": number}
        for value in {"created_at": [0], "updated_at": times, "size": [None, 0, 255, 256, tables.NUMBER_MAX]}[sort]
        for time in times
        for number in (1, (1 << 29) - 1, 1 << 29, 1 << 42, tables.NUMBER_MAX)
    ]
    places = [indexes.sort_position(row, sort) for row in rows]
    assert places == sorted(set(places))
    for row, place in zip(rows, places, strict=True):
        assert indexes.number_in_key(place) == row["number"]
        assert indexes.end_of_key(place) == indexes.sort_position(row, "created_at")


def test_values_with_the_same_hash_are_told_apart(life, monkeypatch):
    twins = "plumless", "buckeroo"
    assert crc32(twins[0].encode()) == crc32(twins[1].encode())
    monkeypatch.setattr(indexes, "_data_key_prefix", lambda _: b"p" * 8)
    for name in twins:
        life.ok({"op": "register_zone", "zone": name})
        life.ok(create(name, owner=name, home_zone=name, tags=list(twins), locations=[location(name, twins[0])]))
    life.ok(update(1, set={"tags": [twins[0]]}))
    for number, name in enumerate(twins, 1):
        assert names(life, owner=name) == names(life, home_zone=name) == names(life, owner=name, sort="uuid") == [name]
        assert queries.image_with_data(life.view, name)["number"] == number
    assert names(life, tags=[twins[0]]) == names(life, data_zone=twins[0]) == list(twins)
    assert (names(life, tags=[twins[1]]), names(life, data_zone=twins[1])) == ([twins[1]], [])
    assert life.refused(create("third", locations=[location(twins[1])]))["code"] == "data_key_taken"


def test_the_indexes_follow_what_remains_of_the_commands_of_one_entry(life):
    life.ok(create("old", locations=[location("k")]))
    undone = {"op": "atomic", "operations": [create("never"), update(2, set={"name": "never"}), delete(1), delete(9)]}
    results = life.do(
        create("a"), update(2, set={"name": "b"}), undone, create("brief"), delete(3), update(1, set={"name": "x"}),
        update(1, set={"name": "old"}, remove_locations=["k"]), update(2, add_locations=[location("k")]),
        create("late", locations=[location("k")]),
    )  # fmt: skip
    assert [result["error"]["code"] for result in results if "error" in result] == ["atomic_refused", "data_key_taken"]
    assert (names(life, sort="name"), names(life, data_zone="fra")) == (["b", "old"], ["b"])


def test_a_history_leaves_the_row_whole_when_it_grows(life):
    life.ok(create("a"))
    places = []
    for turn in range(8):
        life.ok(update(1, set={"name": str(turn)}, actor={"user": f"{turn // 2:032}", "request_id": f"req-{UUID}"}))
        acts = image_history.page(life.view, life.image(1), 0)
        life.ok(COMPACTION)
        assert image_history.page(life.view, life.image(1), 0) == acts
        places.append(bool(history_in(life.view.get(tables.image_key(1)))))
    assert (len(acts[0]), places[0], places[-1]) == (9, True, False)


@pytest.mark.parametrize("user", ["short", "long" * 32])
def test_a_history_keeps_the_user_and_project_that_its_image_no_longer_names(life, user):
    life.do(create("a", owner=user, properties={"user_id": user}, actor={"user": user, "project": user}), COMPACTION)
    life.ok(update(1, set={"owner": "other"}, unset=["properties.user_id"]))
    created = image_history.page(life.view, life.image(1), 0)[0][0]
    assert (created["act"], created["user"], created["project"]) == ("created", user, user)


def test_a_scrub_finds_missing_and_surplus_rows_of_the_indexes(life):
    life.do(create("a"), create("b"))
    image = life.image(1)
    life.view.delete(indexes.compact_keys(image)[0])
    life.view.put(indexes.compact_keys(image | {"number": 50})[0], b"")
    scrub = Pass()
    scrub.step(life.view, 1 << 30, 1 << 30)
    assert "listing indexes are missing" in scrub.findings[0]
    assert "is not to be listed" in scrub.findings[1]


@pytest.mark.release
def test_a_backup_takes_at_most_the_bytes_that_capacity_is_planned_with():
    """At the benchmark's size. With a third of it, one unrelated row moves page splits, and the result by 7 %."""
    assert live_image.measure().image_bytes <= live_image.TARGET_BYTES
