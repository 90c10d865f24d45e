"""Nights with a Cinder that restarts, stalls or refuses, and what the command says about them."""

import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from chaos.checkout import ROOT
from chaos.cluster import process_trees
from ops.cloud import linux_guest, machine
from ops.cloud.cloud import HOME, Plan
from ops.cloud.opening import IMAGE
from ops.cloud.user import until
from ops.dev.keystone import PASSWORD
from tests.harness.nova.marks import MARKS
from tests.harness.nova.operators import act
from tests.nova import volumes
from tests.nova.projects import assert_equal
from tests.nova.volumes import disk

pytestmark = [*MARKS, pytest.mark.release]
RESTORE = f"restore --from {HOME} --force"
NIGHT = "backup --min-age 0 --keep 1"
REQUEST_ID = "req-[0-9a-f-]{36}"
FREEZE_STATUS = """
import sys, libvirt, libvirt_qemu
guest = libvirt.open(sys.argv[1]).lookupByUUIDString(sys.argv[2])
print(libvirt_qemu.qemuAgentCommand(guest, '{"execute": "guest-fsfreeze-status"}', 60, 0))
"""


@pytest.fixture(scope="module")
def plan():
    return Plan(volumes=True)


@pytest.fixture(scope="module")
def release_0_4_0(tmp_path_factory):
    directory = tmp_path_factory.mktemp("release")
    subprocess.run(
        ["git", "archive", "-o", directory / "old.zip", "e3e4e28a", "raftreg", "zonegw"], cwd=ROOT, check=True
    )
    shutil.unpack_archive(directory / "old.zip", directory)
    return directory


@contextlib.contextmanager
def started(user, line, source=ROOT):
    """Start the operator's command for the user's project. Its log and its report go to one pipe."""
    arguments = user.operator.server_command(f"{line} --project {user.project}")[3:]
    command = [sys.executable, "-m", "zonegw.cli.main", *arguments]
    env = machine.variables() | user.operator.variables()
    with subprocess.Popen(
        command, cwd=source, env=env, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
    ) as run:
        try:
            yield run
        finally:
            run.kill()


def finish(run, status=0):
    output = run.stdout.read()
    print(output)
    assert run.wait() == status
    return output


def output_of(user, line, status=0, source=ROOT):
    with started(user, line, source) as run:
        return finish(run, status)


def wait_for_line(run, text):
    for line in run.stdout:
        print(line, end="")
        if text in line:
            return
    pytest.fail(f"the command has not printed {text!r}")


def failure_of(server, output):
    (line,) = re.findall(rf"(?m)^failed: \w+ \({server}\): (.*)", output)
    return line


def disks_of(user):
    return [image["server_disk"] for image in volumes.backups(user) if image["status"] == "active"]


def set_status(user, volume, status):
    user.operator.cinder(f"volumes/{volume}/action", {"os-reset_status": {"status": status}})


def backend_of(user):
    (service,) = user.operator.cinder("os-services?binary=cinder-volume")["services"]
    return service


def set_disabled(user, is_disabled):
    """Cinder 29 accepts the requests `enable` and `disable`, but does not store them."""
    update = f"UPDATE {user.zone}_cinder.services SET disabled = {is_disabled} WHERE topic = 'cinder-volume'"
    user.cloud.edit_nova(user.zone, update)


@contextlib.contextmanager
def stalled_volume_service(user):
    pids = process_trees.family([user.cloud.cinders[user.zone].identity.pid])
    pids = [pid for pid in pids if Path(f"/proc/{pid}/fd/1").resolve().name.endswith("cinder-volume.log")]
    assert pids
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)
        until("the backend", lambda: backend_of(user)["state"] == "up")


@pytest.mark.needs("git")
def test_backups_by_release_0_4_0_are_restored_whole_even_with_sata_and_a_deleted_image(cloud, users, release_0_4_0):
    home, other = users
    other.public()
    network = home.network("app", "10.1.0.0/24", router=home.router())
    file = cloud.base / "guest.qcow2"
    home.operator.openstack(f"image create --public --disk-format qcow2 --file {file} --property hw_disk_bus=sata sata")
    home.build("web", network, imageRef=home.image("sata")["id"], block_device_mapping_v2=[disk(volumes.filled(home))])
    home.operator.openstack("image delete sata")
    disks = [disk(volumes.filled(home, IMAGE), boot_index=0), disk(volumes.filled(home, name="data"), tag="data")]
    groups = [{"name": home.group("db", 5432)}]
    home.build(
        "db", network, imageRef="", block_device_mapping_v2=disks, security_groups=groups, key_name=home.key_pair("key")
    )
    console = home.report("db")
    output_of(home, "backup --volumes", source=release_0_4_0)
    volumes.wait_safe(home)
    assert {row["result"] for row in home.run("backup").values()} == {"up to date"}
    rows = other.run(f"{RESTORE} --create-networks")
    assert_equal(home.records(), other.records())
    assert other.report("db").continues(console)
    query = f"SELECT disk_bus FROM block_device_mapping WHERE instance_uuid = '{rows['web']['new_server']}'"
    assert cloud.edit_nova(other.zone, f"{query} AND volume_id IS NOT NULL").split() == ["sata"]


def test_a_disabled_backend_costs_neither_the_root_disk_nor_the_last_complete_point(cloud, users):
    home, other = users
    server = home.build("db", block_device_mapping_v2=[disk(volumes.filled(home))])
    complete = home.back_up_to(other)["db"]
    set_disabled(home, True)
    try:
        assert home.run("backup")["db"]["lacks"] == []
        for line in (f"{NIGHT} --dry-run", NIGHT, NIGHT):
            row = home.run(line, 1)["db"]
            assert "is disabled: enable it" in row["reason"]
        assert home.run("backup", 1)["db"]["backup"] == row["backup"], "a repetition adds no backup"
    finally:
        set_disabled(home, False)
    assert disks_of(home) == ["1/1", "1/2", "2/2"]
    until("the copy", lambda: [other.zone in image.get("stores", "") for image in volumes.backups(other)] == [True] * 3)
    until("the finding", lambda: cloud.reported(server)["state"] == "backup_failed")
    planned = other.run(f"{RESTORE} --dry-run")["db"]
    assert planned["backup"] == complete
    (at,) = re.findall("--at '.*'", "\n".join(planned["notes"]))
    assert other.run(f"{RESTORE} {at}", 5)["db"]["backup"] == row["backup"]
    home.run("backup --keep 1")
    assert disks_of(home) == ["1/2", "2/2"]
    volumes.wait_safe(home)


def test_a_busy_volume_delays_no_other_server_and_is_saved_at_the_end_of_the_night(users):
    _, user = users
    busy = user.add_volume()
    user.build("web")
    user.run("backup")  # so that it comes second
    user.build("db", block_device_mapping_v2=[disk(busy)])
    set_status(user, busy, "backing-up")
    with started(user, f"{NIGHT} --parallel 1") as run:
        wait_for_line(run, "2 of 2: web")
        wait_for_line(run, f"busy volumes {busy}")
        assert disks_of(user) == ["1/1", "1/1"]
        set_status(user, busy, "in-use")
        finish(run)
    assert disks_of(user) == ["1/2", "2/2", "1/1"]


def test_the_data_volume_of_a_server_with_a_broken_boot_volume_keeps_one_current_image(users):
    _, user = users
    root = user.add_volume(IMAGE)
    user.build("db", imageRef="", block_device_mapping_v2=[disk(root, boot_index=0), disk(user.add_volume())])
    set_status(user, root, "error")
    for _ in range(2):
        row = user.run(NIGHT, 1)["db"]
        assert root in row["reason"]
        assert [volume["backup"] for volume in row["volumes"]] == [
            None,
            *(image["id"] for image in volumes.backups(user)),
        ]
        assert (row["backup"], disks_of(user)) == (None, ["2/2"])
    set_status(user, root, "in-use")


@pytest.mark.parametrize("is_run_killed", [True, False], ids=["next night", "same night"])
def test_a_restart_of_cinder_during_an_upload_heals(cloud, users, is_run_killed):
    _, user = users
    user.build("db", block_device_mapping_v2=[disk(user.add_volume())])
    bystander = user.operator.add_volume(name="zonegw-temporary")
    set_status(user, bystander, "uploading")
    before = volumes.everything(user.operator)
    with started(user, f"{NIGHT} --debug") as run:
        wait_for_line(run, "receives the data")
        cloud.cinders[user.zone].kill()
        if is_run_killed:
            run.kill()
            run.wait()
        volumes.start_cinder(user)
        output = output_of(user, NIGHT) if is_run_killed else finish(run)
    assert "sends no data" in output
    assert (disks_of(user), len(volumes.backups(user))) == (["1/2", "2/2"], 2)
    assert volumes.everything(user.operator) == before
    assert volumes.shown(user.operator, bystander)["status"] == "uploading"


@pytest.mark.needs("linux guest")
def test_a_guest_is_thawed_while_cinder_stalls(cloud, users, tmp_path):
    _, user = users
    boot, ext4 = linux_guest.build(tmp_path / "guest")
    agent = "--property hw_qemu_guest_agent=yes --property os_require_quiesce=yes"
    user.operator.openstack(f"image create --public --file {boot} {agent} linux")
    user.operator.openstack(f"image create --public --file {ext4} ext4")
    user.operator.add_flavor("linux", linux_guest.RAM_MIB)
    disks = [disk(user.add_volume("linux"), boot_index=0), disk(user.add_volume("ext4")), disk(user.add_volume("ext4"))]
    server = user.build("db", flavor="linux", imageRef="", block_device_mapping_v2=disks)
    until("Linux", lambda: linux_guest.files_in(act(user, server, {"os-getConsoleOutput": {}})["output"]))
    before = volumes.everything(user.operator)

    def guest_is(state):
        return state in machine.run(
            "/usr/bin/python3", "-c", FREEZE_STATUS, cloud.novas[user.zone]._libvirt.uri, server
        )

    with started(user, f"{NIGHT} db") as run:
        with stalled_volume_service(user):
            wait_for_line(run, "createImage")
            assert guest_is("frozen")
            wait_for_line(run, "was cancelled after 60 s to thaw the guest")
            until("the thaw", lambda: guest_is("thawed"))
        assert "to thaw the guest" in failure_of(server, finish(run, 1))
    assert (disks_of(user), volumes.everything(user.operator)) == ([], before)


def test_the_default_output_gives_server_request_and_remedy_for_three_failures(cloud, users):
    _, user = users
    server = user.build("db", block_device_mapping_v2=[disk(user.add_volume())])

    volumes.set_quota(user.admin, snapshots=0)
    try:
        output = output_of(user, NIGHT, 1)
    finally:
        volumes.set_quota(user.admin, snapshots=10)
    (request,) = re.findall(
        rf"raise the Cinder quota .* POST /snapshots \(({REQUEST_ID})\)", failure_of(server, output)
    )
    assert re.search(f"Cinder: POST /snapshots server={server} .*status=413 request_id={request}", output)
    assert request in (cloud.logs / f"{user.zone}-cinder-api.log").read_text()

    cloud.cinders[user.zone].kill()
    try:
        failure = failure_of(server, output_of(user, NIGHT, 1))
    finally:
        volumes.start_cinder(user)
    assert re.search("no response from Cinder to GET /volumes/.*check that it runs.*its other disks are saved", failure)

    (cloud.novas[user.zone].instances / server / "disk").unlink()
    output = output_of(user, NIGHT, 1)
    (request,) = re.findall(rf"see the log of nova-compute on \S+ for ({REQUEST_ID})", failure_of(server, output))
    assert re.search(f"createBackup server={server} .*request_id={request}", output)
    assert request in (cloud.logs / f"{user.zone}-nova-compute.log").read_text()
    assert ("outside a recovery point" in output, "Traceback" in output) == (True, False)


def test_debug_adds_reads_and_tracebacks_but_no_secrets_and_a_project_can_be_excluded(users):
    _, user = users
    server = user.build("web", metadata={"admin_pass": "hunter2"}, user_data="aHVudGVyMw==")
    output = output_of(user, "backup --debug")
    assert f"Nova: GET /servers/{server} server={server}" in output
    output += output_of(user, f"backup --debug --exclude-project {user.project}", 1)
    assert f"excluded: web ({server}): --exclude-project" in output
    assert "Traceback" in output
    restore = f"restore --from {user.zone} --dry-run --exclude-project {user.project}"
    assert [user.run(restore, 1)["web"]["result"], user.run(f"{restore} web")["web"]["result"]] == [
        "left out",
        "there already",
    ]
    assert not re.search(rf"gAAAA|hunter2|aHVudGVyMw|\b{PASSWORD}\b", output)  # each Fernet token begins so
