"""Tracks which zones may still have the data of a deleted image.

A tombstone lists them as `holders`: the zones of the image's locations when it was deleted. When a zone has removed the
data, its gateway confirms that, and the zone is taken off the list. This does not change the catalogue, so it has no
revision and is not in the feed.
"""

from __future__ import annotations

from raftreg.state.context import Context
from raftreg.state.encoding.tables import pack, tombstone_key, unpack
from raftreg.state.schema import ConfirmDeletions, DeletionsConfirmed, Image, Tombstone
from raftreg.state.servers.changes import removal_confirmed


def holders(image: Image) -> list[str]:
    """Return the zones that may have data of the image."""
    return sorted({location["zone"] for location in image["locations"] if location["zone"] is not None})


def confirm_deletions(ctx: Context, command: ConfirmDeletions) -> DeletionsConfirmed:
    """Record that a zone has removed the data of deleted images, by taking it off their tombstones' `holders`.

    Numbers that are not tombstones, or are confirmed already, are ignored: the command may be a repetition, or the
    delete may be lost with an older epoch.
    """
    confirmed = sum(_confirm(ctx, number, command["zone"]) for number in command["numbers"])
    return {"confirmed": confirmed, "revision": ctx.head.revision}


def _confirm(ctx: Context, number: int, zone: str) -> bool:
    key = tombstone_key(number)
    packed = ctx.get(key)
    if packed is None:
        removal_confirmed(ctx, zone, number)  # the copy may have been offered after its image was archived
        return False
    tombstone: Tombstone = unpack(packed)
    if zone not in tombstone["holders"]:
        return False
    tombstone["holders"].remove(zone)
    tombstone["confirmed_at"] = ctx.time_us
    ctx.replace(key, packed, pack(tombstone))
    removal_confirmed(ctx, zone, number)
    return True
