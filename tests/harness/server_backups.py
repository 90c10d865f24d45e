"""Backups of servers in a real registry that has no gateways. The backups have locations, but no data."""

from __future__ import annotations

import time
from typing import Any

from raftreg.client.client import Client, new_key
from raftreg.model import server_description
from raftreg.protocol.zone_report import ZoneReport
from raftreg.state.encoding.tables import FEATURE_LEVEL
from raftreg.state.schema import Rule
from tests.harness.state_life import create, location

BACKUPS: Rule = {"properties": {"image_type": "backup"}, "from_zones": ["ams"], "to_zones": ["fra"]}
ODD_NAMES = ('it\'s "db"; $(id) \\', "two\nlines \x1b[2J[red]x[/]", "サーバー שרת сервер :fire:")


async def live_zones(client: Client, *zones: str) -> None:
    """Register the zones, and begin their leases. They announce their next heartbeat for much later."""
    report = ZoneReport(state="online", every_s=3600)
    for zone in zones:
        await client.register_zone(zone, all_projects=True)
        await client.heartbeat(zone, f"{zone}-1", level=FEATURE_LEVEL, report=report)


async def back_up(
    client: Client, server: str, *zones: str, age_h: float = 1, server_name: str = "", **more: Any
) -> str:
    """Add a backup that was made in the first of the zones and has a copy in each. Return its UUID.

    `more` overrides arguments of `create`.
    """
    key = new_key()
    made_s = time.time() - age_h * 3600
    named = {"server_name": server_name, "server_described": server_description.described(server, made_s)}
    fields = {
        "name": f"{server} nightly", "owner": "demo", "status": "active", "size": 1, "disk_format": "raw",
        "container_format": "bare", "home_zone": zones[0], "key": key,
        "properties": {"image_type": "backup", "instance_uuid": server} | (named if server_name else {}),
    } | more  # fmt: skip
    locations = [location(f"{key}-{zone}", zone) | {"store": "default", "size": fields["size"]} for zone in zones]
    command = create(key, locations=locations, **fields) | {"created_at": int(made_s * 1e6)}
    (result,) = await client.batch([command])
    assert "ok" in result, result
    return str(command["uuid"])


def finding(server, result="failed", **more):
    """Return what a backup run that begins now reports about a server."""
    about = {"server": server, "project": "demo", "name": "", "lacks": []}
    return about | {"result": result, "reason": "", "time": time.time_ns() // 1000} | more


def hours_ago(hours):
    """Return the time `hours` ago, in microseconds since the Unix epoch."""
    return int((time.time() - hours * 3600) * 1e6)


async def deleted_server(client, server, age_h=240):
    """Add a server of ams whose backup has a copy, and the note that the server was deleted."""
    note = server_description.described(server, time.time())
    properties = {"image_type": "backup", "instance_uuid": server, "server_deleted": note}
    await back_up(client, server, "ams", "fra", age_h=age_h, properties=properties)
