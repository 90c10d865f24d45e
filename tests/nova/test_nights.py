"""`zonegw server backup` and the report, on Nova's fake driver. The servers of each test have a tag of their own."""

import sqlite3
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from ops.cloud.cloud import HOME, OTHER, Plan
from ops.cloud.opening import IMAGE
from ops.cloud.user import TASK, User, until
from tests.harness.nova.marks import MARKS
from tests.harness.nova.operators import Operator, act, create, delete, settled

pytestmark = [*MARKS, pytest.mark.release]

PLAN = f"restore --from {HOME} --dry-run"


@pytest.fixture(scope="module")
def plan():
    """Periodic tasks would undo the edits of Nova's database."""
    quiet = {"update_resources_interval": -1, "report_interval": 3000}
    return Plan(
        volumes=True,
        nova={"DEFAULT": {"compute_driver": "fake.FakeDriver", "reclaim_instance_interval": 86400, **quiet}},
    )


@pytest.fixture
def home(cloud):
    (operator := Operator(cloud, HOME)).set_quota("alice", -1)
    return operator


def built(user, name, *tags, **fields):
    return settled(user, create(user, name, tags=tags, **fields))["id"]


def wait_states(cloud, states):
    until(str(states), lambda: {server: cloud.reported(server).get("state") for server in states} == states)


def backups_of(operator, server):
    return [image["id"] for image in operator.all_backups() if image["instance_uuid"] == server]


def test_a_dry_run_changes_nothing_and_a_night_in_a_partition_reports_every_server(cloud, home):
    bob = User(cloud, HOME, "bob")
    night = "backup --no-volumes --project shop --keep-daily 1 --exclude named --exclude-tag large"
    volume = bob.add_volume(IMAGE)
    root = {"uuid": volume, "source_type": "volume", "destination_type": "volume", "boot_index": 0}
    states = {
        (web := built(bob, "web")): "safe",
        built(bob, "failing", metadata={"fail": f"snapshot on {HOME}-host"}): "no_backup",
        built(bob, "on-volume", block_device_mapping_v2=[root]): "volumes",
        (sealed := built(bob, "sealed")): "vtpm",
        built(bob, "named"): "excluded",
        built(bob, "large", "large"): "excluded",
        built(bob, "tagged", "zonegw-no-backup"): "excluded",
    }
    columns = "instance_system_metadata (instance_uuid, `key`, value, deleted)"
    cloud.edit_nova(HOME, f"INSERT INTO {columns} VALUES ('{sealed}', 'image_hw_tpm_version', '2.0', 0)")

    def everything():
        findings = home.ask(f"{cloud.cluster.zones[HOME].url}/zonegw/v1/findings")
        return findings, backups_of(home, web), home.keystone.ask("GET", "role_assignments")

    before = everything()
    assert "3 excluded, 1 skipped, 3 would back up" in home.zonegw_server(f"{night} --dry-run", 5)
    assert everything() == before

    cloud.cut(HOME, "reset")
    try:
        cloud.wait_state(HOME, "degraded")
        first = home.outcomes(night, 1)["web"]["backup"]
        assert not any(cloud.reported(server) for server in states)
    finally:
        cloud.heal()
    wait_states(cloud, states)
    assert bob.ask(f"{cloud.cluster.zones[HOME].url}/v2/images/{first}")["server_image"] == bob.image(IMAGE)["id"]
    assert "recovery point of sealed" in Operator(cloud, OTHER).zonegw_server(f"{PLAN} --any-copy sealed", 5)

    print(printed := home.zonegw_server(f"{night} --dry-run web"))
    assert f"{first}: no keep option covers it" in printed
    assert backups_of(home, web) == [first]
    assert [home.outcomes(f"{night} web")["web"]["backup"]] == backups_of(home, web)
    assert home.results("backup tagged") == {"tagged": "backed up"}

    # Runs by hand keep the timer's periods, and don't exempt a server that the timer has yet to see.
    for _ in range(2):
        reasons = home.outcomes("backup web")["web"]["retention"][0]["reasons"]
        assert [reason[:6] for reason in reasons] == ["last 7", "daily "]
    fresh = built(bob, "fresh")
    home.zonegw_server("backup --tag mistyped", 1)
    home.zonegw_server("backup --tag large")
    assert fresh not in str(everything()[0])


def test_a_deleted_server_leaves_the_report_may_return_and_expires_only_with_evidence(cloud, home, alice):
    other, night = Operator(cloud, OTHER), "backup --tag mortal --expire-deleted"
    gone, back, lost = (built(alice, name, "mortal") for name in ("gone", "back", "lost"))
    built(alice, "stays", "mortal")
    by_hand = act(alice, gone, {"createBackup": {"name": "own", "backup_type": "scheduled", "rotation": 9}})["image_id"]
    settled(alice, gone)
    home.zonegw_server(f"{night} 0")
    for server in (gone, back, lost):
        delete(alice, server)
    act(alice, lost, {"forceDelete": None})
    until("the delete", lambda: lost in str(home.ask(f"{home.nova.url}/servers?all_tenants=1&status=DELETED")))
    cloud.edit_nova(HOME, f"SET foreign_key_checks = 0; DELETE FROM instances WHERE uuid = '{lost}'")  # archived
    soft = {"stays": "up to date", "gone": "deleted", "back": "deleted", "lost": "unknown"}
    assert home.results(f"{night} 0") == soft
    wait_states(cloud, {gone: "deleted", back: "deleted"})

    act(alice, back, {"restore": None})
    act(alice, gone, {"forceDelete": None})
    settled(alice, back)
    assert home.results(f"{night} 1d") == {"stays": "up to date", "back": "up to date", "lost": "unknown"}
    wait_states(cloud, {gone: "deleted", back: "safe"})
    assert "not expired yet" in home.outcomes(f"{night} 1d --dry-run")["gone"]["reason"]
    assert all("server_deleted" in image for image in home.all_backups() if image["instance_uuid"] == gone)
    home.zonegw_server("backup --tag other --expire-deleted 0", 1)
    (decision,) = home.outcomes(f"{night} 0 --dry-run")["gone"]["retention"]
    assert backups_of(home, gone) == [*decision["images"], by_hand]
    assert home.outcomes(f"{night} 0")["gone"]["retention"] == [decision | {"keep": False}]
    until("the expiry", lambda: backups_of(other, gone) == [by_hand])
    planned = {one["server"]: one["result"] for one in other.outcomes(f"{PLAN} --project demo").values()}
    assert [planned[server] for server in (gone, back, lost)] == ["left out", "ready", "ready"]
    wait_states(cloud, {gone: "deleted"})
    alice.openstack(f"image delete {backups_of(home, lost)[0]}")


def test_a_host_that_hangs_dies_or_is_bare_metal_costs_no_waiting(cloud, home, alice):
    hangs = built(alice, "hangs", "hosted", metadata={"hang": "snapshot"})
    built(alice, "next", "hosted")
    home.zonegw_server("backup next")

    def reasons(options, status=1):
        outcomes = home.outcomes(f"backup --tag hosted --min-age 0 --per-host 1 {options}", status)
        return outcomes["hangs"]["reason"], outcomes["next"]["reason"]

    service = "UPDATE services SET disabled = {}, last_seen_up = {} WHERE topic = 'compute'"
    with ThreadPoolExecutor() as pool:
        run = pool.submit(reasons, "--timeout 10m")
        until("the backup", lambda: alice.server("hangs")[TASK])
        cloud.edit_nova(HOME, service.format(1, "'2000-01-01'"))
    cloud.edit_nova(HOME, service.format(0, "UTC_TIMESTAMP()"))
    assert set(run.result()) == {f"its host {HOME}-host is down"}
    assert "is given up" in reasons("--timeout 1s")[1]
    assert reasons("--deadline 2s")[1] == "the run reached its --deadline before this server was saved"
    alice.ask(f"{alice.nova.url}/servers/{hangs}/metadata/hang", method="DELETE")
    settled(alice, hangs)

    cloud.edit_nova(HOME, "UPDATE compute_nodes SET hypervisor_type = 'ironic'")
    try:
        assert set(reasons("", 5)) == {"Nova can't back up a bare-metal server"}
    finally:
        cloud.edit_nova(HOME, "UPDATE compute_nodes SET hypervisor_type = 'fake'")


def test_a_project_after_the_first_thousand_is_backed_up(home, alice):
    built(alice, "late")
    columns = "project (id, name, extra, enabled, domain_id, parent_id, is_domain)"
    with closing(sqlite3.connect(home.keystone.directory / "keystone.db")) as database, database:
        rows = [(f"{number:032x}", f"filler-{number}") for number in range(1000)]
        database.executemany(f"INSERT INTO {columns} VALUES (?, ?, '{{}}', 1, 'default', 'default', 0)", rows)
    assert home.results("backup --project demo late")["late"] == "backed up"


def test_an_administrators_backup_from_another_project_is_restored_without_an_option(cloud, home, alice):
    other, server = Operator(cloud, OTHER), built(alice, "by-admin")
    assert home.keystone.project_id != other.keystone.project_id
    act(home, server, {"createBackup": {"name": "by-admin", "backup_type": "daily", "rotation": 9}})
    other.wait_for_copy("by-admin")
    assert other.results(f"restore --from {HOME} --force {server}") == {f"restored-{server}": "restored"}
    assert [one["tenant_id"] for one in other.all_servers()] == [other.project("alice")]
