"""Refuses the writes that a zone's restriction forbids (`raftreg.model.restrictions`).

The checks are part of apply, so they also cover commands that were on their way when the list changed. Each refusal has
the code `forbidden`, with which a gateway keeps its write and its data.
"""

from functools import lru_cache

from raftreg.model.recovery_points import server_of
from raftreg.model.restrictions import RestrictedZone, projects_of
from raftreg.state.context import Context, Refused
from raftreg.state.encoding.tables import View, unpack, zone_key
from raftreg.state.schema import Command, Image

_DECODED_ZONES_MAX = 1024


def restricted_zone(view: View, zone: str | None) -> RestrictedZone | None:
    """Return the rights of a restricted zone, or None if `zone` is unrestricted, unknown or None."""
    row = view.get(zone_key(zone)) if zone else None
    return _decode(row) if row and b"restriction" in row else None


@lru_cache(_DECODED_ZONES_MAX)
def _decode(row: bytes) -> RestrictedZone | None:
    zone = unpack(row)
    return RestrictedZone.of(zone["zone"], projects_of(zone))


def restricted_sender(ctx: Context, command: Command) -> RestrictedZone | None:
    """Return the rights of the restricted zone that has sent the command, or None for any other sender."""
    actor = command.get("actor")
    return restricted_zone(ctx.view, actor.get("zone")) if actor else None


def check_write(sender: RestrictedZone, before: Image | None, after: Image | None) -> None:
    """Raise Refused unless the zone may create (`before` is None), change or delete (`after` is None) the image."""
    if message := sender.write_refusal(before, after):
        raise Refused("forbidden", message)


def check_readable(sender: RestrictedZone, image: Image) -> None:
    """Refuse a restricted zone's command on an image that is hidden from it.

    Call this before other checks, whose refusals would reveal the image's metadata.
    """
    if not sender.may_read(image):
        raise Refused("forbidden", sender.refusal("change the images of other projects"))


def check_server(sender: RestrictedZone, before: Image | None, after: Image) -> None:
    """Raise Refused if a write makes the image a backup of another project's server."""
    server = server_of(after)
    if server is not None and server[1] not in sender.projects and server != server_of(before):
        raise Refused("forbidden", sender.refusal("back up the servers of other projects"))
