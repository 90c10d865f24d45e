"""`zonegw server` with Nova's fake driver: SIGKILL, failures and rights.

No zone burns here, so restores are forced. Each test removes its servers and backups.
"""

import json
import signal
import subprocess
from itertools import count

import pytest

from chaos.checkout import ROOT
from ops.cloud import machine
from ops.cloud.cloud import HOME, OTHER, Plan
from ops.cloud.user import User, until
from tests.harness.nova.marks import NEEDS, TIMEOUT_S
from tests.harness.nova.operators import (
    Operator,
    act,
    create,
    delete,
    delete_all_servers,
    edit,
    run_watched,
    settled,
    wait_for_idle_servers,
)
from tests.nova.projects import Tenant

pytestmark = [NEEDS, pytest.mark.timeout(TIMEOUT_S), pytest.mark.release]

RESTORE = f"restore --from {HOME} --force"
USERS = "alice", "bob"


@pytest.fixture(scope="module")
def plan():
    """Nova's periodic tasks read all servers of the host."""
    never = dict.fromkeys(("update_resources_interval", "sync_power_state_interval"), -1)
    return Plan(nova={"DEFAULT": {"compute_driver": "fake.FakeDriver", **never}})


@pytest.fixture
def home(cloud, other):
    operator = Operator(cloud, HOME)
    for user in USERS:
        operator.set_quota(user, -1)
    yield operator
    for server in operator.all_servers():
        delete(operator, server["id"])
    for image in operator.all_backups():
        operator.ask(cloud.cluster.zones[HOME].url + image["self"], method="DELETE")
    until("the deletes in the other zone", lambda: not other.all_backups())


@pytest.fixture
def other(cloud):
    operator = Operator(cloud, OTHER)
    for user in USERS:
        operator.set_quota(user, -1)
    yield operator
    delete_all_servers(operator)


def backups_by_server(operator):
    found = {}
    for image in operator.all_backups():
        found.setdefault(image["instance_uuid"], []).append(image)
    return found


def test_a_kill_at_each_point_and_a_repetition_give_one_backup_and_one_server(home, other, alice):
    server = create(alice, "web")
    settled(alice, server)
    act(alice, server, {"os-stop": None})
    settled(alice, server, "SHUTOFF")
    home.zonegw_server("backup")
    for point in count(1):
        line = f"backup --type point-{point}"
        has_ended = run_watched(home, line, point)
        assert home.results(line)["web"] in ("backed up", "up to date")
        wait_for_idle_servers(home)
        assert [one["status"] for one in home.all_backups() if one["backup_type"] == f"point-{point}"] == ["active"]
        if has_ended:
            break
    assert point >= 10, "createBackup, and the findings before and after it"

    rotating = "backup --keep 1"
    for point in (4, 5, 6):  # of the delete, after the first findings
        newest = home.outcomes("backup --min-age 0")["web"]["backup"]
        assert run_watched(home, rotating, point) is None
        assert home.results(rotating) == {"web": "up to date"}
        assert [one["id"] for one in home.all_backups() if one["backup_type"] == "scheduled"] == [newest]

    other.wait_safe(1)
    other.zonegw_server(f"{RESTORE} web")  # for the user's role
    for point in count(1):
        delete_all_servers(other)
        has_ended = run_watched(other, f"{RESTORE} web", point)
        assert other.results(f"{RESTORE} web")["web"] in ("restored", "there already")
        assert [(one["status"], one["tags"]) for one in wait_for_idle_servers(other)] == [
            ("SHUTOFF", [f"restored-from:{server}"])
        ]
        if has_ended:
            break
    assert point == 16, "the hold, the create, the stop, the removal of the tag and the hold's release"

    delete_all_servers(other)
    env = machine.variables() | other.variables()
    runs = [subprocess.Popen(other.server_command(f"{RESTORE} web"), env=env, cwd=ROOT) for _ in range(3)]
    assert 0 in [run.wait() for run in runs]
    assert len(wait_for_idle_servers(other)) == 1, "after three runs at once"

    delete_all_servers(other)
    after_the_create = 6  # the hold has the first three points
    assert run_watched(other, f"restore --from {HOME} --drill --expect FAKE {server}", after_the_create) is None
    drilled = other.outcomes(f"restore --from {HOME} --drill --expect FAKE {server}")
    assert {name: one["result"] for name, one in drilled.items()} == {
        "web": "passed",
        f"zonegw-drill-{server}": "removed",
    }
    assert not other.all_servers()


def test_failures_and_quotas_stop_no_other_server_and_rotate_no_good_backup_away(cloud, home, other, alice):
    bob = User(cloud, HOME, "bob")
    ids = {name: create(alice, name) for name in ("good", "no-snapshot")} | {name: create(bob, name) for name in "ab"}
    ids["no-spawn"] = create(alice, "no-spawn", metadata={"fail": f"spawn on {OTHER}-host"})
    wait_for_idle_servers(home)
    by_hand = alice.back_up("good", "by-hand")["id"]
    assert home.results("backup --type daily --keep 1") == dict.fromkeys(ids, "backed up")
    first = backups_by_server(home)
    failing = {"metadata": {"fail": f"snapshot on {HOME}-host"}}
    alice.ask(f"{alice.nova.url}/servers/{ids['no-snapshot']}/metadata", failing)

    night = home.outcomes("backup --type daily --keep 1 --min-age 0", 1)
    assert [name for name, one in night.items() if one["result"] != "backed up"] == ["no-snapshot"]
    assert "not finished the image: RuntimeError" in night["no-snapshot"]["reason"]
    second = backups_by_server(home)
    assert second[ids["no-snapshot"]][0]["id"] == first[ids["no-snapshot"]][0]["id"]
    assert {one["id"] for one in second[ids["good"]]} == {by_hand, night["good"]["backup"]}

    until(
        "the night in the other zone",
        lambda: {one["id"] for one in other.all_backups()} == {one["id"] for one in home.all_backups()},
    )
    other.wait_safe(len(ids))
    other.set_quota("bob", 1)
    named = " ".join(ids.values())
    planned = other.outcomes(f"{RESTORE} --dry-run {named}", 1)
    assert sorted(planned[name]["reason"] for name in "ab") == ["", "missing: quota of instances in Nova"]
    restored = other.outcomes(f"{RESTORE} --parallel 1 {named}", 1)
    failed = {name: one["reason"] for name, one in restored.items() if one["result"] != "restored"}
    assert "Nova could not build it" in failed.pop("no-spawn")
    ((_, reason),) = failed.items()
    assert "Quota exceeded" in reason

    other.set_quota("bob", 2)
    other.zonegw_server(f"{RESTORE} {named}", 1)
    assert sorted((one["name"], one["status"]) for one in wait_for_idle_servers(other)) == sorted(
        (name, "ERROR" if name == "no-spawn" else "ACTIVE") for name in ids
    )

    # A drill records what is wrong with a backup, and not what is wrong with the zone.
    drill = f"restore --from {HOME} --drill --timeout 20s"
    drilled = other.outcomes(f"{drill} {ids['good']} {ids['a']}", 1)
    assert "has not shown 'login:'" in drilled["good"]["reason"]
    assert "could not be tried" in drilled["a"]["reason"]
    assert (cloud.reported(ids["good"])["state"], cloud.reported(ids["a"])["drill"]) == ("drill_failed", None)
    cloud.cut(OTHER, "reset")
    assert "it has booted; the result is not recorded" in other.zonegw_server(f"{drill} --expect FAKE {ids['good']}", 1)
    cloud.heal()
    cloud.wait_state(OTHER, "online")

    # The first night's backup is a kept copy now.
    delete_all_servers(other)
    (kept,) = first[ids["a"]]
    earlier = other.outcomes(f"{RESTORE} --at {kept['created_at']} {ids['a']}")
    assert earlier["a"]["backup"] == other.all_servers()[0]["image"]["id"] == kept["id"]


def test_a_server_that_is_deleted_during_the_run_is_named_and_never_restored(home, other, alice):
    ids = {
        name: create(alice, name, tags=["nightly"] * (name != "untagged")) for name in ("gone", "untagged", "a", "b")
    }
    wait_for_idle_servers(home)
    assert set(home.results("backup --tag nightly")) == {"gone", "a", "b"}
    home.zonegw_server("backup gone")
    command = home.server_command("backup --tag nightly --min-age 0 --parallel 1 --json")
    streams = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen(command, env=machine.variables() | home.variables(), cwd=ROOT, text=True, **streams) as run:
        assert any(line.startswith("1 of 3") for line in run.stderr)  # `gone` has the newest backup, so it comes last
        run.send_signal(signal.SIGSTOP)
        delete(alice, ids["gone"])
        run.send_signal(signal.SIGCONT)
        assert json.load(run.stdout)["counts"] == {"backed up": 2, "deleted": 1}
    assert run.returncode == 0
    until("the note of the delete", lambda: any("server_deleted" in one for one in other.all_backups()))
    other.wait_safe(3)
    assert other.results(f"{RESTORE} --dry-run --project demo")["gone"] == "left out"
    assert other.results(f"{RESTORE} {ids['gone']}") == {"gone": "restored"}


def test_an_edited_description_gains_no_rights_and_an_old_backup_gets_a_flavor_that_fits(cloud, home, other, alice):
    ids = {name: create(alice, name) for name in ("flavor", "network", "mapped", "project", "old")}
    wait_for_idle_servers(home)
    images = {name: one["backup"] for name, one in home.outcomes("backup flavor network mapped project").items()}
    home.begin_backup(ids["old"], "by-admin")
    wait_for_idle_servers(home)
    other.add_flavor("bobs", 128, "bob")
    Tenant(cloud, OTHER, "bob").network("secret", "10.9.0.0/24")
    edit(alice, images["flavor"], server_0='{"flavor":["bobs",1,128,1]}')
    edit(alice, images["network"], server_0='{"flavor":["tiny",1,64,1],"networks":[["secret",false,["10.9.0.1"]]]}')
    edit(alice, images["mapped"], server_0='{"flavor":["tiny",1,64,1],"host":"x","user_data":"eA=="}')
    edit(alice, images["project"], server_0='{"flavor":["tiny",1,64,1],"project":"shop"}', owner_id=home.project("bob"))
    until("the edits", lambda: any(one.get("owner_id") == home.project("bob") for one in other.all_backups()))
    other.wait_safe(len(ids))
    # The operator is an administrator in the project too. Only an administrator may choose the host.
    (role,) = other.keystone.ask("GET", "roles?name=admin")["roles"]
    (user,) = other.keystone.ask("GET", "users?name=admin")["users"]
    other.keystone.ask("PUT", f"projects/{other.project('alice')}/users/{user['id']}/roles/{role['id']}")
    forced = other.outcomes(f"{RESTORE} --availability-zone nova:{OTHER}-host {ids['mapped']}", 1)
    assert "403" in forced["mapped"]["reason"]

    assert set(other.results(f"{RESTORE} --dry-run {ids['old']}").values()) == {"ready"}, "made by an administrator"
    restored = other.outcomes(f"{RESTORE} --admin-project {home.keystone.project_id} {' '.join(ids.values())}", 1)
    assert restored["flavor"]["reason"].startswith("missing: flavor 'bobs'")
    assert restored["network"]["reason"] == "missing: shared network 'secret'"
    found = {one["name"]: one["tenant_id"] for one in wait_for_idle_servers(other)}
    assert found == dict.fromkeys(("mapped", "project", old := f"restored-{ids['old']}"), other.project("alice"))
    assert (restored[old]["flavor"], "no backup describes it" in restored[old]["notes"][0]) == ("tiny", True)
    assert "no administrator" in alice.zonegw_server("backup", 2)
