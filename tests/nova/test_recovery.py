"""From the nightly backup to the restored servers, with guests: docs/guide/recovery.md, in both ways of Keystone."""

import json
import shlex

import pytest

from ops.cloud import guest
from ops.cloud.cloud import HOME, OTHER, SPARE, Plan
from ops.cloud.identity import KeystoneLayout
from ops.cloud.opening import IMAGE
from ops.cloud.user import User, until
from tests.harness.guide import blocks_of
from tests.harness.nova.marks import NEEDS, TIMEOUT_S
from tests.harness.nova.operators import Operator, act, console, create, delete, settled
from tests.nova.projects import Tenant
from zonegw.servers.adapters.client import seconds_of
from zonegw.servers.model.description import description_in

pytestmark = [NEEDS, pytest.mark.timeout(2 * TIMEOUT_S), pytest.mark.release]

ODD_NAME = "db \"один\" '日本' [red]<b>$(x)\\"
METADATA = {"role": 'two\nlines, "quoted"', "admin_pass": "hunter2"}
TAGS = ["prod", "tag with\nline break"]
BOOTED = "--expect 'wrote record'"


@pytest.fixture(scope="module", params=[KeystoneLayout.COMMON, KeystoneLayout.SEPARATE])
def plan(request):
    return Plan(request.param, spare=True, volumes=True)


def addresses(server):
    return {name: [one["addr"] for one in found] for name, found in server["addresses"].items()}


def stored_bytes(cloud, zone):
    directory = cloud.cluster.wiring.gateway_dir(f"{zone}-1") / "data" / "data"
    return sum(file.stat().st_size for file in directory.rglob("*") if file.is_file())


def test_a_burnt_zones_servers_come_back_with_one_command_and_are_protected_again(cloud, tmp_path):
    home, other = Operator(cloud, HOME), Operator(cloud, OTHER)
    alice, bob = Tenant(cloud, HOME), User(cloud, HOME, "bob")
    private = alice.network("private", "192.168.1.0/24")
    provider = alice.admin.network("fra-provider", "192.168.8.0/24", shared=True)
    alice.group("www")
    home.add_flavor("m1.small", 96, "bob")
    alice.key_pair("laptop")
    volume = bob.add_volume(IMAGE)
    disk = {"uuid": volume, "source_type": "volume", "destination_type": "volume"}
    own = {"uuid": alice.image(IMAGE)["id"], "source_type": "image", "destination_type": "local", "boot_index": 0}
    ids = {
        "web": create(
            alice, "web", networks=[{"uuid": private, "fixed_ip": "192.168.1.77"}, {"uuid": provider}],
            security_groups=[{"name": "www"}], metadata=METADATA, tags=TAGS, key_name="laptop", user_data="c2VjcmV0",
        ),
        "stopped": create(alice, "stopped"),
        ODD_NAME: create(bob, ODD_NAME, flavor="m1.small", block_device_mapping_v2=[own, disk]),
        "gone": create(bob, "gone"),
    }  # fmt: skip
    root = disk | {"uuid": bob.add_volume(IMAGE), "boot_index": 0}
    settled(bob, create(bob, "on-volume", imageRef="", block_device_mapping_v2=[root]))
    for server_id in ids.values():
        settled(home, server_id)
    at_its_stop = console(home, ids["stopped"])
    act(alice, ids["stopped"], {"os-stop": None})
    settled(alice, ids["stopped"], "SHUTOFF")

    # Two nights.
    first = home.outcomes("backup --no-volumes", 5)
    assert {name: one["result"] for name, one in first.items()} == dict.fromkeys(ids, "backed up") | {
        "on-volume": "skipped"
    }
    assert "boots from a volume" in first["on-volume"]["reason"]
    assert first[ODD_NAME]["notes"] == ["the backup lacks its 1 volume, because of --no-volumes"]
    other.wait_safe(4)
    delete(bob, ids.pop("gone"))
    before = {name: console(home, ids[name]) for name in ("web", ODD_NAME)} | {"stopped": at_its_stop}
    second = home.outcomes("backup --no-volumes --min-age 0 --keep 1", 5)
    assert second["gone"]["result"] == "deleted"
    backups = {one["server_name"]: one for one in home.all_backups()}
    assert len(backups) == len(home.all_backups()) == 4
    assert [backups[name]["owner"] for name in ("web", ODD_NAME)] == [home.project("alice"), home.project("bob")]
    assert "laptop" in str(backups["web"])
    assert not [secret for secret in ("hunter2", "c2VjcmV0") if secret in str(backups)]
    until(
        "the second night in the other zone",
        lambda: {one["id"] for one in other.all_backups()} == {one["id"] for one in backups.values()},
    )
    until("the note of the delete", lambda: any("server_deleted" in one for one in other.all_backups()))
    other.wait_safe(4)

    # A drill, while the zone is alive.
    assert "is alive" in other.zonegw_server(f"restore --from {HOME}", 1)
    drilled = other.outcomes(f"restore --from {HOME} --drill {BOOTED} web")
    assert drilled["web"]["result"] == "passed"
    assert "a restore would miss: network 'private' (192.168.1.0/24)" in drilled["web"]["notes"]
    assert not other.all_servers()
    assert (cloud.reported(ids["web"])["name"], cloud.reported(ids["web"])["drill"]["passed"]) == ("web", True)
    assert cloud.reported(ids[ODD_NAME])["name"] == ODD_NAME

    cloud.destroy(HOME)
    cloud.cluster.kill(*cloud.cluster.peers)

    # The plan names all that is missing.
    plan = other.outcomes(f"restore --from {HOME} --dry-run", 1)
    assert plan["web"]["reason"] == (
        "missing: network 'private' (192.168.1.0/24); security group 'www'; shared network 'fra-provider'"
    )
    assert plan[ODD_NAME]["reason"] == "missing: flavor 'm1.small' (1 vCPU, 96 MiB, 1 GiB)"
    assert (plan["stopped"]["result"], plan["gone"]["result"]) == ("ready", "left out")
    assert not other.all_servers()
    abroad, pool = Tenant(cloud, OTHER), {"allocation_pools": [{"start": "192.168.9.10", "end": "192.168.9.10"}]}
    abroad.network("private", "192.168.1.0/24")
    abroad.admin.network("ams-provider", "192.168.9.0/24", subnet=pool, shared=True)
    abroad.group("www")
    other.add_flavor("general.small", 96, "bob")
    (example,) = (block.text for block in blocks_of("recovery.md") if block.language == "toml")
    (names := tmp_path / "fra.toml").write_text(example)

    restore = f"restore --from {HOME} --map {shlex.quote(str(names))}"
    printed = other.zonegw_server(restore, 5)
    print(printed)
    assert f"note: {ODD_NAME} ({ids[ODD_NAME]}): its volume {volume} is lost" in printed
    assert printed.endswith(f"servers in {OTHER}: 1 left out, 3 restored\n")
    servers = {one["name"]: one for one in other.all_servers()}
    found = {name: (one["tenant_id"], one["flavor"]["original_name"], one["status"]) for name, one in servers.items()}
    assert found == {
        "web": (other.project("alice"), "tiny", "ACTIVE"),
        "stopped": (other.project("alice"), "tiny", "SHUTOFF"),
        ODD_NAME: (other.project("bob"), "general.small", "ACTIVE"),
    }
    web = servers["web"]
    assert addresses(web) == {"private": ["192.168.1.77"], "ams-provider": ["192.168.9.10"]}
    assert {group["name"] for group in web["security_groups"]} == {"www"}
    assert web["metadata"] == {"role": METADATA["role"]}
    assert set(web["tags"]) == {*TAGS, f"restored-from:{ids['web']}"}
    act(other, servers["stopped"]["id"], {"os-start": None})
    for name, server in servers.items():
        settled(other, server["id"])
        assert server["image"]["id"] == backups[name]["id"]
        assert console(other, server["id"]).continues(before[name])
    assert other.results(restore, 5) == dict.fromkeys(ids, "there already") | {"gone": "left out"}
    assert {one["status"] for one in other.all_servers()} == {"ACTIVE"}, "its owner has started the stopped one"

    # Protected again.
    cloud.cluster.start_and_wait(*cloud.cluster.peers)
    cloud.raftreg(f"rule set again --property image_type=backup --from {OTHER} --to {SPARE} --keep 7d")
    stored = stored_bytes(cloud, OTHER)
    assert other.results("backup") == dict.fromkeys(ids, "backed up")
    assert stored_bytes(cloud, OTHER) - stored < len(ids) * guest.DISK_BYTES / 10
    until("safe servers", lambda: all(cloud.reported(one["id"]).get("state") == "safe" for one in servers.values()))
    cloud.raftreg(f"zone retire {HOME} --new-home {OTHER} --force --yes")
    assert other.results(restore, 5)["web"] == "there already"
    cloud.raftreg(f"server forget {' '.join(one['instance_uuid'] for one in backups.values())}")
    assert "on-volume" in cloud.raftreg("server list --state at_risk", 5), "it had no backup, and is lost"
    cloud.raftreg(f"server forget {first['on-volume']['server']}")
    assert {one["name"] for one in json.loads(cloud.raftreg("server list --json"))["servers"]} == set(ids)
    assert other.results("backup") == dict.fromkeys(ids, "up to date")

    # A tenant's snapshot inherits the description of the lost server.
    (inherited,) = (one for one in other.all_backups() if one["id"] == backups["web"]["id"])
    snapshot = User(cloud, OTHER).back_up("web", "by-hand")
    assert snapshot["server_described"] == inherited["server_described"]
    assert description_in(snapshot, seconds_of(snapshot["created_at"])) is None
