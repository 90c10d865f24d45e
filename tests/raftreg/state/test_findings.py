"""What the report makes of the findings of backup runs, and of what a backup's properties claim."""

import pytest

from raftreg.model.server_description import described
from tests.harness.state.replication import copy, lease, retire
from tests.harness.state.servers import (
    ADMIN,
    HOUR_US,
    TENANT,
    backup,
    finding,
    last_in,
    life,
    naming,
    restores_from,
    states,
    sums,
    the_server,
    with_data,
)
from tests.harness.state_life import create, delete, location, update

__all__ = ["life"]  # a fixture


@pytest.mark.parametrize(
    ("result", "lacks", "without_backup", "with_backup"),
    [
        ("pending", [], ["no_backup"], "safe"),
        ("backed_up", ["ephemeral"], ["no_backup"], "safe"),
        ("backed_up", ["vtpm"], ["no_backup"], "vtpm"),
        ("pending", ["volumes"], ["volumes"], "volumes"),
        ("skipped", ["volumes", "vtpm"], ["volumes"], "backup_failed"),
        ("skipped", [], ["no_backup"], "backup_failed"),
        ("failed", [], ["no_backup"], "backup_failed"),
        ("unknown", [], [], "backup_failed"),
        ("excluded", ["volumes"], ["excluded"], "excluded"),
        ("not_chosen", [], ["excluded"], "safe"),
        ("deleted", [], [], "safe"),
    ],
)
def test_a_finding_gives_a_server_its_state(life, result, lacks, without_backup, with_backup):
    finding(life, "web", result, lacks=lacks)
    assert states(life) == without_backup
    number = backup(life, to=["ams"])
    finding(life, "web", result, lacks=lacks)
    assert (states(life), the_server(life)["restorable"]) == ([with_backup], True)
    life.ok(delete(number))
    assert states(life) == without_backup
    life.ok({"op": "forget_servers", "servers": [{"server": "web", "project": "p"}]})
    assert states(life) == []


def test_a_failure_is_reported_with_its_reason_until_a_later_backup(life):
    finding(life, "web", "failed", reason="its host is down")
    server = the_server(life)
    assert (server["name"], server["reason"].endswith(": its host is down"), sums(life)["without_copy"]) == (
        "shop",
        True,
        1,
    )
    backup(life, to=["ams"])
    finding(life, "web", "excluded", zone="ams")
    assert states(life) == ["safe"]


@pytest.mark.parametrize(
    ("properties", "state"),
    [
        ({"server_0": '{"flavor":[],"volu', "server_1": 'mes":["a"]}'}, "volumes"),
        ({"server_0": '{"metadata":{"}":"\\"{"},"vtpm":true}'}, "vtpm"),
        ({"hw_tpm_version": "2.0"}, "vtpm"),
        ({"server_0": '{"metadata":{"volumes":"3"},"tags":["vtpm"]}', "server_1": '"volumes":["inherited"]}'}, "safe"),
    ],
)
def test_a_description_shows_what_a_backup_lacks_before_any_finding(life, properties, state):
    backup(life, to=["ams"], properties=naming(life, "shop") | properties)
    assert states(life) == [state]
    life.ok(lease("ams", live=False))
    assert states(life) == ["zone_away"]


def test_only_an_administrator_declares_a_server_deleted_and_it_then_counts_apart(life):
    number = backup(life, to=["ams"], properties={"server_deleted": described("web", 1e9)}, actor=TENANT)
    for value, actor, state in (
        (described("web", 2e9), TENANT, "safe"), (described("web", 3e9), ADMIN, "deleted"), ("exists", ADMIN, "safe"),
        (described("web", 4e9), ADMIN, "deleted"), ("exists", TENANT, "deleted"),
    ):  # fmt: skip
        life.ok(update(number, set={"properties.server_deleted": value}, actor=actor))
        life.ok(update(number, set={"name": value}, actor=ADMIN))
        assert states(life) == [state]
    found = sums(life)
    assert (found["exempt"]["deleted"], found["servers"], found["oldest_s"], found["without_copy"]) == (1, 0, None, 0)
    assert not any(ages["servers"] for ages in found["ages"])
    backup(life, to=["ams"])
    assert states(life) == ["safe"]


@pytest.mark.parametrize("is_retired", [False, True])
def test_the_last_run_ages_until_no_further_one_is_expected(life, is_retired):
    finding(life, "web", "deleted", last_run=life.now_us + 1000 * HOUR_US)
    life.now_us += 40 * HOUR_US
    assert sums(life)["zones"]["fra"]["last_run_s"] == sums(life)["last_run_s"] == 40 * 3600
    if is_retired:
        life.ok(lease("fra", live=False))
        retire(life, "fra", "ams")
    else:
        life.ok({"op": "forget_servers", "servers": [], "runs_of": "fra"})
    assert sums(life)["last_run_s"] is None


@pytest.mark.parametrize("zone", ["fra", "lon"])
@pytest.mark.parametrize("is_rotated", [False, True])
@pytest.mark.parametrize(("is_described", "data"), [(False, "monday"), (True, "monday"), (True, "converted")])
def test_an_upload_of_an_earlier_backup_is_no_backup(life, zone, is_rotated, is_described, data):
    properties = naming(life, "shop") if is_described else {}
    monday, tuesday = with_data(life, "monday", properties=properties), with_data(life, "tuesday")
    if is_rotated:
        life.ok(delete(monday))
    upload = with_data(life, data, properties=properties, zone=zone)
    life.ok(update(upload, set={"properties.server_described": described("web", life.now_us / 1e6)}))
    assert (restores_from(life, tuesday), the_server(life)["zone"], states(life)) == (True, "fra", ["safe"])


def test_an_upload_within_the_hour_or_from_another_zone_does_not_displace_a_described_backup(life):
    properties = naming(life, "shop")
    monday = with_data(life, "monday", properties=properties)
    life.now_us -= HOUR_US // 2
    with_data(life, "monday", properties=properties)
    with_data(life, "monday")
    with_data(life, "converted", zone="lon")
    assert restores_from(life, monday)


def test_backups_of_a_stopped_a_rebuilt_and_a_moved_server_count(life):
    with_data(life, "same")
    assert restores_from(life, with_data(life, "same"))
    first = naming(life, "shop") | {"server_image": "base", "base_image_ref": "base"}
    with_data(life, "other", properties=first)
    assert restores_from(life, with_data(life, "same", properties=naming(life, "shop")))
    assert restores_from(life, with_data(life, "rebuilt", properties=first | {"base_image_ref": "backup"}))
    assert restores_from(life, with_data(life, "moved", properties=naming(life, "shop"), zone="lon"))


def test_a_registry_whose_clock_goes_back_keeps_the_backups_in_order(life):
    life.now_us += 2000 * HOUR_US
    backup(life, to=["ams"])
    true_us, life.now_us = life.now_us, life.now_us - 1000 * HOUR_US
    for hour in (1, 2):
        fields = {"owner": "p", "status": "active", "size": 1, "home_zone": "fra", "locations": [location(f"{hour}")]}
        command = create(f"{hour}", properties={"image_type": "backup", "instance_uuid": "web"}, **fields)
        number = life.ok(command | {"created_at": true_us + hour * HOUR_US})["number"]
        life.ok(copy(number, "ams"))
        assert restores_from(life, number)


def test_a_recovery_point_counts_and_ends_a_last_copy_only_with_all_its_disks(life):
    monday, description = backup(life, to=["ams"]), naming(life, "shop")
    root = backup(life, to=["ams"], properties=description | {"server_disk": "1/2"})
    life.now_us -= HOUR_US
    data = backup(life, properties=description | {"server_disk": "2/2"})
    assert (restores_from(life, monday), states(life)) == (True, ["behind"])
    life.ok(delete(monday))
    assert last_in(life, monday) == ["ams"]
    life.ok(copy(data, "ams"))
    assert (restores_from(life, root), states(life), last_in(life, monday)) == (True, ["safe"], [])


def test_a_partial_point_replaces_only_the_last_copies_of_partial_ones(life):
    def partial_backup():
        description = naming(life, "shop")
        return backup(life, to=["ams"], properties=description | {"server_partial": description["server_described"]})

    monday, tuesday = backup(life, to=["ams"]), partial_backup()
    partial_backup()
    finding(life, "web", "failed", lacks=["volumes"])
    assert "may go back to an older backup" in the_server(life)["notes"][0]
    thursday = backup(life)
    life.do(delete(monday), delete(tuesday))
    assert (last_in(life, monday), last_in(life, tuesday)) == (["ams"], [])
    life.ok(copy(thursday, "ams"))
    assert last_in(life, monday) == []


def test_a_backup_that_was_shared_during_an_administrators_upload_is_not_trusted(life):
    monday = backup(life, to=["ams"])
    claim = {"image_type": "backup", "instance_uuid": "web", "owner_id": "p"}
    number = life.ok(create("forged", properties=claim, home_zone="fra", owner="admin", visibility="private"))["number"]
    life.ok(update(number, set={"visibility": "shared"}, set_members={"p": {}}, actor={"project": "admin"}))
    life.ok(update(number, set={"status": "active", "size": 1}, add_locations=[location("forged")], actor=ADMIN))
    life.ok(copy(number, "ams"))
    assert restores_from(life, monday)
