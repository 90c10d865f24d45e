"""Compact rows and indexes show what plain ones show, also during the migration."""

import random
from zlib import crc32

import pytest

from ops.bench import live_image
from raftreg.state import levels, queries
from raftreg.state.encoding import index_definitions, indexes, tables, words
from raftreg.state.encoding.image_rows import compact_row, history_in, unpack_image, with_history
from raftreg.state.history import image_history
from raftreg.state.images import listing
from raftreg.state.integrity.scrub import Pass
from raftreg.state.validators.image_rules import TIME_US_MAX
from tests.harness.many_images import populate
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
        made.do(*RAISES, {"op": "register_zone", "zone": "fra"})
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
        life.do(*RAISES[:3], {"op": "register_zone", "zone": "fra"})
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
    places = [indexes.COMPACT.sort_position(row, sort) for row in rows]
    assert places == sorted(set(places))
    for row, place in zip(rows, places, strict=True):
        assert indexes.COMPACT.number(place) == row["number"]
        assert indexes.COMPACT.end(place) == indexes.COMPACT.sort_position(row, "created_at")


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


def test_writes_may_share_an_entry_with_any_step_of_the_migration(tmp_path, monkeypatch):
    monkeypatch.setattr(levels, "MIGRATION_ROWS_MAX", 8)
    commands = [*RAISES[:2], *map(create, "abcde")]
    for turn in range(1, 10):
        commands += RAISES[2], create(str(turn)), update(turn, add_locations=[location(f"k{turn // 2}")])
    with a_state(tmp_path, "singly") as one, a_state(tmp_path) as view:
        singly, life = Life(one), Life(view)
        assert life.do(*commands) == [singly.do(command)[0] for command in commands]
        assert (queries.level(view), life.digest()) == (4, singly.digest())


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


def shown(life):
    images = [found for number in range(1, 60) if (found := queries.get_image(life.view, {"number": number}))]
    keys = [at["key"] for image in images for at in image.get("locations", ())]
    lists = [
        listing.list_images(life.view, sort=sort, marker=9, limit=5, **filters)
        for sort in listing.SORT_KEYS
        for filters in ({}, {"owner": "p1"}, {"visibility": "public"}, {"data_zone": "fra", "status": "queued"})
    ]
    acts = [image_history.page(life.view, image, 0) for image in images]
    return images, lists, acts, [queries.image_with_data(life.view, key) for key in keys]


@pytest.mark.slow
def test_reads_writes_and_scrubs_go_on_during_the_migration(tmp_path, monkeypatch):
    monkeypatch.setattr(levels, "MIGRATION_ROWS_MAX", 16)
    with a_state(tmp_path, "plain") as one, a_state(tmp_path) as view:
        plain, life, layouts = Life(one, validate=False), Life(view, validate=False), []
        for each in (plain, life):
            each.do(*RAISES[:2])
            populate(each)
            each.ok(COMPACTION)
        life.validate, draw = True, random.Random(1)
        for turn in range(30):
            if not life.ok(RAISES[2])["more"]:
                break
            layouts.append(indexes.layout_of(view))
            commands = [create(f"new {turn}", owner="p1"), delete(draw.randint(1, 30))]
            for number in draw.sample(range(1, 30), 3):
                changes = {"name": str(turn), "visibility": "public", "owner": f"p{turn % 3}"}
                commands.append(update(number, set=changes, add_locations=[location(f"k{turn + number % 2}")]))
            commands += [COMPACTION] * (turn % 2)
            assert life.do(*commands) == plain.do(*commands)
            assert shown(life) == shown(plain)
            scrub = Pass()
            assert (scrub.step(view, 1 << 30, 1 << 30), scrub.findings) == (True, [])
        assert (queries.level(view), shown(life)) == (4, shown(plain))
        assert min(layouts.count(indexes.PLAIN), layouts.count(indexes.COMPACT)) > 1


def test_a_damaged_plain_index_is_found_and_does_not_change_the_steps_of_the_migration(tmp_path, monkeypatch):
    monkeypatch.setattr(levels, "MIGRATION_ROWS_MAX", 1)
    with a_state(tmp_path, "sound") as one, a_state(tmp_path) as view:
        sound, life, scrub = Life(one), Life(view, validate=False), Pass()
        for each in (sound, life):
            each.do(*RAISES[:2], create("a"), create("b"))
        view.delete(index_definitions.index_keys(life.image(1))[0])
        view.put_keys(index_definitions.INDEXES[0].prefix + bytes(8) + tables.u64(number) for number in range(50))
        scrub.step(view, 1 << 30, 1 << 30)
        assert "listing indexes are missing" in scrub.findings[0]
        assert "is not to be listed" in scrub.findings[1]
        life.validate = True
        assert life.do(*[RAISES[2]] * 8) == sound.do(*[RAISES[2]] * 8)
        assert (queries.level(view), life.digest()) == (4, sound.digest())


@pytest.mark.release
def test_a_backup_takes_at_most_the_bytes_that_capacity_is_planned_with():
    """At the benchmark's size. With a third of it, one unrelated row moves page splits, and the result by 7 %."""
    assert live_image.measure().image_bytes <= live_image.TARGET_BYTES
