"""Volumes that move, are detached or are shared, and servers that were restored, with real Nova and Cinder."""

import json
import signal
import subprocess

import pytest

from ops.cloud import machine
from ops.cloud.cloud import HOME, OTHER, Plan
from ops.cloud.user import until
from tests.harness.nova.marks import MARKS
from tests.harness.nova.operators import create, delete, settled, stop
from tests.nova import volumes
from tests.nova.volumes import disk

pytestmark = [*MARKS, pytest.mark.release]
NIGHT = "backup --min-age 0 --keep 1"
RESTORE = f"restore --from {HOME} --force"


@pytest.fixture(scope="module")
def plan():
    return Plan(volumes=True)


def volume_results(document):
    return {row["volume"]: row["result"] for row in document["volumes"]}


def saved_volumes(user):
    return sorted(image["server_disk_id"] for image in volumes.backups(user) if image["server_disk_id"])


def await_copies(home, other):
    def state(user):
        return {
            (image["id"], "server_volume_deleted" in str(image), "," in image.get("stores", ""))
            for image in volumes.backups(user)
        }

    until("the copies", lambda: state(other) == {(key, note, True) for key, note, _ in state(home)})


def test_detached_and_unattached_volumes_keep_their_backups_are_restored_and_expire_once_deleted(users):
    home, other = users
    detached = volumes.filled(home, name="archive", metadata={"year": "2025"})
    server = home.build("node", block_device_mapping_v2=[disk(detached)])
    stop(home, server)
    home.run(NIGHT)
    volumes.detach(home, server, detached)
    assert volume_results(home.document(f"{NIGHT} --no-detached-volumes")) == {detached: "detached"}
    assert home.run("backup --keep 1 --no-detached-volumes")["node"]["result"] == "up to date"
    assert (saved_volumes(home), len(volumes.backups(home))) == ([detached], 2)
    until("the volume's line", lambda: "--no-detached-volumes" in home.cloud.reported(detached).get("reason", ""))

    await_copies(home, other)
    assert detached in str(other.run(f"{RESTORE} node", 5)["node"]["notes"])
    assert volume_results(other.document(RESTORE)) == {detached: "restored"}
    assert volume_results(other.document(RESTORE)) == {detached: "there already"}
    (restored,) = volumes.listed(other)
    assert (restored["name"], restored["metadata"]["year"], restored["status"]) == ("archive", "2025", "available")
    assert volumes.data(other, restored["id"]) == volumes.data(home, detached)

    home.cinder(f"volumes/{detached}", method="DELETE")
    until("the delete", lambda: not volumes.listed(home))
    spare = volumes.filled(home, name="spare")
    assert volume_results(home.document("backup --unattached-volumes --keep 1")) == {spare: "backed up"}
    assert saved_volumes(home) == sorted([detached, spare])
    until("the report", lambda: [home.cloud.reported(key).get("state") for key in (spare, detached)] == ["safe", None])
    await_copies(home, other)
    assert volume_results(other.document(RESTORE)) == {detached: "left out", spare: "restored"}
    (restored,) = (row for row in volumes.listed(other) if row["name"] == "spare")
    assert (volumes.data(other, restored["id"]), restored["bootable"]) == (volumes.data(home, spare), "false")
    assert volume_results(home.document("backup --unattached-volumes --keep 1 --expire-deleted 1s")) == {
        spare: "up to date"
    }
    assert saved_volumes(home) == [spare]


def test_a_volume_that_moves_to_a_finished_server_during_the_night_is_saved_with_it(users):
    home, other = users
    volume = volumes.filled(home)
    first = home.build("first", block_device_mapping_v2=[disk(volume)])
    stop(home, first)
    home.run("backup --no-volumes")
    second = home.build("second")
    command = home.operator.server_command(f"{NIGHT} --parallel 1 --project {home.project} --json")
    streams = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen(command, env=machine.variables() | home.variables(), text=True, **streams) as run:
        assert "second" in next(line for line in run.stderr if line.startswith("1 of"))
        run.send_signal(signal.SIGSTOP)
        try:
            volumes.detach(home, first, volume)
            volumes.attach(home, second, volume)
        finally:
            run.send_signal(signal.SIGCONT)
        rows = json.loads(run.communicate()[0])["servers"]
    assert {row["name"]: len(row["volumes"]) for row in rows} == {"first": 0, "second": 1}
    await_copies(home, other)
    other.run(RESTORE)
    assert [row["data"] for row in other.records()["second"]["volumes"]] == [volumes.data(home, volume)]


def test_a_restored_node_gets_the_shared_volume_in_use_and_inherits_its_backups(users):
    _, user = users
    many = {"name": user.project, "extra_specs": {"multiattach": "<is> True"}}
    user.operator.cinder("types", {"volume_type": many})
    shared = volumes.filled(user, volume_type=user.project)
    servers = {user.build(name, block_device_mapping_v2=[disk(shared)]): name for name in ("left", "right")}
    old = max(servers)  # the other server saves the volume
    name = servers[old]
    first = user.run(NIGHT)[name]["backup"]
    delete(user, old)

    restore = f"restore {name} --from {OTHER} --force"
    assert "as another server uses it" in str(user.run(f"{restore} --dry-run")[name]["notes"])
    new = user.run(restore)[name]["new_server"]
    assert [(row["id"], len(row["attachments"])) for row in volumes.listed(user)] == [(shared, 2)]
    user.document("backup --keep-monthly 12 --expire-deleted 1s")
    assert user.finds(first)
    assert [point["server"] for point in user.document(f"points {name}")["points"]] == [new, old]
    user.document("backup --keep 1 --expire-deleted 1s")
    assert first not in str([image["id"] for image in volumes.backups(user)])


def test_the_command_that_the_report_prints_expires_a_deleted_project_and_makes_no_backup(cloud, users, alice):
    home, _ = users
    operator = home.operator
    spare = volumes.filled(home, name="spare")
    server = home.build("gone")
    home.run("backup --unattached-volumes --keep 1")
    until("the copies", lambda: [cloud.reported(key).get("state") for key in (server, spare)] == ["safe", "safe"])
    size = sum(image["size"] for image in operator.all_backups() if image["owner"] == home.project)
    delete(home, server)
    home.cinder(f"volumes/{spare}", method="DELETE")
    until("the delete", lambda: not volumes.listed(home))
    for user in users:
        user.operator.keystone.ask("DELETE", f"projects/{user.project}")
    cloud.edit_nova(HOME, f"UPDATE instances SET updated_at = NOW() - INTERVAL 40 DAY WHERE uuid = '{server}'")
    live = settled(alice, create(alice, "live"))["id"]

    def report():
        return cloud.raftreg(f"server list --project {home.project}")

    def backed_up():
        return {image["instance_uuid"] for image in operator.all_backups()} & {server, spare, live}

    operator.zonegw_server("backup --expire-only --expire-deleted 1y")
    until("the notes", lambda: [cloud.reported(key).get("state") for key in (server, spare)] == ["deleted"] * 2)
    sums = json.loads(cloud.raftreg(f"server list --project {home.project} --json"))["sums"]
    assert sums["deleted_backups"] == {"images": 2, "size": size, "copies_size": size}
    print(report())
    (command,) = (line.strip() for line in report().splitlines() if "--expire-deleted" in line)
    line = command.removeprefix("zonegw server ")
    print(operator.zonegw_server(line))
    assert backed_up() == {server, spare}  # Nova's date is before the server's last backup, so its clock was wrong
    operator.zonegw_server(line.replace("--expire-deleted 30d", "--expire-deleted 1s --yes"))
    assert not backed_up()
    until("the empty report", lambda: not any(map(cloud.reported, (server, spare, live))))
