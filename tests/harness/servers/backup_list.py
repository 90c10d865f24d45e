"""The backups of servers that a running gateway lists."""

import msgspec

from zonegw.servers.model.backups import Backup


async def listed(zone, made_in):
    """Return the backups from the zone `made_in` that the gateway lists, oldest first."""
    backups = []
    query = ""
    while query is not None:
        page = await zone.get(f"/zonegw/v1/backups?zone={made_in}{query}", user="root")
        backups += msgspec.convert(page["backups"], list[Backup])
        query = page["next"] and f"&after={page['next']}"
    return sorted(backups, key=lambda backup: backup.created_us)
