"""Backups and restores of volumes that are killed, refused, or disturbed by tenants and by each other."""

import contextlib
import json
import re
import socketserver
import threading
from concurrent.futures import ThreadPoolExecutor
from urllib.error import HTTPError

import pytest
import requests

from chaos.cluster.ports import HOST
from ops.cloud.cloud import HOME, Plan
from ops.cloud.opening import IMAGE
from ops.cloud.user import until
from tests.harness import disk_images
from tests.harness.nova.faults import Balancer, halted
from tests.harness.nova.marks import MARKS
from tests.harness.nova.operators import act, delete, run_watched, settled
from tests.nova import volumes
from tests.nova.projects import assert_equal, tenants
from tests.nova.volumes import disk

pytestmark = [*MARKS, pytest.mark.release]
GIB = 1 << 30


@pytest.fixture(scope="module")
def plan():
    return Plan(volumes=True)


def kills(user, line, file):
    """Kill the command at each of its requests in turn, until it succeeds. Returns how often."""
    count = 0
    while not run_watched(user.operator, f"{line} --project {user.project}", f"2:{file}"):
        count += 1
        assert count < 100
    return count


def disks_of(user):
    return [(image["server_disk"], image["status"]) for image in volumes.backups(user)]


def test_commands_that_are_killed_at_each_request_leave_no_duplicate_and_nothing_temporary(cloud, tmp_path):
    home, other = tenants(cloud)
    root = disk(volumes.filled(home, IMAGE), boot_index=0, delete_on_termination=True)
    data = disk(volumes.filled(home, name="data"), disk_bus="sata")
    server = home.build("db", imageRef="", block_device_mapping_v2=[root, data])
    console, before = home.report("db"), volumes.everything(home.operator)
    assert kills(home, "backup", tmp_path / "backup.shapes") > 12
    assert volumes.everything(home.operator) == before
    assert disks_of(home) == [("1/2", "active"), ("2/2", "active")]
    volumes.wait_safe(home)

    # A tenant's volume with a restore's metadata is neither used nor deleted.
    marks = {"zonegw_restored_from": data["uuid"], "zonegw_restoring": volumes.backups(home)[1]["id"]}
    forged = other.add_volume(metadata=marks)
    other.cinder(f"volumes/{forged}/action", {"os-set_image_metadata": {"metadata": {"server_described": server}}})
    assert kills(other, f"restore --from {HOME} --force", tmp_path / "restore") > 12
    assert (len(other.servers()), len(volumes.listed(other)), volumes.shown(other, forged)["status"]) == (
        1,
        3,
        "available",
    )
    assert_equal(home.records(), other.records())
    assert other.report("db").continues(console)


def test_so_do_a_backup_with_a_local_root_disk_and_a_drill(cloud, tmp_path):
    home, other = tenants(cloud)
    home.build("db", block_device_mapping_v2=[disk(home.add_volume())])
    before = [volumes.everything(user.operator) for user in (home, other)]
    assert kills(home, "backup", tmp_path / "backup.shapes") > 6
    assert disks_of(home) == [("1/2", "active"), ("2/2", "active")]
    volumes.wait_safe(home)
    drill = f"restore --from {HOME} --drill --expect booted --project {other.project}"
    while not volumes.listed(other):
        assert not run_watched(other.operator, drill, f"3:{tmp_path / 'drill'}")
    assert sorted(other.operator.results(drill).values()) == ["passed", "removed"]
    assert [volumes.everything(user.operator) for user in (home, other)] == before


def test_volumes_are_resized_detached_and_deleted_during_the_run(cloud):
    home, _ = tenants(cloud)
    growing, leaving = home.add_volume(), home.add_volume()
    server = home.build("db", block_device_mapping_v2=[disk(growing), disk(leaving)])
    act(home, server, {"os-stop": None})  # the guest ignores requests to release a disk
    settled(home, server, "SHUTOFF")
    before = volumes.everything(home.operator)

    def detach(volume):
        settled(home, server, "SHUTOFF")  # Nova refuses this while it saves the root disk
        home.ask(f"{home.nova.url}/servers/{server}/os-volume_attachments/{volume}", method="DELETE")
        until("the detach", lambda: volumes.shown(home, volume)["status"] == "available")

    with halted(home, "backup", '"force"', "DELETE", '"force"', "os-volume_upload_image") as stops:
        next(stops)
        detach(leaving)
        home.cinder(f"volumes/{leaving}", method="DELETE")
        next(stops)
        next(stops)
        home.cinder(f"volumes/{growing}/action", {"os-extend": {"new_size": 2}})
        until("the new size", lambda: volumes.shown(home, growing)["size"] == 2)
        next(stops)
        detach(growing)
        with pytest.raises(HTTPError, match="400"):
            home.cinder(f"volumes/{growing}", method="DELETE")
    assert disks_of(home) == [("1/2", "active"), ("2/2", "active")]
    assert volumes.backups(home)[1]["size"] == 2 * GIB
    assert volumes.everything(home.operator) == before - {leaving}
    home.cinder(f"volumes/{growing}", method="DELETE")
    until("the delete", lambda: not volumes.listed(home))


def test_other_runs_and_forged_names_delete_nothing_and_a_deleted_server_s_volume_is_named(cloud):
    _, user = tenants(cloud)
    root = user.add_volume(IMAGE)
    server = user.build(
        "db", imageRef="", block_device_mapping_v2=[disk(root, boot_index=0, delete_on_termination=True)]
    )
    user.build("web")
    before = volumes.everything(user.operator)
    with halted(user, "backup db", "os-volume_upload_image") as stops:
        printed = next(stops)
        (name,) = (row["name"] for row in volumes.listed(user.operator))
        assert "zonegw_renewed" in user.operator.cinder("snapshots/detail")["snapshots"][0]["metadata"]
        forged = {decoy := user.add_volume(name=name)}
        forged.add(user.cinder("snapshots", {"snapshot": {"volume_id": decoy, "name": name}})["snapshot"]["id"])
        during = volumes.everything(user.operator)
        assert "within --timeout" in user.run("backup db --timeout 3s", 1)["db"]["reason"]
        assert volumes.everything(user.operator) == during
        delete(user, server)
    assert f"Nova could not delete its volume {root}" in printed[0]
    user.run("backup")
    assert volumes.everything(user.operator) == before | forged


def test_servers_and_runs_take_turns_in_the_operator_s_quota(cloud):
    _, user = tenants(cloud)
    for name in ("a", "b"):
        user.build(name, block_device_mapping_v2=[disk(user.add_volume())])
    before = volumes.everything(user.operator)
    try:
        volumes.set_quota(user.admin, gigabytes=1)
        reason = user.run("backup a", 1)["a"]["reason"]
        assert "raise the Cinder quota of project admin: this backup needs 1 snapshot, 1 volume and 2 GiB" in reason
        assert (disks_of(user), volumes.everything(user.operator)) == ([("1/1", "active")], before), (
            "only the root disk"
        )
        volumes.set_quota(user.admin, gigabytes=2)
        with ThreadPoolExecutor() as pool:
            list(pool.map(user.run, ["backup"] * 2))
    finally:
        volumes.set_quota(user.admin, gigabytes=1000)
    assert disks_of(user) == [("1/1", "active")] + [("1/2", "active"), ("2/2", "active")] * 2
    assert volumes.everything(user.operator) == before


def test_a_volume_that_cinder_would_not_restore_fails_the_backup_and_replaces_no_older_one(cloud):
    home, _ = tenants(cloud)
    server = home.build("db", block_device_mapping_v2=[disk(nested := home.add_volume())])
    home.run("backup")
    volumes.wait_safe(home)
    before = volumes.everything(home.operator), [image["id"] for image in volumes.backups(home)]
    volumes.begin_with(home, nested, disk_images.qcow2()[:512])
    line = f"backup --min-age 0 --keep 1 --project {home.project} --json"
    report = json.loads(home.operator.zonegw_server(line, 1))
    assert nested in report["servers"][0]["reason"]
    # After a failed upload, only Python's garbage collector closes Cinder's handle of the clone.
    left = volumes.everything(home.operator) - before[0]
    assert left == set(re.findall(r"temporary \w+ (\S+) .*restart cinder-volume", "\n".join(report["remarks"])))
    if left:
        cloud.cinders[HOME].kill()
        volumes.start_cinder(home)
    assert any("begins with a qcow2 header" in log.read_text() for log in cloud.logs.glob(f"{HOME}-1*.log"))
    root_alone, *complete = volumes.backups(home)
    assert (root_alone["server_disk"], root_alone["status"]) == ("1/1", "active")
    assert [image["id"] for image in complete] == before[1]
    until("the finding", lambda: cloud.reported(server)["state"] == "backup_failed")
    home.cinder(f"volumes/{nested}/metadata", {"metadata": {"zonegw-no-backup": "true"}})
    home.run("backup --min-age 0")
    volumes.wait_safe(home)
    assert volumes.everything(home.operator) == before[0]


def test_a_retry_of_cinder_after_a_balancer_s_503_leaves_no_truncated_backup(cloud):
    _, user = tenants(cloud)
    user.build("db", imageRef="", block_device_mapping_v2=[disk(user.add_volume(IMAGE), boot_index=0)])
    links, gateway = cloud.cluster.links, cloud.cluster.zones[user.zone].url.removeprefix("http://")

    def lead_to(address):
        url = f"http://{links.control}/proxies/{links._prefix}{cloud.images_link(user.zone)}"
        requests.post(url, json={"upstream": address}, timeout=60).raise_for_status()

    with socketserver.ThreadingTCPServer((HOST, 0), Balancer) as balancer, contextlib.ExitStack() as stack:
        balancer.daemon_threads, balancer.is_armed, balancer.uploads = True, False, []
        balancer.gateway = gateway.split(":")
        threading.Thread(target=balancer.serve_forever, daemon=True).start()
        stack.callback(balancer.shutdown)
        lead_to(f"{HOST}:{balancer.server_address[1]}")
        stack.callback(lead_to, gateway)
        with halted(user, "backup", "os-volume_upload_image") as stops:
            next(stops)
            balancer.is_armed = True
    first, retry, second = balancer.uploads
    assert first == retry != second
    (image,) = re.findall("[0-9a-f-]{36}", str(retry))
    assert 0 < user.operator.ask(f"http://{gateway}/zonegw/v1/backups/{image}/refused-size")["size"] < GIB
    assert [(image["status"], image["size"]) for image in volumes.backups(user)] == [("active", GIB)]
