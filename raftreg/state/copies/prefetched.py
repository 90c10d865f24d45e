"""The command that registers a prefetched copy: data that a zone has fetched in advance, and may drop to free space.

A zone has at most one such location of an image. It is no user's change, so it needs no live home zone, is never
refused for a quota, and conflicts with no update. An `update_image` or `offer_copy` that names its key makes it an
ordinary location.
"""

from __future__ import annotations

from raftreg.model import public_images
from raftreg.state import zone_rights
from raftreg.state.context import Context, Refused
from raftreg.state.images import image_lookup, image_writes, locations
from raftreg.state.schema import Image, Location, NewLocation, Reported, SetPrefetched
from raftreg.state.validators.image_rules import LOCATIONS_MAX
from raftreg.state.zones.registration import require_zone


def set_prefetched(ctx: Context, command: SetPrefetched) -> Reported:
    """Replace or remove the zone's prefetched location of an image."""
    zone = command["zone"]
    given = command["location"]
    require_zone(ctx, zone)
    packed, before = image_lookup.find_image(ctx, {"uuid": command["uuid"]}, None)
    if given is not None and (sender := zone_rights.restricted_sender(ctx, command)):
        zone_rights.check_readable(sender, before)
    old = next((copy for copy in before["locations"] if copy["zone"] == zone and "prefetched" in copy), None)
    new = None if given is None else _checked_location(ctx, before, zone, given)
    if new == old or (old is None and not _can_add_location(before, zone)):
        return {"changed": False, "revision": ctx.head.revision}
    if old:
        replaced = [new if location is old else location for location in before["locations"]]
    else:
        replaced = [*before["locations"], new]
    image: Image = {**before, "attribute_versions": dict(before["attribute_versions"])}
    image["locations"] = [copy for copy in replaced if copy is not None]
    if not image["locations"]:
        image.setdefault("lost_with", zone)
    elif new is not None and new["status"] == "active":
        image.pop("lost_with", None)
    image_writes.save_changed(ctx, command, packed, before, image, ["locations"], keeps_date=True, like=before)
    return {"changed": True, "revision": ctx.head.revision}


def _checked_location(ctx: Context, image: Image, zone: str, given: NewLocation) -> Location | None:
    """Validate a prefetched location, and return it as it is stored. Raises Refused.

    Return None if the zone already has the same key as an ordinary location.
    """
    same_key = next((copy for copy in image["locations"] if copy["key"] == given["key"]), None)
    if given["zone"] != zone or (same_key and same_key["zone"] != zone):
        raise Refused("forbidden", f"a prefetched copy of zone {zone} can name data in that zone only")
    if image["status"] not in ("active", "deactivated") or "without_data" in image:
        raise Refused("invalid", f"image {image['uuid']} has no data, so it can't have a prefetched copy")
    if same_key and "prefetched" not in same_key:
        return None
    new = next(copy for copy in locations.with_added(ctx, image, [given], None) if copy["key"] == given["key"])
    locations.check_data(image, image | {"locations": [*image["locations"], new]})
    return new | {"prefetched": True}


def _can_add_location(image: Image, zone: str) -> bool:
    is_by_rule = "replication" in image and zone in image["replication"]["zones"]
    is_needed = is_by_rule or all(copy["status"] != "active" for copy in image["locations"])
    return len(image["locations"]) < (LOCATIONS_MAX if is_needed else public_images.LOCATIONS_MAX)
