"""What operators, tenants and nights do around a rollback, and what Nova and Cinder refuse, with the real services.

The cases are in one module so that they share a cloud, which takes over a minute to start.
"""

import base64
import contextlib
import json
import os
import pty
import re
import struct
import subprocess
import sys
import time

import pytest

from chaos.checkout import ROOT
from ops.cloud import machine
from ops.cloud.cloud import HOME, OTHER, Plan
from ops.cloud.opening import IMAGE
from ops.cloud.user import until
from tests.harness.nova.marks import NEEDS, TIMEOUT_S
from tests.harness.nova.operators import act, edit, settled, start, stop
from tests.nova import rollbacks, volumes
from tests.nova.projects import tenants
from tests.nova.rollbacks import (
    actions,
    command_in,
    delete_image,
    devices,
    fresh_report,
    holds,
    kill,
    night,
    once_at,
    points,
    saved_state,
    state_of,
    status_of,
    stepped,
)
from tests.nova.volumes import disk

pytestmark = [NEEDS, pytest.mark.needs("git", "nsenter"), pytest.mark.release, pytest.mark.timeout(3 * TIMEOUT_S)]
RUNNING = "ACTIVE", False, []
SAVED = "its state is saved"
# The program `umount` fails in Cinder's namespace, whose /proc is of other processes.
UNMOUNT = "import ctypes, sys; sys.exit(ctypes.CDLL(None).umount2(sys.argv[1].encode(), 2))"


@pytest.fixture(scope="module")
def plan():
    return Plan(volumes=True, ceph=True, barbicans=True, ceph_on_disk=True)


@pytest.fixture
def members(cloud):
    """The members of a new project in the zone whose root disks are in Ceph, and in the zone where they are files."""
    both = tenants(cloud)
    yield both
    for member in both:
        rollbacks.clean_up(member)


@pytest.fixture
def user(members):
    return members[1]


@pytest.fixture
def release_0_6_0(tmp_path):
    archive = tmp_path / "old.zip"
    subprocess.run(["git", "archive", "-o", archive, "3cf2a91d", "raftreg", "zonegw"], cwd=ROOT, check=True)
    return archive


def build_on_volume(user, name, *data):
    root = volumes.filled(user, IMAGE)
    disks = [disk(root, boot_index=0), *map(disk, data)]
    return user.build(name, imageRef="", block_device_mapping_v2=disks), root


def undo(user, row):
    return user.run(command_in(row["undo"], "rollback"))[row["name"]]


def on_terminal(user, line):
    """What the operator's command leaves on a terminal, without control sequences."""
    screen, terminal = pty.openpty()
    env = machine.variables() | user.variables() | {"TERM": "xterm", "COLUMNS": "120"}
    command = user.operator.server_command(f"{line} --project {user.project}")
    chunks = []
    with subprocess.Popen(command, env=env, cwd=ROOT, stdout=terminal, stderr=terminal) as process:
        os.close(terminal)
        with contextlib.suppress(OSError):
            while chunk := os.read(screen, 65536):
                chunks.append(chunk)
    os.close(screen)
    text = re.sub(r"\x1b\[[0-9;?]*[A-Za-z]", "", b"".join(chunks).decode())
    assert process.returncode == 0, text
    return text


# The choice of the point.


def test_the_backup_after_a_rollback_deletes_no_night_and_rotation_keeps_the_servers_image(user):
    server = user.build("web")
    nights = [night(user, "web", "--keep 14") for _ in range(9)]
    before = fresh_report(user, "web")
    row = user.run(f"rollback web --at {nights[1].at}")["web"]
    assert nights[1].has_booted(user, "web")
    assert (row["point"], row["image"]) == (nights[1].id, user.server("web")["image"]["id"])
    assert "ignore_changes = [image_id, image_name]" in str(row["notes"])

    assert (points(user, "web")[0]["point"], row["next_step"]) == (row["new_point"], None)
    assert {point.id for point in nights} < {row["point"] for row in points(user, "web")}

    user.run("backup --volumes --min-age 0 --keep 1")
    assert {point.id for point in nights} & {row["point"] for row in points(user, "web")} == {nights[1].id}
    act(user, server, {"rescue": {}})
    settled(user, server, "RESCUE")
    act(user, server, {"unrescue": None})
    settled(user, server)
    undo(user, row)
    assert fresh_report(user, "web").continues(before)


def test_no_other_point_is_taken_for_a_rotated_or_deleted_one_or_for_a_time_without_seconds(user):
    keep = "--keep 2 --keep-monthly 12"
    server = user.build("web")
    monthly, wanted, _ = (night(user, "web", keep) for _ in range(3))
    exact = command_in(user.run(f"rollback web --at {wanted.at} --dry-run")["web"]["next_step"], "rollback")
    assert wanted.id in exact
    time.sleep(62 - time.time() % 60)  # the next point gets a minute of its own
    last = night(user, "web", keep)
    untouched = actions(user, server)
    name = user.ask(f"{rollbacks.images_url(user)}/{last.id}")["name"]
    for line, advice in (
        (exact, "may be deleted"),
        (f"rollback web --at {wanted.at}", monthly.id),
        (f"restore-beside web --at {wanted.at}", monthly.id),
        (f"restore-beside web --point {wanted.id}", "may be deleted"),
        ("rollback web --at {}T{}Z".format(*name.split()[-2:]), last.id),
        (f"rollback web --at {monthly.at} --point {last.id}", last.at),
    ):
        assert advice in user.run(line, 1)["web"]["reason"]
    assert actions(user, server) == untouched
    for line in ("restore-beside web", f"restore web --from {OTHER} --force"):
        output = user.operator.zonegw_server(
            f"{line} --point {monthly.id} --project {user.project} --json --dry-run", None
        )
        assert json.loads(output)["servers"][0]["backup"] == monthly.id

    row = user.run(f"rollback web --point {monthly.id}")["web"]
    assert monthly.has_booted(user, "web")
    saved = saved_state(user, "web")
    assert saved["point"] in row["undo"]
    assert delete_image(user, saved["point"]) is None
    for line in (command_in(row["undo"], "rollback"), f"rollback web --at {saved['at']}"):
        assert "deleted" in user.run(line, 1)["web"]["reason"]
    assert monthly.has_booted(user, "web")


def test_after_a_rollback_a_disaster_restores_the_chosen_state(members):
    user, other = members
    volume = volumes.filled(user, name="data")
    user.build("web", block_device_mapping_v2=[disk(volume)])
    chosen = volumes.data(user, volume)
    point = night(user, "web")
    volumes.write(user, volume)
    restore = f"restore web --from {HOME} --force"

    def await_copy(point_id):
        def is_copied():
            rows = other.document(f"points web --from {HOME}")["points"]
            return any(
                row["point"] == point_id and row["state"] == "complete" and OTHER in row["zones"] for row in rows
            )

        until("the copy", is_copied)

    def plan_restore():
        """The rollback has ended, and the newest point still has the rejected state."""
        await_copy(point.id)
        await_copy(saved := points(user, "web")[0]["point"])
        url = f"{rollbacks.images_url(other)}/{saved}"
        until("the rollback's result", lambda: "os_glance_rollback_result" in other.ask(url))
        return other.run(f"{restore} --dry-run")["web"]["backup"]

    before_backup = once_at("/release", plan_restore)
    status, row = stepped(user, f"rollback web --point {point.id}", before_backup)
    assert (status, before_backup.results, holds(user)) == (0, [point.id], set())
    newest = points(user, "web")[0]
    assert (newest["point"], newest["type"], newest["state"]) == (row["new_point"], "after-rollback", "complete")

    await_copy(newest["point"])
    restored = other.run(restore)["web"]
    assert restored["backup"] == newest["point"]
    assert [record["data"] for record in volumes.records(other, other.server("web"))] == [chosen]


# Holds.


def test_neither_a_night_nor_a_tenant_in_any_zone_removes_a_state_of_a_running_rollback(members):
    elsewhere, user = members
    server = user.build("web")
    oldest, _ = (night(user, "web", "--keep 2") for _ in range(2))

    def rotate():
        notes = user.run("backup --volumes --min-age 0 --keep 1")["web"]["notes"]
        assert f"held by rollback-{server}" in str(notes)
        return fresh_report(user, "web")

    def interfere():
        assert user.run("backup --volumes --min-age 0 --keep 1", 5)["web"]["result"] == "skipped"
        rows = [row for row in points(user, "web") if row["holds"]]
        assert [row["type"] for row in rows] == ["before-rollback", "scheduled"]
        for image in (row["point"] for row in rows):
            url = f"{rollbacks.images_url(elsewhere)}/{image}"
            until(
                "the hold",
                lambda url=url: "os_glance_hold_" in str(status_of(lambda: elsewhere.ask(url)) or elsewhere.ask(url)),
            )
            assert [delete_image(member, image) for member in (user, elsewhere, user.operator)] == [403] * 3
            assert status_of(lambda image=image: edit(user, image, server_0="")) == 403
        assert status_of(lambda: act(user, server, {"os-start": None})) == 409
        assert "needs this hold" in user.operator.zonegw_server(f"holds --release rollback-{server}", 1)

    observers = once_at("reading backup", rotate), once_at(SAVED, interfere)
    status, row = stepped(user, f"rollback web --at {oldest.at}", lambda line: [observe(line) for observe in observers])
    assert (status, [len(observe.results) for observe in observers]) == (0, [1, 1])
    assert oldest.has_booted(user, "web")
    assert not holds(user)

    newest = next(point for point in points(user, "web") if point["type"] == "scheduled")
    second = []
    command = user.operator.server_command(f"rollback web --point {newest['point']} --project {user.project} --json")
    env = machine.variables() | user.variables()
    begin_second = once_at(SAVED, lambda: second.append(subprocess.Popen(command, env=env, stdout=subprocess.PIPE)))
    assert stepped(user, command_in(row["undo"], "rollback"), begin_second)[0] == 0
    undo(user, json.loads(second[0].communicate()[0])["servers"][0])
    assert fresh_report(user, "web").continues(observers[0].results[0])


def test_a_saved_state_that_is_deleted_despite_its_hold_stops_the_rollback_before_the_disk_is_erased(user):
    server = user.build("web")
    point = night(user, "web")
    before = fresh_report(user, "web")

    def release_and_delete():
        saved = points(user, "web")[0]["point"]
        zone = user.cloud.cluster.zones[user.zone].url
        user.operator.ask(f"{zone}/zonegw/v1/holds/rollback-{server}/release", {"images": [saved]})
        assert delete_image(user, saved) is None

    status, row = stepped(user, f"rollback web --point {point.id}", once_at(SAVED, release_and_delete))
    assert status == 1
    assert all(text in row["reason"] for text in ("saved state was deleted", "No disk was changed", "ACTIVE again"))
    assert (state_of(user, "web"), holds(user)) == (RUNNING, set())
    assert fresh_report(user, "web").continues(before)


def test_a_restore_in_another_zone_holds_its_point_and_an_abandoned_hold_can_be_released(members):
    user, other = members
    user.build("web")
    point = night(user, "web")
    until("the copy", lambda: OTHER in other.document(f"points web --from {HOME}")["points"][0]["zones"])
    line = f"restore-beside web --from {HOME} --point {point.id}"
    stepped(other, line, once_at("/place", kill))
    until("the hold", lambda: holds(user))
    assert delete_image(user, point.id) == 403
    assert "zonegw server holds" in str(user.run("backup --min-age 0 --keep 1")["web"]["notes"])
    (row,) = (
        row for row in json.loads(user.operator.zonegw_server("holds --json"))["holds"] if point.id in row["images"]
    )
    user.operator.zonegw_server(f"holds --release {row['hold']}")
    until("the release", lambda: not holds(other))

    during = once_at("POST /servers", lambda: holds(other))
    assert stepped(other, line, during)[0] == 0
    assert (during.results, holds(other)) == ([{f"os_glance_hold_restore-{OTHER}"}], set())


# Quotas and saved states.


def test_with_the_advised_quota_the_undo_and_the_next_nights_work_and_saved_states_expire(user):
    user.build("web")
    user.cloud.raftreg(f"project set {user.project} --images 3")
    _, newest = (night(user, "web", "--keep 2") for _ in range(2))
    before = fresh_report(user, "web")
    row = user.run(f"rollback web --at {newest.at}")["web"]
    assert newest.has_booted(user, "web")
    undo(user, row)
    assert fresh_report(user, "web").continues(before)

    def expire(options=""):
        return [(row["state"], row["reason"]) for row in user.document(f"saved-states {options}")["states"]]

    in_use = "kept", "it is its server's image"
    last = "kept", "its server has no later backup"
    due = "would delete", None
    assert expire("web") == expire("--expire 1d") == [("complete", None)] * 4
    assert expire("--expire 0 --dry-run") == [last, due, due, in_use]
    for _ in range(2):
        night(user, "web", "--keep 2")
    until("the copies in the registry", lambda: user.cloud.status(user.zone)["queue_depth"] == 0)
    assert not [image for image in volumes.backups(user) if image.get("os_glance_parked")]
    assert expire("--expire 0 --dry-run") == [due, due, due, in_use]
    refusal = user.operator.zonegw_server(f"saved-states --expire 0 --project {user.project}", 1)
    assert all(text in refusal for text in (row["new_point"], "--yes"))
    assert expire("--expire 0 --yes") == [("deleted", None)] * 3 + [in_use]
    assert len(expire()) == 1


def test_the_gateways_own_quota_is_checked_for_the_saved_state_and_the_next_backup(user):
    cloud = user.cloud
    server = user.build("web")
    line = f"rollback web --point {night(user, 'web').id}"
    (gateway,) = cloud.gateways(user.zone)
    with (cloud.cluster.wiring.gateway_dir(gateway) / "zonegw.toml").open("a") as file:
        file.write(f"\n[quotas.projects.{user.project}]\nimage_count_total = 2\n")
    cloud.cluster.stop_process(gateway)
    cloud.cluster.start_and_wait(gateway, timeout_s=machine.WAIT_MAX_S)
    assert "too little of the project's quota image_count_total" in str(user.run(f"{line} --dry-run")["web"]["notes"])
    night(user, "web")
    untouched = actions(user, server)
    assert "needs 1 of the quota image_count_total" in user.run(line, 1)["web"]["reason"]
    assert actions(user, server) == untouched


def test_quotas_keys_and_firmware_are_named_by_the_dry_run(members):
    user = members[0]
    secret = user.add_volume(name="secret")
    server, root = build_on_volume(user, "db", secret)
    barbican = user.cloud.barbicans[user.zone].url
    payload = base64.b64encode(os.urandom(32)).decode()
    key = {"payload": payload, "payload_content_type": "application/octet-stream", "payload_content_encoding": "base64"}
    key_id = user.ask(f"{barbican}/v1/secrets", key)["secret_ref"].rpartition("/")[2]
    # Cinder calls a volume encrypted if it has the ID of a key.
    table = f"{user.zone}_cinder.volumes"
    user.cloud.edit_nova(user.zone, f"UPDATE {table} SET encryption_key_id = '{key_id}' WHERE id = '{secret}'")
    user.cinder(f"volumes/{root}/action", {"os-set_image_metadata": {"metadata": {"hw_firmware_type": "uefi"}}})
    line = f"rollback db --point {night(user, 'db', '--accept-missing encrypted').id}"
    row = user.run(f"{line} --dry-run", 5)["db"]
    assert all(text in str(row["notes"]) for text in ("UEFI", "availability zone", "need a member's token"))
    assert [(disk["device"], disk["action"]) for disk in row["disks"]] == [("vda", "overwrite"), ("vdb", "keep")]

    untouched = actions(user, server)
    refusal = user.operator.zonegw_server(f"{line} --project {user.project}", 1)
    assert all(text in refusal for text in ("loss: Nova resets its UEFI variables", "--yes"))
    admin = user.admin
    user.operator.ask(
        f"{user.nova.url}/os-quota-sets/{user.project}", {"quota_set": {"cores": 0, "force": True}}, "PUT"
    )
    volumes.set_quota(admin, snapshots=0)
    try:
        reason = user.run(f"{line} --yes", 1)["db"]["reason"]  # this grants the member's role
        assert [text in reason for text in ("quota of cores", "quota of snapshots", "key")] == [True, True, False]
        user.ask(f"{barbican}/v1/secrets/{key_id}/acl", {"read": {"project-access": False}}, "PUT")
        reason = user.run(f"{line} --dry-run", 1)["db"]["reason"]
        assert all(text in reason for text in ("can't read the key", "quota of cores", "quota of snapshots"))
    finally:
        volumes.set_quota(admin, snapshots=10)
        user.cloud.edit_nova(user.zone, f"UPDATE {table} SET encryption_key_id = NULL WHERE id = '{secret}'")
    assert (actions(user, server), holds(user)) == (untouched, set())


# What Nova and Cinder refuse.


@contextlib.contextmanager
def little_conversion_space(user):
    directory = user.cloud.base / user.zone / "cinder" / "conversion"
    directory.mkdir(exist_ok=True)
    in_cinder = ["nsenter", "--mount", f"--target={user.cloud.cinders[user.zone].identity.pid}"]
    subprocess.run([*in_cinder, "mount", "-n", "-t", "tmpfs", "-o", "size=512m", "small", directory], check=True)
    try:
        yield
    finally:
        subprocess.run([*in_cinder, sys.executable, "-c", UNMOUNT, directory], check=True)


def test_a_lack_of_conversion_space_is_found_while_the_server_runs_and_a_later_one_has_a_way_out(members):
    user = members[0]
    volume = volumes.filled(user, name="data")
    server = user.build("db", block_device_mapping_v2=[disk(volume)])
    tuesday = volumes.data(user, volume)
    point = night(user, "db")
    wednesday = volumes.write(user, volume)
    before = fresh_report(user, "db")
    untouched = actions(user, server)
    line = f"rollback db --at {point.at} --timeout 10m"
    with little_conversion_space(user):
        reason = user.run(line, 1)["db"]["reason"]
    assert all(text in reason for text in ("nothing was changed", "image_conversion_dir"))
    assert (actions(user, server), volumes.data(user, volume)) == (untouched, wednesday)
    assert not user.operator.cinder("volumes")["volumes"]

    with contextlib.ExitStack() as stack:
        fill = once_at(SAVED, lambda: stack.enter_context(little_conversion_space(user)))
        status, row = stepped(user, line, fill)
        assert (status, state_of(user, "db")[:2]) == (1, ("SHUTOFF", True))
        assert "can't be cancelled" in user.run("rollback db --cancel", 1)["db"]["reason"]
        copy = user.run(command_in(row["reason"], "restore-beside"))
        copy = settled(user, next(iter(copy.values()))["new_server"])
    assert user.report(copy["name"]).continues(before)
    assert [record["data"] for record in volumes.records(user, copy)] == [wednesday]
    user.run(line)
    assert volumes.data(user, volume) == tuesday
    assert point.has_booted(user, "db")


def test_a_root_disk_that_nova_keeps_in_ceph_is_not_called_rolled_back(members):
    user = members[0]
    server = user.build("web")
    point = night(user, "web")
    before = fresh_report(user, "web")
    ceph = user.cloud.cephs[HOME]
    ceph.run("rbd", "snap", "create", f"vms/{server}_disk@other-tool")
    line = f"rollback web --point {point.id}"
    row = user.run(line, 1)["web"]
    assert "has kept the old root disk" in row["reason"]
    assert state_of(user, "web")[:2] == ("SHUTOFF", True)

    ceph.run("rbd", "snap", "purge", f"vms/{server}_disk")
    row = user.run(line)["web"]
    assert (row["result"], [disk["evidence"] for disk in row["disks"]]) == ("rolled back", ["new clone in Ceph"])
    assert point.has_booted(user, "web")
    undo(user, row)
    assert fresh_report(user, "web").continues(before)


def test_a_rebuild_in_ceph_without_a_record_of_the_earlier_clones_is_unverified(members, release_0_6_0):
    user = members[0]
    user.build("web")
    point = night(user, "web")
    line = f"rollback web --at {point.at}"
    stepped(user, line, once_at("action rebuild", kill), RELEASE=release_0_6_0)
    row = user.run(line, 5)["web"]
    assert (row["result"], [disk["evidence"] for disk in row["disks"]]) == ("unverified", ["none"])
    assert ("Terraform" in str(row["notes"]), state_of(user, "web")) == (True, RUNNING)


def test_a_server_with_a_boot_volume_and_a_read_only_volume_is_rolled_back(user):
    data = volumes.filled(user, name="data")
    user.cinder(f"volumes/{data}/action", {"os-update_readonly_flag": {"readonly": True}})
    build_on_volume(user, "db", data)
    tuesday = volumes.data(user, data)
    point = night(user, "db")
    volumes.write(user, data)
    user.run(f"rollback db --point {point.id}")
    assert (volumes.data(user, data), volumes.shown(user, data)["metadata"]["readonly"]) == (tuesday, "True")
    assert state_of(user, "db") == RUNNING
    assert point.has_booted(user, "db")


def test_a_raw_backup_that_nova_would_refuse_is_an_obstacle(user):
    server = user.build("web")
    template = user.ask(f"{rollbacks.images_url(user)}/{night(user, 'web').id}")
    table = b"".join(struct.pack("<B3sB3sII", 0, b"\0\2\0", kind, b"", 1, 2047) for kind in (0x0C, 0xEE))
    file = user.cloud.base / f"{server}.raw"
    file.write_bytes((bytes(446) + table.ljust(64, b"\0") + b"\x55\xaa").ljust(1 << 20, b"\0"))
    kept = {name: value for name, value in template.items() if re.fullmatch(r"instance_uuid|\w+_type|server_.*", name)}
    kept["server_described"] = f"{server} {time.strftime('%FT%TZ', time.gmtime())}"
    image = user.ask(
        rollbacks.images_url(user), kept | {"name": "hybrid", "disk_format": "raw", "container_format": "bare"}
    )
    rollbacks.upload(user, image["id"], file.read_bytes())
    untouched = actions(user, server)
    for point in (image["id"], template["id"]):
        assert "hybrid MBR" in user.run(f"rollback web --point {point}", 1)["web"]["reason"]
    assert actions(user, server) == untouched


# Volumes.


def test_a_replaced_volume_is_announced_with_its_new_device_and_the_undo_returns_the_former_ones(user):
    data, logs = (volumes.filled(user, name=name) for name in ("data", "logs"))
    server = user.build("db", block_device_mapping_v2=[disk(data), disk(logs)])
    tuesday = [volumes.data(user, volume) for volume in (data, logs)]
    point = night(user, "db")
    stop(user, server)
    volumes.detach(user, server, data)
    replacement = volumes.filled(user, name="data-new")
    volumes.attach(user, server, replacement)
    detached = volumes.write(user, data)
    wednesday = {"vdb": volumes.data(user, replacement), "vdc": volumes.write(user, logs)}
    start(user, server)
    before = fresh_report(user, "db")

    def contents():
        return {device: volumes.data(user, volume) for device, volume in devices(user, server).items()}

    planned = user.run(f"rollback db --at {point.at} --dry-run")["db"]["disks"]
    expected = [("vda", "rebuild"), ("vdb", "keep"), ("vdc", "overwrite"), ("vdd", "add")]
    assert [(disk["device"], disk["action"]) for disk in planned] == expected
    screen = on_terminal(user, f"rollback db --at {point.at}")
    print(screen)
    assert contents() == wednesday | {"vdd": tuesday[0], "vdc": tuesday[1]}
    assert volumes.data(user, data) == detached
    assert screen.index(point.id) < screen.index("was vdb in the backup, and becomes vdd") < screen.index("stop the")
    assert all(text in screen for text in ("100 % of", "overwrite volume logs", "Cinder's report"))
    assert "request_id" not in screen
    assert "back up its new state" in screen

    user.run(command_in(screen.splitlines()[-1], "rollback"))
    assert contents() == wednesday
    assert fresh_report(user, "db").continues(before)


def test_a_volume_and_its_restored_twin_have_separate_backups(user):
    old = volumes.filled(user, name="data")
    server = user.build("db", block_device_mapping_v2=[disk(old)])
    point = night(user, "db")
    stop(user, server)
    volumes.detach(user, server, old)
    new = user.run(f"rollback db --at {point.at}")["db"]["disks"][1]["volume"]
    assert devices(user, server) == {"vdb": new}
    volumes.attach(user, server, old)
    data = {volume: volumes.write(user, volume) for volume in (new, old)}
    user.run("backup --volumes --min-age 0")
    latest = points(user, "db")[0]["point"]
    for volume, options in ((new, ""), (old, f"--point {latest}")):
        (row,) = user.document(f"restore-volume {volume} {options}")["volumes"]
        assert volumes.data(user, row["new_volume"]) == data[volume]
    assert "give an ID" in user.operator.zonegw_server(f"restore-volume data --dry-run --project {user.project}", 2)


def test_the_undo_of_an_interrupted_undo_attaches_the_volume_that_it_had_detached(user):
    data = volumes.filled(user, name="data")
    server, _ = build_on_volume(user, "db", data)
    point = night(user, "db")
    stop(user, server)
    volumes.detach(user, server, data)
    row = user.run(f"rollback db --point {point.id}")["db"]
    with_added = devices(user, server)
    assert len(with_added) == 2

    for way_out in ("rollback db --cancel", None):
        stepped(user, command_in(row["undo"], "rollback"), once_at("next step: shelve", kill))
        assert len(devices(user, server)) == 1
        user.run(way_out or f"rollback db --point {saved_state(user, 'db')['point']}")
        assert (devices(user, server), state_of(user, "db"), holds(user)) == (with_added, ("SHUTOFF", False, []), set())


# Unfinished rollbacks.


@pytest.mark.parametrize("is_cancelled", [False, True], ids=["undo", "cancel"])
def test_an_added_volume_still_exists_when_the_rollback_is_reverted_while_the_server_is_shelved(user, is_cancelled):
    root = volumes.filled(user, IMAGE)
    logs = volumes.filled(user, name="logs")
    disks = [disk(root, boot_index=0), disk(logs, delete_on_termination=True)]
    server = user.build("db", imageRef="", block_device_mapping_v2=disks)
    data = volumes.data(user, logs)
    point = night(user, "db")
    stop(user, server)
    volumes.detach(user, server, logs)
    user.cinder(f"volumes/{logs}", method="DELETE")

    stepped(user, f"rollback db --point {point.id}", once_at("next step: change reserved", kill))
    shown = user.server("db")
    (added,) = (volume for volume in shown["os-extended-volumes:volumes_attached"] if volume["id"] != root)
    assert (shown["status"], added["delete_on_termination"]) == ("SHELVED_OFFLOADED", True)
    user.cinder(f"volumes/{added['id']}/metadata", {"metadata": {}}, "PUT")  # the rollback needs none of its marks

    way_back = "--cancel" if is_cancelled else f"--point {saved_state(user, 'db')['point']}"
    assert added["id"] in str(user.run(f"rollback db {way_back}")["db"]["notes"])
    assert (volumes.shown(user, added["id"])["status"], volumes.data(user, added["id"])) == ("available", data)
    assert (devices(user, server), state_of(user, "db"), holds(user)) == ({"vda": root}, ("SHUTOFF", False, []), set())


def test_forged_tags_neither_stop_the_nights_nor_keep_a_rollback_from_saving_the_server(user):
    server = user.build("web")
    point = night(user, "web")
    boot = user.ask(f"{user.nova.url}/servers/{server}/os-instance-actions")["instanceActions"][-1]["request_id"]
    marks = {"status": "ACTIVE", "target": point.id, "undo": point.id, "saved": point.id, "boot": boot[len("req-") :]}
    tags = [f"zonegw-rollback-{name}:{value}" for name, value in marks.items()]
    user.ask(f"{user.nova.url}/servers/{server}/tags", {"tags": tags}, "PUT")
    assert night(user, "web").id != point.id
    assert "no unfinished rollback" in user.run("rollback web --cancel", 1)["web"]["reason"]

    before = fresh_report(user, "web")
    row = user.run(f"rollback web --point {point.id} --no-backup")["web"]
    assert point.has_booted(user, "web")
    assert (row["new_point"], points(user, "web")[0]["type"]) == (None, "before-rollback")
    assert "zonegw server backup" in row["next_step"]
    undo(user, row)
    assert fresh_report(user, "web").continues(before)


def test_a_killed_rollback_that_has_changed_no_disk_is_cancelled_by_one_command(user):
    volume = volumes.filled(user, name="data")
    server = user.build("app", block_device_mapping_v2=[disk(volume, tag="data")])
    point = night(user, "app")
    volumes.write(user, volume)
    records = user.records()
    assert "no unfinished rollback" in user.run("rollback app --cancel", 1)["app"]["reason"]
    for step in ("reading backup", "POST /snapshots", f"DELETE /servers/{server}/os-volume_attachments"):
        before = user.report("app")
        stepped(user, f"rollback app --point {point.id}", once_at(step, kill))
        assert holds(user)
        assert user.run("rollback app --cancel")["app"]["result"] == "cancelled"
        assert (user.records(), state_of(user, "app"), holds(user)) == (records, RUNNING, set())
        assert server not in str(user.operator.cinder("snapshots"))
        assert fresh_report(user, "app").wrote > before.wrote


def test_an_overwritten_volume_is_not_taken_for_unchanged_whatever_its_tenant_edits(user):
    volume = volumes.filled(user, name="data")
    server = user.build("app", block_device_mapping_v2=[disk(volume)])
    point = night(user, "app")
    present = volumes.write(user, volume)
    stepped(user, f"rollback app --point {point.id}", once_at(f"POST /servers/{server}/os-volume_attachments", kill))
    user.cinder(f"volumes/{volume}/metadata", {"metadata": {}}, "PUT")
    user.cinder(f"volumes/{volume}/action", {"os-unset_image_metadata": {"key": "image_id"}})
    user.ask(f"{user.nova.url}/servers/{server}/tags", method="DELETE")
    assert user.run("backup --volumes --min-age 0", 5)["app"]["result"] == "skipped"
    reason = user.run("rollback app --cancel", 1)["app"]["reason"]
    assert "can't be cancelled" in reason
    user.run(command_in(reason, "rollback"))
    assert (volumes.data(user, volume), state_of(user, "app")) == (present, RUNNING)


def test_a_second_rollback_to_a_point_can_be_cancelled_and_advises_a_command_that_works(user, tmp_path):
    volume = volumes.filled(user, name="data")
    server = user.build("app", block_device_mapping_v2=[disk(volume)])
    line = f"rollback app --point {night(user, 'app').id}"
    user.run(line)
    present = volumes.write(user, volume)
    stepped(user, line, once_at(SAVED, kill))
    assert user.run("rollback app --cancel")["app"]["result"] == "cancelled"
    assert (volumes.data(user, volume), state_of(user, "app")) == (present, RUNNING)

    # Cinder refuses the overwrite of the detached volume, and then Nova refuses the cancellation's attachment.
    refusals = tmp_path / "refusals.json"
    attach = f"POST /v2.1/servers/{server}/os-volume_attachments"

    def refuse(kind):
        refusals.write_text(json.dumps({"own": {server: server, volume: volume}, "refused": kind}))

    refuse(f"POST /v3/ID/volumes/{volume}/action os-reimage")
    observe = once_at(f"POST /volumes/{volume}/action os-reimage", lambda: refuse(attach))
    status, row = stepped(user, line, observe, REFUSALS=refusals)
    assert (status, devices(user, server)) == (1, {})
    assert all(text in row["reason"] for text in ("No disk was changed", "--cancel"))
    user.run(command_in(row["reason"], "rollback"))
    assert devices(user, server) == {"vdb": volume}
    assert (volumes.data(user, volume), state_of(user, "app"), holds(user)) == (present, RUNNING, set())


def test_after_a_stop_that_ends_in_error_the_server_really_runs_again(user):
    server = user.build("app")
    point = night(user, "app")

    def fail():
        settled(user, server, "SHUTOFF")
        act(user.operator, server, {"os-resetState": {"state": "error"}})

    status, row = stepped(user, f"rollback app --point {point.id}", once_at("os-stop", fail))
    assert (status, state_of(user, "app")) == (1, RUNNING)
    assert all(text in row["reason"] for text in ("could not stop it, and it is ERROR", "it is ACTIVE again"))


@pytest.mark.parametrize("has_local_root", [True, False])
def test_a_rollback_that_0_6_0_has_left_unfinished_can_be_undone_and_finished(user, release_0_6_0, has_local_root):
    if has_local_root:
        volume = volumes.filled(user)
        user.build("app", block_device_mapping_v2=[disk(volume)])
    else:
        _, volume = build_on_volume(user, "app")
    tuesday = volumes.data(user, volume)
    point = night(user, "app")
    wednesday = volumes.write(user, volume)
    before = fresh_report(user, "app")
    line = f"rollback app --at {point.at}"

    def leave_unfinished():
        stepped(user, line, once_at(f"POST /volumes/{volume}/action os-reimage", kill), RELEASE=release_0_6_0)
        until("the overwrite", lambda: volumes.shown(user, volume)["status"] != "downloading")
        assert f"zonegw-rollback-target:{point.id}" in user.server("app")["tags"]
        # Without both marks, 0.6.0 took the volume for intact.
        user.cinder(f"volumes/{volume}/metadata/zonegw_rolled_back", method="DELETE")
        user.cinder(f"volumes/{volume}/action", {"os-unset_image_metadata": {"key": "image_id"}})
        reason = user.run("rollback app --cancel", 1)["app"]["reason"]
        assert "can't be cancelled" in reason
        return command_in(reason, "rollback")

    row = user.run(leave_unfinished())["app"]
    assert [disk["action"] for disk in row["disks"]] == ["keep", "overwrite"][not has_local_root :]
    assert (row["undo"], "Terraform" in str(row["notes"])) == (None, False)
    assert (volumes.data(user, volume), state_of(user, "app")) == (wednesday, RUNNING)
    assert fresh_report(user, "app").continues(before)
    leave_unfinished()
    row = user.run(line)["app"]
    assert (volumes.data(user, volume), state_of(user, "app"), holds(user)) == (tuesday, RUNNING, set())
    assert point.has_booted(user, "app")
    assert row["result"] == "rolled back"
