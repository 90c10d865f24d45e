"""Backups and restores of servers with volumes. Each test has its own project; the last one destroys the zone."""

import pytest

from ops.cloud import linux_guest, machine
from ops.cloud.cloud import HOME, OTHER, Plan
from ops.cloud.opening import IMAGE
from ops.cloud.user import until
from ops.dev import setup
from ops.dev.keystone import PASSWORD
from tests.harness.guide import blocks_of
from tests.harness.nova.marks import MARKS
from tests.harness.nova.operators import act, delete_all_servers
from tests.nova import volumes
from tests.nova.projects import assert_equal, differences, tenants
from tests.nova.volumes import disk

pytestmark = [*MARKS, pytest.mark.release]
RESTORE = f"restore --from {HOME} --force"


@pytest.fixture(scope="module")
def plan():
    return Plan(volumes=True)


class Guide:
    def __init__(self, user):
        self._env = user.variables() | {
            "PATH": f"{setup.CLIENTS.python.parent}:{machine.variables()['PATH']}", "OS_PASSWORD": PASSWORD,
            "OS_AUTH_URL": user.cloud.identity.urls[user.zone], "OS_USERNAME": user.name,
            "OS_PROJECT_ID": user.project, "OS_USER_DOMAIN_ID": "default",
        }  # fmt: skip

    def run(self, page, heading, image=""):
        (block,) = (block for block in blocks_of(page) if heading in block.headings)
        return machine.run("sh", "-ec", block.text.replace("IMAGE", image), env=self._env)


def add_type(user, name, **specs):
    return user.operator.cinder("types", {"volume_type": {"name": name, "extra_specs": specs}})["volume_type"]["id"]


def files_of(user, server):
    request = {"os-getConsoleOutput": {}}
    return until("Linux", lambda: linux_guest.files_in(act(user, server, request)["output"]))


@pytest.mark.needs("linux guest")
def test_linux_is_quiesced_despite_a_full_quota_and_verifies_its_files_after_the_restore(cloud, tmp_path):
    home, other = tenants(cloud)
    boot, ext4 = linux_guest.build(tmp_path / "guest")
    agent = "--property hw_qemu_guest_agent=yes --property os_require_quiesce=yes"
    home.operator.openstack(f"image create --public --file {boot} {agent} linux")
    home.operator.openstack(f"image create --public --file {ext4} ext4")
    for user in (home, other):
        flavor = {"name": "diskless", "vcpus": 1, "ram": linux_guest.RAM_MIB, "disk": 0}
        user.operator.ask(f"{user.nova.url}/flavors", {"flavor": flavor})
    disks = [
        disk(home.add_volume("linux"), boot_index=0, delete_on_termination=True),
        disk(home.add_volume("ext4", name="tables", description='the "shop" ü', metadata={"a": "b"}), tag="tables"),
        disk(home.add_volume("ext4", name="logs")),
    ]
    written = files_of(home, home.build("db", flavor="diskless", imageRef="", block_device_mapping_v2=disks))
    assert [word.partition(":")[0] for word in written] == ["vda2=written", "vdb=written", "vdc=written"]
    volumes.set_quota(home, volumes=3, gigabytes=3, snapshots=0)
    before = volumes.everything(home.operator)
    home.back_up_to(other)
    volumes.wait_safe(home)
    assert volumes.everything(home.operator) == before

    row = other.run(RESTORE)["db"]
    assert (row["result"], row["quiesced"], row["notes"]) == ("restored", True, [])
    assert files_of(other, row["new_server"]) == [word.replace("written", "verified") for word in written]
    assert_equal(home.records(), other.records())
    for user in (home, other):
        delete_all_servers(user.operator)


def test_shared_excluded_and_encrypted_volumes_with_types_and_quotas(cloud, tmp_path):
    home, other = tenants(cloud)
    shared = volumes.filled(home, name="shared", volume_type=add_type(home, "many", multiattach="<is> True"))
    scratch, secret = home.add_volume(name="scratch", metadata={"zonegw-no-backup": "Yes"}), home.add_volume()
    home.build("left", block_device_mapping_v2=[disk(shared), disk(scratch)])
    home.build("right", block_device_mapping_v2=[disk(shared)])
    vault = home.build("vault", block_device_mapping_v2=[disk(secret)])
    # The cloud has no key manager. Cinder calls a volume encrypted if it has the ID of a key.
    cloud.edit_nova(HOME, f"UPDATE {HOME}_cinder.volumes SET encryption_key_id = id WHERE id = '{secret}'")
    home.run("backup --no-volumes right")
    assert {row["result"] for row in home.run("backup --dry-run", 5).values()} == {"would back up"}
    home.back_up_to(other, "--accept-missing encrypted")
    rows = home.run("backup", 5)
    assert [(row["result"], row["lacks"]) for _, row in sorted(rows.items())] == [
        ("up to date", []), ("up to date", []), ("up to date", ["volumes"]),
    ]  # fmt: skip
    assert "is excluded" in str(rows["left"]["notes"])
    assert f"{secret} is unprotected" in str(rows["vault"]["notes"])
    (image,) = (image for image in volumes.backups(home) if image["server_disk_id"])
    states = {row["server"]: "safe" for row in rows.values()} | {vault: "volumes"}
    until("the report", lambda: {key: cloud.reported(key).get("state") for key in states} == states)

    assert other.run(f"{RESTORE} left", 1)["left"]["reason"] == "missing: volume type 'many'"
    add_type(other, "several", multiattach="<is> True")
    (tmp_path / "map.toml").write_text('[volume_types]\nmany = "several"\n')
    restore = f"{RESTORE} --map {tmp_path / 'map.toml'}"
    volumes.set_quota(other, gigabytes=0)
    assert other.run(f"{restore} left --dry-run", 1)["left"]["reason"] == "missing: quota of gigabytes in Cinder"
    volumes.set_quota(other, gigabytes=1)
    assert "it was excluded" in str(other.run(f"{restore} left right --dry-run")["left"]["notes"])
    other.run(f"{restore} {'left' if image['server_name'] == 'right' else 'right'}")
    assert f"{secret} is lost" in str(other.run(restore, 5)["vault"]["notes"])
    assert [len(volume["attachments"]) for volume in volumes.listed(other)] == [2]
    changes = differences(home.records()["right"], other.records()["right"])
    assert changes == {"/volumes/0/volume_type": ("many", "several")}

    home.run("backup --no-volumes --min-age 0 --keep 1")
    assert home.finds(image["id"]), "a run with --no-volumes replaces no backup of a volume"


def test_the_guide_s_commands_and_the_next_backup_of_a_restored_server(cloud):
    home, other = tenants(cloud)
    root = volumes.filled(home, IMAGE)
    # With an administrator's token, these would publish the image, or give it to another project.
    forged = {"owner": home.admin.project, "visibility": "public", "server_disk": "7/9"}
    home.cinder(f"volumes/{root}/action", {"os-set_image_metadata": {"metadata": forged}})
    disks = [disk(root, boot_index=0, disk_bus="sata"), disk(home.add_volume(name="scratch"))]
    home.build("db", imageRef="", block_device_mapping_v2=disks, key_name=home.key_pair("laptop"))

    Guide(home).run("volumes.md", "Exclude a volume")
    backup = home.back_up_to(other)["db"]
    assert [(image["server_disk"], image["visibility"]) for image in volumes.backups(home)] == [("1/1", "private")]
    assert backup in Guide(home).run("volumes.md", "Restore one volume", image=backup)
    (copy,) = (row["id"] for row in volumes.listed(home) if row["name"] == "recovered")
    until("the volume", lambda: volumes.shown(home, copy)["status"] == "available")
    assert volumes.data(home, copy) == volumes.data(home, root)
    # Cinder would show the record to the volume's next owner.
    assert volumes.shown(home, copy)["volume_image_metadata"].keys() & {"server_0", "server_disk"} == {"server_disk"}

    before = volumes.everything(other.operator)
    assert other.run(f"restore --from {HOME} --drill --expect 'booted at record [1-9]'")["db"]["result"] == "passed"
    assert volumes.everything(other.operator) == before
    other.run(RESTORE)
    at = volumes.backups(home)[0]["server_point"].split()[1]
    assert other.run(f"{RESTORE} --at {at}")["db"]["result"] == "there already"
    again = other.run("backup")["db"]["backup"]
    assert {image["id"]: image["server_disk_id"] for image in volumes.backups(other)} == {backup: root, again: root}


def test_a_zone_lost_with_half_a_night_copied_is_restored_from_the_night_before(cloud):
    home, other = tenants(cloud)
    volume = volumes.filled(home)
    server = home.build("db", block_device_mapping_v2=[disk(volume)])
    console, records = home.report("db"), home.records()
    monday = home.back_up_to(other, "--keep 1")["db"]
    volumes.wait_safe(home)
    deleted, later = [image["id"] for image in volumes.backups(home)], home.report("db")

    # From now on only root disks are copied.
    cloud.raftreg(f"rule set backups --property server_disk=1/2 --from {HOME} --to {OTHER}")
    volumes.write(home, volume)
    tuesday = home.run("backup --keep 1 --min-age 0")["db"]["backup"]
    until("the deletes", lambda: not {*deleted} & {image["id"] for image in volumes.backups(other)})
    until(
        "the root disk", lambda: [OTHER in image.get("stores", "") for image in volumes.backups(other)] == [True, False]
    )
    assert volumes.backups(other)[0]["id"] == tuesday
    assert cloud.reported(server)["state"] != "safe"
    cloud.destroy(HOME)

    assert other.run(f"restore --from {HOME}")["db"]["backup"] == monday
    assert_equal(records, other.records())
    assert other.report("db").continues(console)
    assert not other.report("db").continues(later)
