"""The images of a rig: the daily backups of servers as Nova makes them, and the same few base images at every size.

So a request that names one project, server or base image has the same result in a small and in a large catalogue.
"""

from __future__ import annotations

from typing import Any

from ops.bench.live_image import DAYS, SERVERS_PER_PROJECT, backup

# These zones have no gateway and no endpoint.
ZONES = ("zone0", "zone1", "zone2", "zone3")
BASE_IMAGES = 50
LARGE_IMAGES = 100
SIZE_MIN = 2000
# Together nearly all that an image may have.
_LARGE_PROPERTIES = {f"note_{number}": "x" * 1000 for number in range(58)}
FIRST_BACKUP = BASE_IMAGES + LARGE_IMAGES
Fields = dict[str, Any]


def backup_image(number: int) -> Fields:
    """Return the fields that create an active backup. Each server has `DAYS` consecutive numbers."""
    server, day = divmod(number, DAYS)
    create, upload = backup(server, day, ZONES[server % len(ZONES)], 0)
    fields = {name: create[name] for name in ("uuid", "properties", "home_zone")}
    return fields | {"attributes": create["attributes"] | upload["set"], "locations": upload["add_locations"]}


def image(position: int) -> Fields:
    """Return the fields of a catalogue's image: first public base images, then large community images, then backups."""
    if position >= FIRST_BACKUP:
        return backup_image(position - FIRST_BACKUP)
    fields = backup_image(-1 - position)
    if position < BASE_IMAGES:
        fields["attributes"] |= {"name": f"Debian {position}", "owner": "admin", "visibility": "public"}
        return fields | {"properties": {"os_distro": "debian", "hw_disk_bus": "virtio"}, "tags": ["stable"]}
    fields["attributes"] |= {"name": f"appliance {position}", "owner": "vendor", "visibility": "community"}
    return fields | {"properties": _LARGE_PROPERTIES}


def project(number: int) -> str:
    """Return the ID of a project. The lowest numbers have backups in every catalogue."""
    return str(backup_image(number * SERVERS_PER_PROJECT * DAYS)["attributes"]["owner"])


# One of the oldest backups, which a list of the newest images finds last.
BACKUP = backup_image(0)
PROJECT = project(0)
SERVER = BACKUP["properties"]["instance_uuid"]
SERVER_NAME = "web-frontend"
BASE_IMAGE = image(0)


def findings(count: int) -> list[Fields]:
    """Return what a backup run reports of the first servers of the first zone."""
    backups = (backup_image(number * len(ZONES) * DAYS) for number in range(count))
    found = {"result": "backed_up", "reason": "", "lacks": [], "time": 1}
    return [
        {
            "server": fields["properties"]["instance_uuid"],
            "project": fields["attributes"]["owner"],
            "name": f"{SERVER_NAME}-{number}" if number else SERVER_NAME,
            **found,
        }
        for number, fields in enumerate(backups)
    ]
