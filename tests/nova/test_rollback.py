"""A rollback in place and its undo, and copies beside the original, with real Nova, Neutron and Cinder."""

import json
import os
import re
import subprocess

import pytest

from chaos.checkout import ROOT
from chaos.cluster.processes import python_command
from ops.cloud import machine
from ops.cloud.cloud import OTHER, Plan
from ops.cloud.opening import IMAGE
from ops.cloud.user import until
from tests.harness.guide import blocks_of
from tests.harness.nova.marks import NEEDS, TIMEOUT_S
from tests.harness.nova.operators import act, delete, run_watched, settled, start, stop
from tests.nova import volumes
from tests.nova.projects import assert_equal, tenants
from tests.nova.volumes import disk

# A rollback reads or writes each disk four times.
pytestmark = [NEEDS, pytest.mark.release, pytest.mark.timeout(3 * TIMEOUT_S)]
WHILE_SERVICE_WORKS = 2


@pytest.fixture(scope="module")
def plan():
    return Plan(volumes=True)


@pytest.fixture
def user(cloud):
    _, tenant = tenants(cloud)
    yield tenant
    cloud.heal()
    for server in tenant.servers():
        delete(tenant.operator, server["id"])
    volumes.delete_all(tenant)  # an overwritten volume takes its full size, and this Ceph is in memory


def back_up(user, name):
    user.run("backup --volumes --min-age 0")
    return user.document(f"points {name}")["points"][0]["at"]


def undo_of(row):
    return re.search(r"zonegw server (rollback \S+ --at \S+Z)", f"{row['reason']} {row['notes']}")[1]


def from_guide(heading, at="", point=""):
    """The last `zonegw server` command of the first block under a heading of the guide."""
    block = next(block for block in blocks_of("one-server.md") if heading in block.headings)
    line = [line for line in block.text.splitlines() if line.startswith("zonegw server ")][-1]
    line = re.sub(r"--point \S+", f"--point {point}", line)
    return re.sub(r"--at \S+", f"--at {at}", line.removeprefix("zonegw server ").replace("--os-cloud fra", ""))


def without_data(records):
    return {name: row | {"volumes": [part | {"data": 0} for part in row["volumes"]]} for name, row in records.items()}


def holds_of(user):
    return json.loads(user.operator.zonegw_server("holds --json"))["holds"]


def kill_at_each_step(user, line, file):
    """Kill the command during each new kind of request, and repeat it until it has removed its progress."""
    for kills in range(1, 200):
        assert (
            run_watched(user.operator, f"{line} --project {user.project}", f"{WHILE_SERVICE_WORKS}:{file}.steps")
            is None
        )
        if '"progress": ""' in file.with_suffix(".steps").read_text():
            until("the end", lambda: not any(row["unfinished"] for row in holds_of(user)))
            return kills
    pytest.fail("the rollback does not end")


def test_a_local_root_disk_goes_back_to_tuesday_with_the_present_firewall_and_the_undo_returns(user):
    network = user.network("app", "10.1.0.0/24", router=user.router())
    group = user.group("web", 443)
    data = volumes.filled(user, name="data", metadata={"role": "tables"})
    devices = [disk(data, tag="tables", delete_on_termination=True)]
    server = user.build("web", network, security_groups=[{"name": group}], block_device_mapping_v2=devices)
    (port,) = user.neutron(f"ports?device_id={server}")["ports"]
    user.add("floatingip", floating_network_id=user.public(), port_id=port["id"])
    tuesday = user.report("web"), volumes.digest(user, data)
    at = back_up(user, "web")

    volumes.write(user, data, places=[100 << 20, 500 << 20])
    user.allow(group, protocol="tcp", port_range_min=8443, port_range_max=8443)
    uploads = volumes.filled(user, name="uploads")
    volumes.attach(user, server, uploads, delete_on_termination=True)
    reason = user.run(f"restore web --from {OTHER} --force --at {at} --dry-run", 1)["web"]["reason"]
    assert all(text in reason for text in (uploads, "8443", "rollback", "Keep it"))
    assert "delete it" not in reason
    wednesday = user.report("web"), volumes.digest(user, data)
    records = user.records()
    addresses = user.server("web")["addresses"]

    rollback = from_guide("Roll back a server", point=user.document("points web")["points"][0]["point"])
    assert user.run(f"{rollback} --dry-run")["web"]["result"] == "ready"
    assert len(user.document(from_guide("List the recovery points"))["points"]) == 1
    row = user.run(rollback)["web"]
    assert (row["result"], row["server"]) == ("rolled back", server)
    assert uploads in str(row["notes"])
    assert user.report("web").continues(tuesday[0])
    assert not user.report("web").continues(wednesday[0])
    assert volumes.digest(user, data) == tuesday[1]
    assert volumes.data(user, uploads) == records["web"]["volumes"][1]["data"]
    assert_equal(without_data(records), without_data(user.records()))
    assert user.server("web")["addresses"] == addresses
    assert [other["id"] for other in user.neutron(f"ports?device_id={server}")["ports"]] == [port["id"]]
    night = user.run("backup --volumes --keep-monthly 12 --keep 7 --expire-deleted 1s --dry-run")["web"]
    assert [decision["keep"] for decision in night["retention"]] == [True, True]

    user.cloud.cut(OTHER)
    user.run(undo_of(row))
    assert user.report("web").continues(wednesday[0])
    assert volumes.digest(user, data) == wednesday[1]
    assert_equal(records, user.records())


def test_a_boot_volume_and_two_data_volumes_of_which_one_has_grown_go_back_in_a_partition(user):
    root = volumes.filled(user, IMAGE)
    tables = volumes.filled(user, name="tables")
    logs = volumes.filled(user, name="logs")
    devices = [disk(root, boot_index=0), disk(tables, tag="tables"), disk(logs, delete_on_termination=True)]
    server = user.build("db", user.network("app", "10.2.0.0/24"), imageRef="", block_device_mapping_v2=devices)
    tuesday = user.report("db"), [volumes.digest(user, volume) for volume in (root, tables, logs)]
    at = back_up(user, "db")

    console = user.report("db")
    stop(user, server)
    user.cinder(f"volumes/{logs}/action", {"os-extend": {"new_size": 2}})
    until("the extension", lambda: volumes.shown(user, logs)["size"] == 2)
    sizes = {root: 1, tables: 1, logs: 2}
    for volume, size in sizes.items():
        volumes.write(user, volume, places=[100 << 20, 500 << 20, (size << 30) - 512])
    wednesday = [volumes.digest(user, *item) for item in sizes.items()]
    start(user, server)
    records = user.records()

    user.cloud.cut(OTHER)
    row = user.run(f"rollback db --at {at}")["db"]
    assert "has grown, and keeps its 2 GiB" in str(row["notes"])
    assert [volumes.digest(user, volume) for volume in sizes] == tuesday[1]
    assert user.report("db").continues(tuesday[0])
    assert not user.report("db").continues(console)
    assert_equal(without_data(records), without_data(user.records()))

    user.cloud.heal()
    user.run(undo_of(row))
    assert [volumes.digest(user, *item) for item in sizes.items()] == wednesday
    assert user.report("db").continues(console)
    assert_equal(records, user.records())
    assert {volume["id"] for volume in volumes.listed(user)} == sizes.keys()


@pytest.mark.parametrize("has_local_root", [True, False])
def test_a_rollback_that_is_killed_at_each_step_ends_and_can_be_undone(user, tmp_path, has_local_root):
    volume = volumes.filled(user, None if has_local_root else IMAGE)
    if has_local_root:
        server = user.build("app", block_device_mapping_v2=[disk(volume, tag="data", delete_on_termination=True)])
    else:
        server = user.build("app", imageRef="", block_device_mapping_v2=[disk(volume, boot_index=0)])
    tuesday = user.report("app"), volumes.digest(user, volume)
    at = back_up(user, "app")
    console = user.report("app")
    stop(user, server)
    volumes.write(user, volume, places=[100 << 20, 500 << 20])
    wednesday = volumes.digest(user, volume)
    start(user, server)
    records = user.records()

    assert kill_at_each_step(user, f"rollback app --at {at}", tmp_path / "requests") > 15
    assert volumes.digest(user, volume) == tuesday[1]
    assert user.report("app").continues(tuesday[0])
    assert not user.report("app").continues(console)

    saved = user.document("points app")["points"][0]
    assert (saved["type"], saved["state"]) == ("before-rollback", "complete")
    user.run(f"rollback app --at {saved['at']}")
    assert volumes.digest(user, volume) == wednesday
    assert user.report("app").continues(console)
    assert_equal(records, user.records())


def test_an_obstacle_is_named_before_any_change_and_copies_leave_the_original_alone(user):
    volume = volumes.filled(user, name="uploads")
    server = user.build("web", user.network("app", "10.3.0.0/24"), block_device_mapping_v2=[disk(volume)])
    console = user.report("web")
    tuesday = volumes.data(user, volume)
    at = back_up(user, "web")
    volumes.write(user, volume)
    user.cinder("snapshots", {"snapshot": {"volume_id": volume}})
    act(user, server, {"lock": None})
    records = user.records()["web"]
    actions = user.ask(f"{user.nova.url}/servers/{server}/os-instance-actions")

    reason = user.run(f"rollback web --at {at}", 1)["web"]["reason"]
    assert all(text in reason for text in ("nothing was changed", "locked", "has snapshots", "restore-beside"))
    beside = from_guide("Restore a copy beside the original", at)
    assert "give another --name" in user.operator.zonegw_server(f"{beside} --project {user.project} --name web", 2)
    row = user.run(beside)["web"]
    copy = settled(user, row["new_server"])
    assert (copy["name"], copy["addresses"]) == (f"web-{at}", {})
    assert user.report(copy["name"]).continues(console)
    assert [record["data"] for record in volumes.records(user, copy)] == [tuesday]
    assert user.run(beside)["web"]["result"] == "there already"
    for line in ("points web", "points uploads --volume"):
        assert at in user.operator.zonegw_server(f"{line} --project {user.project}")
    one_volume = from_guide("Restore one volume", at)
    (row,) = user.document(one_volume)["volumes"]
    assert volumes.data(user, row["new_volume"]) == tuesday
    assert user.document(one_volume)["volumes"][0]["result"] == "there already"
    assert_equal(records, user.records()["web"])
    assert user.ask(f"{user.nova.url}/servers/{server}/os-instance-actions") == actions


def test_a_deleted_volume_returns_as_a_new_one_and_the_undo_detaches_it(user):
    volume = volumes.filled(user, name="data")
    server = user.build("app", block_device_mapping_v2=[disk(volume)])
    stop(user, server)
    records = user.records()
    at = back_up(user, "app")
    volumes.detach(user, server, volume)
    user.cinder(f"volumes/{volume}", method="DELETE")

    row = user.run(f"rollback app --at {at}")["app"]
    assert_equal(records, user.records())
    user.run(undo_of(row))
    assert [volume["status"] for volume in volumes.listed(user)] == ["available"]
    assert user.server("app")["status"] == "SHUTOFF"


def test_unreadable_data_change_nothing_and_an_unfinished_rollback_is_guarded_and_can_be_undone(user):
    volume = volumes.filled(user)
    server = user.build("app", block_device_mapping_v2=[disk(volume, tag="data")])
    rollback = f"rollback app --at {back_up(user, 'app')}"
    volumes.write(user, volume)
    console = user.report("app")
    records = user.records()
    with user.cloud.store_missing(OTHER):
        assert "nothing was changed: its backup can't be read" in user.run(rollback, 1)["app"]["reason"]
    assert_equal(records, user.records())

    words = user.operator.server_command(f"{rollback} --project {user.project}")[3:]
    env = machine.variables() | user.variables() | {"STOP_AT": "os-unset_image_metadata"}
    with subprocess.Popen(python_command("tests.harness.nova.watched", 0, *words), env=env, cwd=ROOT) as run:
        os.waitpid(run.pid, os.WUNTRACED)
        run.kill()
    assert volumes.shown(user, volume)["status"] == "available"
    assert volumes.data(user, volume) != records["app"]["volumes"][0]["data"]
    with pytest.raises(OSError, match="409"):
        start(user, server)
    assert "rollback has not finished" in user.run("backup --volumes --min-age 0 --keep 1", 5)["app"]["reason"]

    user.run(f"rollback app --at {user.document('points app')['points'][0]['at']}")
    assert_equal(records, user.records())
    assert user.report("app").continues(console)
