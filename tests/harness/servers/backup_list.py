"""The backups of servers that a running gateway lists."""

import msgspec

from zonegw.servers.model.backups import Backup


async def listed(zone, made_in):
    found, query = [], ""
    while query is not None:
        page = await zone.get(f"/zonegw/v1/backups?zone={made_in}{query}", user="root")
        found += msgspec.convert(page["backups"], list[Backup])
        query = page["next"] and f"&after={page['next']}"
    return sorted(found, key=lambda one: one.created_us)
