"""Prefetched copies and holdings in apply. After each entry, `Life` validates the whole state."""

import pytest

from raftreg.model.public_images import LOCATIONS_MAX
from raftreg.state.context import Context
from raftreg.state.copies import holdings
from tests.harness.holdings import prefetched, report
from tests.harness.state.replication import lease, offer, retire, rule, settle
from tests.harness.state.servers import backup, life, the_server
from tests.harness.state_life import create, location, update, uuid_of

__all__ = ["life"]  # a fixture


@pytest.fixture
def state(life):
    """Image 1 has its data in fra."""
    life.ok(create("debian", home_zone="fra", owner="p", visibility="public"))
    life.ok(update(1, set={"status": "active", "size": 1}, add_locations=[location("original")]))
    life.now_us += 1
    return life


def flags(state):
    return {at["key"]: at.get("prefetched", False) for at in state.image(1)["locations"]}


def charged(state):
    return Context(state.view).project("p")["bytes"]


def test_a_zone_replaces_and_removes_its_copy_without_home_zone_quota_or_a_new_date(state):
    state.do(lease("fra", False), {"op": "set_quota", "project": "p", "bytes_max": 0})
    before = state.image(1)
    for key, fields in (("a", {}), ("a", {"status": "pending"}), ("b", {"prefetched": True}), (None, {})):
        first, again = (state.ok(prefetched(key, **fields)) for _ in range(2))
        assert (first["changed"], again) == (True, first | {"changed": False})
        assert flags(state) == {"original": False} | ({key: True} if key else {})
        assert state.changes(first["revision"] - 1)[0]["image"] == state.image(1)
        assert charged(state) == 1
    assert {name for name, value in state.image(1).items() if value != before[name]} == {"version", "revision"}


def test_other_data_and_data_of_others_are_refused(state):
    state.ok(create("queued") | {"locations": [location("taken", "ams")]})
    for code, command in (
        ("data_already_there", prefetched("a", size=2)),
        ("data_key_taken", prefetched("taken")),
        ("forbidden", prefetched("original")),
        ("forbidden", prefetched("a") | {"zone": "lon"}),
        ("invalid", prefetched("a", status="deleted")),
        ("invalid", prefetched("a", uuid=uuid_of("queued"))),
    ):
        assert state.refused(command)["code"] == code


@pytest.mark.parametrize("is_offered", [False, True])
def test_a_location_that_is_sent_back_becomes_ordinary_and_stays_so(state, is_offered):
    state.ok(prefetched("a"))
    as_read = state.image(1)["locations"][1:]
    state.ok(offer(state.image(1), record={"locations": as_read}) if is_offered else update(1, add_locations=as_read))
    assert not any(state.ok(prefetched(key))["changed"] for key in ("a", None))
    assert flags(state) == {"original": False, "a": False}


def test_an_image_with_many_locations_takes_only_the_copies_that_it_needs(state):
    state.ok(update(1, add_locations=[location(f"k{serial}") for serial in range(LOCATIONS_MAX - 1)]))
    assert not state.ok(prefetched("a"))["changed"]
    state.ok(update(1, add_locations=[at | {"status": "pending"} for at in state.image(1)["locations"]]))
    assert [state.ok(prefetched(*copy))["changed"] for copy in (["a"], ["b"], ["c", "lon"])] == [True, True, False]
    state.ok(rule(to_zones=["lon"]))
    settle(state)
    assert state.ok(prefetched("c", "lon"))["changed"]


def test_only_a_prefetched_copy_at_home_can_take_the_place_of_the_original(state):
    state.ok(prefetched("a"))
    assert state.refused(update(1, remove_locations=["original"]))["code"] == "last_copy"
    state.ok(prefetched("b", "fra"))
    state.ok(update(1, remove_locations=["original"]))
    assert state.refused(update(1, remove_locations=["b"]))["code"] == "last_copy"


def test_a_copy_restores_a_lost_image_which_can_still_be_changed_when_that_is_dropped(state):
    state.do(lease("fra", False), {"op": "set_quota", "project": "p", "bytes_max": 0})
    retire(state, "fra", "lon")
    for key, expected in (("a", (None, 1)), (None, ("ams", 0))):
        state.ok(prefetched(key))
        assert (state.image(1).get("lost_with"), charged(state)) == expected
    state.ok(update(1, set={"name": "lost"}))


def test_an_import_is_withdrawn_in_spite_of_prefetched_copies(state):
    uuid = uuid_of("imported")
    record = {"uuid": uuid, "created_at": 1, "updated_at": 1, "status": "active", "locations": [location("glance")]}
    state.ok({"op": "import_image", "zone": "fra", "mark": "1", "image": record})
    state.ok(prefetched("a", uuid=uuid))
    assert state.ok({"op": "withdraw_import", "zone": "fra", "uuid": uuid})["outcome"] == "withdrawn"


def test_a_prefetched_copy_protects_a_server_only_in_a_zone_of_its_rule(state):
    uuid = state.image(backup(state))["uuid"]
    state.ok(prefetched("a", "lon", uuid))
    assert the_server(state)["copy"] is None
    state.ok(prefetched("b", "ams", uuid))
    assert (the_server(state)["state"], the_server(state)["copy"]["zones"]) == ("safe", ["ams"])


def test_holdings_take_no_revision_are_new_in_a_new_epoch_and_end_with_their_zone(state):
    revision = state.image(1)["revision"]
    assert [state.ok(report("ams", [1]))["changed"] for _ in range(2)] == [True, False]
    assert not state.changes(revision)
    state.do({"op": "begin_epoch", "epoch": 2}, lease("ams", False))
    assert state.ok(report("ams", [1]))["changed"]
    retire(state, "ams", "lon")
    assert state.refused(report("ams"))["code"] == "zone_retired"
    assert holdings.read(state.view, "ams") is None
