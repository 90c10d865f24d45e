"""Both commands with 500 servers, on Nova's fake driver and a stand-in for Neutron."""

import random
from collections import Counter

import pytest

from ops.cloud.cloud import HOME, OTHER, Plan
from ops.cloud.user import User, until
from tests.harness.nova.marks import NEEDS, TIMEOUT_S
from tests.harness.nova.operators import ALL, Operator, delete_all_servers, request, run_watched, wait_for_idle_servers
from tests.harness.seeds import SEED

pytestmark = [NEEDS, pytest.mark.timeout(5 * TIMEOUT_S), pytest.mark.release]

RESTORE = f"restore --from {HOME} --force"
SERVERS = {"bob": 100, "alice": 400}
AT_ONCE = 50


@pytest.fixture(scope="module")
def plan():
    """Nova's periodic tasks read all servers of the host."""
    never = dict.fromkeys(("update_resources_interval", "sync_power_state_interval"), -1)
    return Plan(networks=False, nova={"DEFAULT": {"compute_driver": "fake.FakeDriver", **never}})


def test_500_servers_get_one_backup_and_come_back_once_despite_kills_at_linear_cost(cloud):
    home, other = Operator(cloud, HOME), Operator(cloud, OTHER)
    draw = random.Random(SEED)
    for name, number in SERVERS.items():
        home.set_quota(name, -1)
        other.set_quota(name, -1)
        user = User(cloud, HOME, name)
        for batch in range(number // AT_ONCE):
            asked = request(user, name=f"{name}-{batch}", min_count=AT_ONCE, max_count=AT_ONCE)
            user.ask(f"{user.nova.url}/servers", {"server": asked})
            until("the builds", lambda: not home.ask(f"{home.nova.url}/servers{ALL}&status=BUILD&limit=1")["servers"])
    servers = {one["id"]: one["name"] for one in wait_for_idle_servers(home) if one["status"] == "ACTIVE"}
    assert len(servers) == sum(SERVERS.values())

    def check_linear(what, few, many):
        """`many` are four times as many servers. Square growth would give 16."""
        print(f"{what}: {few} for some servers, {many} for four times as many")
        assert [name for name in few if many[name] > 6 * few[name]] == []

    def through_kills(operator, line):
        kills = 0
        while not run_watched(operator, line, draw.randint(1, len(servers) // 2)):
            kills += 1
        print(f"{line}: {kills} kills")
        assert kills >= 5, "a run reaches a sixth of the servers at most"

    check_linear(
        "backup", *(run_watched(home, f"backup --per-host 8 --project {home.project(user)}") for user in SERVERS)
    )
    through_kills(home, "backup --type killed --per-host 8")
    wait_for_idle_servers(home)
    second = [one for one in home.all_backups() if one["backup_type"] == "killed"]
    assert Counter(one["instance_uuid"] for one in second) == Counter(servers.keys())
    assert {one["status"] for one in second} == {"active"}
    for server in servers:
        actions = home.ask(f"{home.nova.url}/servers/{server}/os-instance-actions")["instanceActions"]
        assert [one["action"] for one in actions].count("createBackup") == 2

    until("all backups in the other zone", lambda: len(other.all_backups()) == 2 * len(servers))
    other.wait_safe(len(servers))
    some = list(servers)
    check_linear("restore", *(run_watched(other, f"{RESTORE} {' '.join(part)}") for part in (some[:20], some[20:100])))
    delete_all_servers(other)
    through_kills(other, RESTORE)
    found = sorted((one["name"], one["status"], one["tags"]) for one in wait_for_idle_servers(other))
    assert found == sorted((name, "ACTIVE", [f"restored-from:{old}"]) for old, name in servers.items())
