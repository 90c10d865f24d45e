"""Offers and standings in apply. After each entry, `Life` validates the whole state."""

from itertools import product

import pytest

from ops.bench.archive import archive_all
from raftreg.archive.directory import Directory
from raftreg.state import queries
from raftreg.state.servers.standing import standing_of
from tests.harness.state.replication import copy, lease, offer, retire, rule, settle
from tests.harness.state.servers import backup, last_in, life, listed, report_health, the_server
from tests.harness.state_life import Gateway, create, delete, location, update, uuid_of

__all__ = ["life"]  # a fixture

RESTORE = {"op": "begin_epoch", "epoch": 2}
WEB = {"server": "web", "project": "p"}


@pytest.fixture
def state(life):
    life.ok(RESTORE)
    report_health(life)
    return life


def lost(state, **more):
    return {"uuid": uuid_of("lost"), "number": 77, "created_at": state.now_us} | more


def standing(state, image):
    named = {name: image[name] for name in ("uuid", "number", "created_at")}
    return standing_of(state.view, "ams", named | {"backup_of": WEB})["standing"]


def retire_fra(state):
    state.ok(lease("fra", False))
    retire(state, "fra", "lon")


@pytest.mark.parametrize("deleted", [False, True])
def test_only_its_retirement_lets_another_zone_register_the_image_of_a_zone(state, deleted):
    image = lost(state)
    state.do(lease("fra", False), {"op": "set_quota", "project": "p", "images_max": 0})
    assert state.refused(offer(image, deleted=deleted))["code"] == "forbidden"
    assert standing(state, image) == "unknown"
    retire_fra(state)
    first, again = (state.ok(offer(image, deleted=deleted)) for _ in range(2))
    assert (first["number"], again) == (77, first)
    server = the_server(state)
    assert (server["zone"], server["copy"]["uuid"], server["copy"]["deleted"]) == ("fra", image["uuid"], deleted)
    assert deleted or state.image(77)["home_zone"] == "ams"


@pytest.mark.parametrize("has_older", [False, True])
def test_a_copy_that_is_missing_at_its_rotation_neither_counts_nor_replaces_another_until_it_is_offered(
    life,
    has_older,
):
    older = life.image(backup(life, to=["ams"] * has_older))
    image = life.image(backup(life, to=["ams"]))
    (there,) = (at for at in image["locations"] if at["zone"] == "ams")
    life.ok(update(image["number"], add_locations=[there | {"status": "pending"}], actor={"zone": "ams"}))
    backup(life)
    life.do(delete(older["number"]), delete(image["number"]))
    report_health(life)  # a health report from before the zone has heard of the delete

    server = the_server(life)
    assert (server["restorable"], server["copy"] and server["copy"]["uuid"]) == (
        (True, older["uuid"]) if has_older else (False, None)
    )
    assert last_in(life, image["number"]) == ["ams"]
    assert standing_of(life.view, "ams", image)["is_missing"]

    life.ok(offer(image, record={"locations": [there]}, deleted=True))
    assert (the_server(life)["restorable"], the_server(life)["copy"]["uuid"]) == (True, image["uuid"])
    assert last_in(life, older["number"]) == []
    assert "is_missing" not in standing_of(life.view, "ams", image)


def test_a_gateway_forges_no_image_no_data_and_no_number_of_another_zone(life):
    theirs = Gateway(life, "lon-1", "lon")
    theirs.open()
    number = theirs.grant(10)["first"]
    live, queued = life.image(backup(life, zone="lon")), life.ok(create("queued", home_zone="lon"))["image"]
    retire_fra_to_ams = [lease("fra", False), *[{"op": "retire_zone", "zone": "fra", "new_home": "ams"}] * 2]
    life.do(*retire_fra_to_ams)
    assert "never restored" in life.refused(offer(lost(life)))["message"]
    life.ok(RESTORE)
    for code, command in (
        ("forbidden", offer(lost(life), home="lon")),
        ("forbidden", offer(queued)),
        ("forbidden", offer(queued, home="ams")),
        ("forbidden", offer(live, record={"locations": [location("k", "lon")]})),
        ("data_key_taken", offer(lost(life), record={"locations": [live["locations"][0] | {"zone": "ams"}]})),
        ("data_already_there", offer(live, record={"size": 2, "locations": [location("k", "ams") | {"size": 2}]})),
        ("uuid_taken", offer(lost(life, uuid=live["uuid"], created_at=1))),
    ):
        assert life.refused(command)["code"] == code
    life.ok(offer(live, record={"owner": "thief", "visibility": "public"}))
    assert [life.image(live["number"])[name] for name in ("owner", "visibility")] == ["p", "shared"]
    assert life.ok(offer(lost(life, number=number)))["number"] != number


def test_an_image_whose_upload_was_lost_with_its_zone_gets_its_data(state):
    properties = {"image_type": "backup", "instance_uuid": "web"}
    image = state.ok(create("queued", home_zone="fra", owner="p", properties=properties))["image"]
    retire_fra(state)
    state.ok(offer(image))
    server = the_server(state)
    assert (server["zone"], server["copy"]["uuid"], server["restorable"]) == ("fra", image["uuid"], True)


def test_a_copy_gets_its_protection_back_although_its_rule_is_lost(state):
    state.ok(rule())
    settle(state)
    monday = backup(state)
    state.ok(offer(state.image(monday)))
    assert state.image(monday)["replication"]["zones"] == {"ams": {"keep_s": 9}}
    backup(state)
    state.ok(delete(monday))
    assert last_in(state, monday) == ["ams"]


@pytest.mark.parametrize("has_successor", [False, True])
def test_a_delete_that_did_not_know_a_copy_does_not_free_it(state, has_successor):
    monday = state.image(backup(state))
    if has_successor:
        backup(state)
    state.ok(delete(monday["number"], rotated=True))
    assert standing(state, monday) == "unrecorded"
    assert state.refused(offer(monday, record={"size": 2}))["code"] == "data_already_there"
    state.ok(offer(monday))
    assert (standing(state, monday), the_server(state)["copy"]["uuid"]) == ("last", monday["uuid"])
    state.ok(copy(backup(state), "ams"))
    assert standing(state, monday) == "superseded"


def test_an_offer_does_not_revive_a_server_that_was_given_up(state):
    monday = state.image(backup(state))
    state.do(delete(monday["number"]), offer(monday))
    assert (standing(state, monday), listed(state)) == ("given_up", [])


def test_the_delete_of_another_image_with_its_uuid_says_nothing_of_a_copy(state):
    image = lost(state, created_at=1)
    state.ok(delete(state.ok(create("lost"))["number"]))
    assert standing(state, image) == "unknown"


def test_the_delete_of_a_revived_older_backup_does_not_end_a_newer_last_copy(state):
    monday = backup(state, to=["ams"])
    state.now_us += 1_000_000
    retire_fra(state)
    state.ok(offer(tuesday := lost(state), deleted=True))
    state.ok(delete(monday))
    assert (standing(state, tuesday), the_server(state)["copy"]["uuid"]) == ("last", tuesday["uuid"])
    state.ok({"op": "forget_servers", "servers": [WEB]})
    assert standing(state, tuesday) == "given_up"


def test_no_server_is_safe_after_a_restore_until_the_zone_of_its_copy_has_reported(state):
    backup(state, to=["ams"])
    state.ok({"op": "begin_epoch", "epoch": 3})
    assert (the_server(state)["state"], the_server(state)["restorable"]) == ("unreadable", False)
    report_health(state)
    assert the_server(state)["state"] == "safe"


def test_the_deletion_status_of_archived_images_names_the_zones_with_last_copies(state, tmp_path):
    images = [state.image(backup(state)) for _ in range(3)]
    for image in images:
        state.ok(delete(image["number"], rotated=True))
    state.ok({"op": "confirm_deletions", "zone": "fra", "numbers": [image["number"] for image in images]})
    backup(state)
    state.ok({"op": "compact_changes", "floor": 1000})
    (tmp_path / "store").mkdir()
    archive_all(state, Directory(tmp_path))
    assert queries.counts(state.view)["tombstones"] == 0

    monday, tuesday, wednesday = images
    for image, zone in ((monday, "ams"), (wednesday, "ams"), (tuesday, "lon")):
        state.ok(offer(image, zone))
    assert standing(state, wednesday) == "last"
    cases = [(monday, None), (tuesday, ["lon"]), (wednesday, ["ams"]), (wednesday | {"uuid": monday["uuid"]}, None)]
    for request in product(cases, repeat=3):
        refs, expected = zip(*request, strict=True)
        statuses = queries.deletion_statuses(state.view, refs)
        assert tuple(status.get("last_in") for status in statuses) == expected
