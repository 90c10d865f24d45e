"""Passes, merges, undo and finish of a takeover, in the state machine."""

import pytest

from raftreg.state import queries
from raftreg.state.history import image_history
from raftreg.state.images import imports
from raftreg.state.validators.values import NUMBER_MAX
from tests.harness.state_life import Life, a_state, create, delete, imported, location, update, uuid_of

A = uuid_of("a")
COMPACT = {"op": "compact_changes", "floor": NUMBER_MAX}


@pytest.fixture
def life(tmp_path):
    with a_state(tmp_path) as view:
        life = Life(view)
        life.do(*({"op": "register_zone", "zone": zone} for zone in ("fra", "ams")))
        yield life


def withdraw(zone="fra", **more):
    return {"op": "withdraw_import", "zone": zone, "uuid": A, **more}


def finish(zone="fra"):
    key = imported("a", zone)["image"]["locations"][0]["key"]
    return {"op": "finish_import", "zone": zone, "uuid": A, "keys": {key: key.replace("borrowed", "owned")}}


def states(life, zone="fra"):
    return [one["state"] for one in imports.unfinished(life.view, zone, None, 9, 1 << 20)[0]]


def test_passes_follow_glance_and_write_only_what_is_new(life):
    life.ok({"op": "set_quota", "project": "demo", "images_max": 0, "bytes_max": 0})
    member = {"status": "accepted", "created_at": 5, "updated_at": 6, "can_share": False}
    for outcome, command in (
        ("created", imported("a", status="saving", size=None, locations=[], properties={"p": "1"})),
        ("updated", imported("a", members={"p2": member}, properties={}, updated_at=7, created_at=3)),
        ("updated", imported("a", members={}, status="deactivated", owner=None)),
    ):
        before = life.digest()
        assert (imports.try_import(life.view, command)["outcome"], life.digest()) == (outcome, before)
        assert life.ok(command)["outcome"] == outcome
        assert life.image(1).items() >= (command["image"] | {"locations": life.image(1)["locations"]}).items()
        before = life.digest()
        assert (life.ok(command)["outcome"], life.digest()) == ("unchanged", before)
    for other in ({"size": 2}, {"checksum": "d" * 32}, {"status": "queued"}):
        assert life.refused(imported("a", **other))["code"] == "data_already_there"


def test_hashes_copies_and_listing_of_here_survive_a_pass_and_keep_the_date(life):
    life.ok(imported("a", checksum=None))
    hashes = {"md5": "c" * 32, "sha512": "5" * 128}
    life.ok(update(1, late_hashes=True, add_locations=[life.image(1)["locations"][0] | hashes]))
    before = life.ok(update(1, set={"listed_in": None}, add_locations=[location("copy", "ams") | hashes]))["image"]
    assert life.ok(imported("a", checksum=None))["outcome"] == "unchanged"
    life.ok(imported("a", checksum=None, name="b"))
    differing = {name for name, value in life.image(1).items() if before.get(name) != value}
    assert differing == {"name", "version", "revision", "imported"}


def test_a_change_by_a_user_wins_over_earlier_and_later_passes(life):
    life.ok(imported("a"))
    seen = life.image(1)["version"]
    life.ok(imported("a", name="second"))
    life.ok(update(1, set={"name": "mine"}, base_version=seen))
    assert life.ok(imported("a", name="second"))["outcome"] == "unchanged"
    assert life.refused(imported("a", name="third"))["code"] == life.refused(withdraw())["code"] == "changed_here"
    assert (life.image(1)["name"], states(life)) == ("mine", ["changed"])
    life.ok(delete(1))
    assert (life.refused(imported("a"))["code"], states(life)) == ("image_deleted", ["deleted"])


@pytest.mark.parametrize("between", [[], [COMPACT], [delete(1)], [delete(1), COMPACT], [COMPACT, delete(1)]])
def test_undo_leaves_nothing_and_the_next_import_has_a_new_number(life, between):
    life.do(imported("a"), imported("a", name="b"))
    version = life.image(1)["version"]
    life.do(*between)
    assert [life.ok(withdraw(force=True))["outcome"] for _ in range(2)] == ["withdrawn", "unchanged"]
    assert queries.get_image(life.view, {"uuid": A}) is queries.get_image(life.view, {"number": 1}) is None
    assert life.ok(imported("a"))["number"] == 2
    assert life.image(2)["version"] > version + 1
    for _ in range(2):
        assert [act["act"] for act in image_history.page(life.view, life.image(2), 0)[0]] == ["created"]
        life.ok(COMPACT)


def test_a_finished_image_owns_its_data_and_is_out_of_reach_of_passes_and_undo(life):
    life.ok(imported("a"))
    assert [life.ok(finish())["outcome"] for _ in range(2)] == ["finished", "unchanged"]
    image = life.image(1)
    assert ([at["key"] for at in image["locations"]], image["updated_at"]) == ([*finish()["keys"].values()], 2_000_000)
    assert life.ok(imported("a", name="b"))["outcome"] == "exists"
    life.ok(withdraw(force=True))
    assert (life.image(1), states(life)) == (image, [])


@pytest.mark.parametrize(
    "other",
    [{"owner": "x"}, {"size": 2}, {"checksum": "d" * 32}, {"checksum": None}, {"disk_format": "raw"},
     {"status": "queued"}, {"os_hash_algo": "sha256", "os_hash_value": "2"}],
)  # fmt: skip
def test_equal_uuids_merge_only_if_content_and_owner_agree(life, other):
    life.ok(imported("a", os_hash_algo="sha256", os_hash_value="1"))
    assert life.refused(imported("a", "ams", **other))["code"] == "uuid_taken"
    merged = life.ok(imported("a", "ams", name="b"))
    assert (merged["outcome"], merged["differs"], life.image(1)["name"]) == ("merged", ["name"], "a")
    assert life.image(1)["listed_in"] == [at["zone"] for at in life.image(1)["locations"]] == ["fra", "ams"]


@pytest.mark.parametrize("is_finished", [False, True])
@pytest.mark.parametrize(("leaving", "staying"), [("fra", "ams"), ("ams", "fra")])
def test_a_zone_withdraws_only_its_part_of_a_merged_image(life, leaving, staying, is_finished):
    life.do(imported("a"), imported("a", "ams"), *[finish(staying)] * is_finished)
    life.ok(withdraw(leaving))
    image = life.image(1)
    assert [image["home_zone"]] == image["listed_in"] == [at["zone"] for at in image["locations"]] == [staying]
    life.ok(withdraw(staying))
    assert (queries.get_image(life.view, {"uuid": A}) is not None) == is_finished


def test_an_import_can_neither_remove_another_image_nor_take_its_data(life):
    life.ok(create("a", owner="demo", status="active", size=1, checksum="c" * 32, locations=[location("k", "ams")]))
    assert life.refused(imported("b", locations=[location("x", "ams")]))["code"] == "forbidden"
    for alias in "ab":
        assert life.refused(imported(alias, locations=[location("k")]))["code"] == "data_key_taken"
    assert life.ok(imported("a"))["outcome"] == "merged"
    life.ok(withdraw(force=True))
    assert (life.image(1)["locations"], life.image(1).get("listed_in")) == ([location("k", "ams")], None)
    life.do(imported("a"), delete(1), withdraw(force=True))
    assert life.refused(create("a"))["code"] == "uuid_taken"


def made_here(life):
    """An image whose data are adopted, and the record of it that Glance has after an export in place."""
    [at] = imported("a")["image"]["locations"]
    own = location(at["key"].replace("borrowed", "owned"))
    life.ok(create("a", home_zone="fra", owner="demo", status="active", size=1, checksum="c" * 32, locations=[own]))
    return at["key"]


def test_an_exported_image_lends_its_data_and_follows_glance_unless_it_differs(life):
    key, exported = made_here(life), {"exported": True}
    dates = life.image(1)["created_at"], life.image(1)["updated_at"]
    assert life.ok(imported("a", name="older") | exported)["differs"] == ["name"]
    assert ([at["key"] for at in life.image(1)["locations"]], states(life)) == ([key], ["changed"])
    assert [life.ok(imported("a") | exported)["outcome"] for _ in range(2)] == ["updated", "unchanged"]
    assert (states(life), life.image(1)["created_at"], life.image(1)["updated_at"]) == (["imported"], *dates)
    life.ok(imported("a", name="newer"))
    assert (life.image(1)["name"], life.image(1)["exported"]) == ("newer", True)
    life.ok(finish())
    assert (states(life), "exported" in life.image(1)) == ([], False)
    assert life.refused(imported("b") | exported)["code"] == "image_not_found"


def test_only_the_home_zone_can_replace_what_users_have_changed(life):
    life.do(imported("a"), imported("a", "ams"), update(1, set={"name": "mine"}))
    life.do(imported("a", "ams", name="other") | {"replace": True}, imported("a", "ams") | {"exported": True})
    assert (life.image(1)["name"], states(life)) == ("mine", ["changed"])
    life.ok(imported("a", name="Glance's") | {"replace": True})
    assert (life.image(1)["name"], states(life), "exported" in life.image(1)) == ("Glance's", ["imported"], False)
