"""What `zonegw server backup` saves without an option, with real Nova and Cinder. The last test destroys the zone."""

import os
import pty
import subprocess

import pytest

from chaos.checkout import ROOT
from ops.cloud import machine
from ops.cloud.cloud import HOME, Plan
from ops.cloud.user import until
from tests.harness.nova.marks import MARKS
from tests.harness.nova.operators import act, delete, stop
from tests.nova import volumes
from tests.nova.projects import assert_equal, tenants
from tests.nova.volumes import disk

pytestmark = [*MARKS, pytest.mark.release]


@pytest.fixture(scope="module")
def plan():
    return Plan(volumes=True)


def volume_results(user, line):
    return {row["volume"]: row["result"] for row in user.document(line)["volumes"]}


def image_ids(user):
    return {image["id"] for image in volumes.backups(user)}


def answered(user, line, answer):
    """Run the operator's command at a terminal, type the answer, and return the ended process."""
    command = user.operator.server_command(f"{line} --project {user.project}")
    keyboard, terminal = pty.openpty()
    try:
        os.write(keyboard, f"{answer}\n".encode())
        env = machine.variables() | user.variables()
        return subprocess.run(command, env=env, cwd=ROOT, stdin=terminal, capture_output=True, text=True, check=False)
    finally:
        os.close(keyboard)
        os.close(terminal)


def test_a_detached_volume_is_saved_and_restored_with_its_last_data(users):
    home, other = users
    home.add_volume(name="never attached")
    detached = volumes.filled(home, name="archive")
    server = home.build("node", block_device_mapping_v2=[disk(detached)])
    stop(home, server)
    home.run("backup --no-volumes")
    volumes.detach(home, server, detached)
    assert volume_results(home, "backup node") == {detached: "backed up"}
    data = volumes.write(home, detached)
    # After this rotation, no backup of the server lists the volume.
    assert volume_results(home, "backup --min-age 0 --keep 1") == {detached: "backed up"}
    assert volume_results(home, "backup") == {detached: "up to date"}
    assert len(image_ids(home)) == 2

    def copied():
        return {image["id"] for image in volumes.backups(other) if other.zone in image.get("stores", "")}

    until("the copies", lambda: copied() == image_ids(home))
    until("the volume's line", lambda: home.cloud.reported(detached).get("state") == "safe")
    assert volume_results(other, f"restore --from {HOME} --force") == {detached: "restored"}
    (restored,) = volumes.listed(other)
    assert volumes.data(other, restored["id"]) == data

    volumes.attach(home, server, detached)
    home.run("backup --min-age 0 --keep 1")
    until("the end of its line", lambda: home.cloud.reported(detached).get("state") in (None, "excluded"))


def test_what_no_backup_can_hold_needs_an_option_and_deletes_by_hand_a_confirmation(users):
    _, user = users
    server = user.build("web")
    # Only Nova's record has the disk: this nova-compute has no `mkfs` to create it.
    flavor = """REPLACE(flavor, '"ephemeral_gb": 0', '"ephemeral_gb": 1')"""
    user.cloud.edit_nova(user.zone, f"UPDATE instance_extra SET flavor = {flavor} WHERE instance_uuid = '{server}'")
    assert "the ephemeral disk of web" in str(user.document("backup", 5)["remarks"])
    line = "backup web --accept-missing ephemeral"
    assert user.run(line)["web"]["result"] == "backed up"

    both = image_ids(user)
    refused = answered(user, f"{line} --keep 1", "no")
    assert (refused.returncode, "This deletes 2 backups" in refused.stderr, image_ids(user)) == (1, True, both)
    assert answered(user, f"{line} --keep 1", "yes").returncode == 0
    (last,) = image_ids(user)

    act(user.operator, server, {"os-resetState": {"state": "error"}})
    assert user.run("backup web", 5)["web"]["result"] == "skipped"
    user.run("backup web --accept-missing skipped")

    delete(user, server)
    expiry = f"backup --project {user.project} --expire-only --expire-deleted"
    user.operator.zonegw_server(f"{expiry} 30d")
    assert "This deletes 1 backup" in user.operator.zonegw_server(f"{expiry} 0", 1)
    assert image_ids(user) == {last}
    user.operator.zonegw_server(f"{expiry} 0 --yes")
    assert not image_ids(user)


def test_a_server_that_was_backed_up_by_name_is_restored_with_both_disks(cloud):
    home, other = tenants(cloud)
    volume = volumes.filled(home)
    home.build("shop", block_device_mapping_v2=[disk(volume)])
    home.run("backup")
    volumes.write(home, volume)
    console, records = home.report("shop"), home.records()
    row = home.operator.outcomes("backup shop")["shop"]
    assert (row["result"], len(image_ids(home))) == ("backed up", 4)

    def is_safe():
        report = cloud.reported(row["server"])
        return report.get("state") == "safe" and report["copy"]["uuid"] == row["backup"]

    until("the copy", is_safe)
    until("its disks", lambda: sum(other.zone in image.get("stores", "") for image in volumes.backups(other)) == 4)
    cloud.destroy(HOME)

    assert other.operator.outcomes(f"restore --from {HOME} shop")["shop"]["backup"] == row["backup"]
    assert_equal(records, other.records())
    assert other.report("shop").continues(console)
