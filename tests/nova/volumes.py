"""Volumes with data, and their records in Nova, Cinder and Ceph, read without code of the product."""

import hashlib
import os
import re

from ops.cloud import machine
from ops.cloud.user import until
from tests.harness.nova.operators import ALL

OF_A_VOLUME = ("size", "name", "description", "volume_type", "bootable", "multiattach", "status")
OF_ITS_IMAGE = ("image_id", "image_name", "checksum", "size", "disk_format", "container_format", "min_disk", "min_ram")
OF_A_DEVICE = (
    "device_name, IFNULL(disk_bus, 'virtio'), GREATEST(IFNULL(boot_index, -1), -1), tag, delete_on_termination"
)
# The guest's own sectors come before the first place. A truncated or shifted image lacks the last.
PLACES = (100 << 20, (1 << 30) - 512)


def disk(volume, **fields):
    return {"uuid": volume, "source_type": "volume", "destination_type": "volume"} | fields


def shown(user, volume):
    return user.cinder(f"volumes/{volume}")["volume"]


def listed(user):
    return user.cinder("volumes/detail")["volumes"]


def _in_ceph(user, volume, order, *options, places=PLACES):
    orders = (word for place in places for word in ("-c", f"{order} {place} 512"))
    name = f"rbd:volumes/volume-{volume}:conf={user.cloud.cephs[user.zone].conf}"
    return machine.run("qemu-io", "-f", "raw", *options, *orders, name)


def write(user, volume, places=PLACES):
    """Write new data in place of a guest, and return them as `data` does."""
    (file := user.cloud.base / f"data-{volume}").write_bytes(os.urandom(512))
    _in_ceph(user, volume, f"write -s {file}", places=places)
    return data(user, volume)


def begin_with(user, volume, sector):
    (file := user.cloud.base / f"data-{volume}").write_bytes(sector)
    _in_ceph(user, volume, f"write -s {file}", places=[0])


def data(user, volume):
    lines = re.findall(r"(?m)^\w{8}:  (.{47})", _in_ceph(user, volume, "read -v", "-r"))
    assert len(lines) == 64
    return hash(tuple(lines))


def filled(user, image=None, **fields):
    write(user, volume := user.add_volume(image, **fields))
    return volume


def attach(user, server, volume, **fields):
    user.ask(
        f"{user.nova.url}/servers/{server}/os-volume_attachments", {"volumeAttachment": {"volumeId": volume} | fields}
    )
    until("the attachment", lambda: server in str(shown(user, volume)["attachments"]))


def detach(user, server, volume):
    """The guest can't release a device, so its server must be stopped."""
    user.ask(f"{user.nova.url}/servers/{server}/os-volume_attachments/{volume}", method="DELETE")
    until("the detach", lambda: volume not in str(user.ask(f"{user.nova.url}/servers/{server}/os-volume_attachments")))


def delete_all(user):
    for volume in listed(user):
        if volume["status"] == "available":
            user.cinder(f"volumes/{volume['id']}?cascade=true", method="DELETE")


def digest(user, volume, size_gib=1):
    """A hash of all bytes in the first GiB, except for the sector in which a guest counts its records."""
    file = user.cloud.base / f"export-{volume}"
    name = f"rbd:volumes/volume-{volume}:conf={user.cloud.cephs[user.zone].conf}"
    machine.run("qemu-img", "convert", "-f", "raw", "-O", "raw", name, file)
    with file.open("r+b") as stream:
        stream.truncate(size_gib << 30)
        os.pwrite(stream.fileno(), bytes(512), 512)
        result = hashlib.file_digest(stream, "sha256").hexdigest()
    file.unlink()
    return result


def records(user, server):
    """The server's volumes in the order of their devices."""
    if not server["os-extended-volumes:volumes_attached"]:
        return []
    where = f"instance_uuid = '{server['id']}' AND NOT deleted AND volume_id IS NOT NULL ORDER BY device_name"
    rows = user.cloud.edit_nova(user.zone, f"SELECT volume_id, {OF_A_DEVICE} FROM block_device_mapping WHERE {where}")

    def record(key, *device):
        volume, origin = shown(user, key), ("zonegw_disk_id", "zonegw_restored_from")
        return {field: volume[field] for field in OF_A_VOLUME} | {
            "device": device,
            "data": data(user, key),
            "metadata": {name: value for name, value in volume["metadata"].items() if name not in origin},
            "image": {
                name: value
                for name, value in volume.get("volume_image_metadata", {}).items()
                if name not in OF_ITS_IMAGE
            },
        }

    return [record(*row.split("\t")) for row in rows.splitlines()]


def everything(operator):
    """The IDs of all volumes and snapshots in the zone, and of its images that are no backups."""
    images = operator.ask(f"{operator.cloud.cluster.zones[operator.zone].url}/v2/images?limit=1000")["images"]
    rows = [row for kind in ("volumes", "snapshots") for row in operator.cinder(kind + ALL)[kind]]
    return {row["id"] for row in rows + images if row.get("image_type") != "backup"}


def backups(user):
    """The project's backups in any status, by server and disk."""
    own = (image for image in user.operator.all_backups() if image["owner"] == user.project)
    return sorted(own, key=lambda image: (image["server_name"], image["server_disk"], image["created_at"]))


def set_quota(user, **limits):
    user.operator.cinder(f"os-quota-sets/{user.project}", {"quota_set": limits}, "PUT")


def wait_safe(user):
    servers = [server["id"] for server in user.servers()]
    until("safe servers", lambda: {user.cloud.reported(server).get("state") for server in servers} == {"safe"})


def start_cinder(user):
    cinder = user.cloud.cinders[user.zone]
    cinder.start()
    cinder.wait_listening(cinder.address, machine.WAIT_MAX_S)
    until("Cinder", lambda: user.operator.cinder("scheduler-stats/get_pools")["pools"])
