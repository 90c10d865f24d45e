"""Servers as Nova shows them, and their backups as the gateway lists them."""

from types import SimpleNamespace

import msgspec

from zonegw.servers.adapters.gateway import Image
from zonegw.servers.adapters.nova_records import Server
from zonegw.servers.backup.free_text import TextFilter
from zonegw.servers.backup.new_point import NewPoint
from zonegw.servers.backup.rotation import OwnBackups
from zonegw.servers.backup.server_settings import describe
from zonegw.servers.model.backups import Backup
from zonegw.servers.model.description import properties_of
from zonegw.servers.model.details import Details
from zonegw.servers.model.volumes import Volume

ID = "4fa44310-91b3-4000-8000-000000000001"
DAY_S = 86_400
MONDAY_S = 20_000 * DAY_S


def address(text, mac="fa:16:3e:00:00:01", kind="fixed"):
    return {"addr": text, "OS-EXT-IPS:type": kind, "OS-EXT-IPS-MAC:mac_addr": mac}


def server(**fields):
    """Return the example server as Nova's API shows it. `fields` override its fields."""
    return {
        "id": ID, "name": "web-frontend-01", "status": "ACTIVE", "tenant_id": "demo", "key_name": "deploy",
        "flavor": {"original_name": "m1.small", "vcpus": 1, "ram": 2048, "disk": 20, "ephemeral": 0},
        "addresses": {"private": [address("192.168.1.77"), address("203.0.113.9", kind="floating")]},
        "security_groups": [{"name": "default"}, {"name": "www"}], "tags": ["nightly"],
        "metadata": {"role": "frontend", "environment": "production"},
        "os-extended-volumes:volumes_attached": [{"id": "0b1c2d3e-0000-4000-8000-00000000000a"}],
    } | fields  # fmt: skip


def typed(shown):
    """Convert Nova's document of a server to a `Server`."""
    return msgspec.convert(shown, Server)


def nova_server(**fields):
    """Return the example server as a `Server`. `fields` override its fields."""
    return typed(server(**fields))


def properties(shown, at_s=MONDAY_S):
    """Return the image properties that describe the server `shown` in a backup made at `at_s`."""
    return properties_of(
        shown["id"], shown["name"], TextFilter().description(describe(typed(shown), "demo", {"private"})), at_s
    )


def backup(day=0, shown=None, **fields):
    """Return a backup of the example server, made `day` days after MONDAY_S. `fields` override its fields."""
    at_s = MONDAY_S + day * DAY_S
    return Backup(**{
        "id": f"day {day}", "server": ID, "project": "demo", "owner": "demo", "status": "active",
        "created_us": at_s * 1_000_000, "size": 1000, "virtual_size": 0, "min_disk": 20, "min_ram": 0, "kept": None,
        "copies": ["ams", "fra"], "properties": {"instance_uuid": ID} | properties(shown or server(), at_s),
    } | fields)  # fmt: skip


ROOT, DATA = Volume("root", 1, boot_index=0), Volume("data", 1)


def night(day, volumes=(ROOT, DATA), **details):
    """Return the backups of one day's recovery point, the root disk first. Each upload takes two hours."""
    shown = nova_server(image="", **{"os-extended-volumes:volumes_attached": []})
    clock = SimpleNamespace(now_s=lambda: now_s)
    now_s = MONDAY_S + day * DAY_S
    backups = []
    point = NewPoint(clock, shown, "daily", describe(shown, "demo", set()), Details(volumes=list(volumes), **details))
    for volume in point.saved:
        properties = point.properties(volume) | {"instance_uuid": ID}
        place = {"point": properties["server_point"].split()[1], "disk": properties["server_disk"]}
        backups.append(backup(id=f"{volume.id} {day}", created_us=now_s * 10**6, properties=properties, **place))
        now_s += 7200
    return backups


def own_backups(documents):
    return OwnBackups(map(Image.from_document, documents))
