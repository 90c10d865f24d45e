"""Backups of servers with several disks."""

from raftreg.model.server_description import described


def disk_properties(server, disk, count, taken_s, now_s):
    """Return the image properties of a backup of disk number `disk` of `count`. Disks are numbered from 1."""
    return {
        "image_type": "backup", "instance_uuid": server, "server_disk": f"{disk}/{count}",
        "server_point": described(server, taken_s), "server_described": described(server, now_s),
        "server_disk_id": f"{disk}-{server}",
    }  # fmt: skip
