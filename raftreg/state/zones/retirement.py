"""Retires a zone: removes it permanently, and makes another zone the home of its images.

The first `retire_zone` marks the zone, removes its endpoints and fences its sessions. From then on no command can name
the zone as a home or as the place of a copy. Each further `retire_zone` reads the next batch of images, by number, and
removes the zone from them. All images are read, since the index `data_zone` omits missing (`pending`) copies. The
position is in the zone's row, so any caller can continue.

An image without a copy elsewhere keeps its status and has no location any more; `lost_with` names the zone. Tombstones
stay as they are: queries leave a retired zone out of their `holders`.
"""

from __future__ import annotations

from collections.abc import Callable

from raftreg.model.restrictions import projects_of
from raftreg.state import zone_rights
from raftreg.state.context import Context, Refused
from raftreg.state.encoding.image_rows import unpack_image
from raftreg.state.encoding.tables import (
    IMAGES,
    RETIRED_ZONES,
    View,
    holdings_key,
    image_key,
    pack,
    prefix_end,
    zone_key,
)
from raftreg.state.images.image_writes import save_changed
from raftreg.state.limits import RETIREMENT_BYTES_MAX, RETIREMENT_IMAGES_MAX
from raftreg.state.queries import get_zone, is_retired, retired_zones
from raftreg.state.schema import Image, LostImage, RetirementReport, RetireZone, Zone, ZoneRetiring
from raftreg.state.servers import changes as servers
from raftreg.state.steps import Steps
from raftreg.state.zones.dead_gateways import remove_sessions_of_zone
from raftreg.state.zones.registration import gateway_row, save_zone
from raftreg.state.zones.sessions import fence

# The rows that one page of a preview searches, in about a millisecond.
_PREVIEW_ROWS_MAX = 2000


def retire_zone(ctx: Context, command: RetireZone) -> ZoneRetiring:
    """Take the next bounded step of a zone's retirement; the last one deletes its sessions. Once the retirement is
    complete, the command changes nothing.
    """
    revision = ctx.head.revision
    step = advance_retirement(ctx, command)
    if not step["more"] and step["revision"] > revision:
        remove_sessions_of_zone(ctx, command, step["zone"])
    return step


def advance_retirement(ctx: Context, command: RetireZone) -> ZoneRetiring:
    """Mark a zone as retired, or remove it from the next batch of images."""
    zone = check(ctx.view, command["zone"], command["new_home"])
    if "retired" not in zone:
        _begin(ctx, command, zone)
    elif (number := zone["retired"]["next_number"]) is not None:
        _continue(ctx, command, zone, number)
    return {"zone": zone, "more": zone["retired"]["next_number"] is not None, "revision": ctx.head.revision}


def check(view: View, name: str, new_home: str) -> Zone:
    """Return the zone `name` after checking that it may be, or has been, retired in favour of `new_home`. Raises
    Refused.

    Whether the zone is still live is not checked here.
    """
    zone = get_zone(view, name)
    if zone is None:
        raise Refused("zone_not_found", f"zone {name} is not registered; `raftreg zone list` has all zones", zone=name)
    if "retired" in zone:
        chosen = zone["retired"]["new_home"]
        is_complete = zone["retired"]["next_number"] is None
        if chosen == new_home and is_complete:
            return zone
        if chosen != new_home and (is_complete or not is_retired(view, chosen)):
            raise Refused("zone_retired", f"zone {name} is retired already; name its new home {chosen}", zone=name)
    if new_home == name:
        raise Refused("invalid", f"zone {name} can't be its own new home; name another zone")
    if get_zone(view, new_home) is None:
        raise Refused(
            "zone_not_found",
            f"the new home {new_home} is not registered; `raftreg zone list` has all zones",
            zone=new_home,
        )
    if is_retired(view, new_home):
        raise Refused("zone_retired", f"the new home {new_home} is retired; name another zone", zone=new_home)
    heir = zone_rights.restricted_zone(view, new_home)
    projects = projects_of(zone)
    if heir and "retired" not in zone and (projects is None or not heir.projects.issuperset(projects)):
        raise Refused(
            "invalid", f"the new home {new_home} is restricted, and lacks projects of {name}; name another zone"
        )
    return zone


def _begin(ctx: Context, command: RetireZone, zone: Zone) -> None:
    if zone["live"] and not command.get("force"):
        raise Refused(
            "zone_live",
            f"zone {zone['zone']} is live; stop its gateways and wait until its lease has lapsed, or use --force",
            zone=zone["zone"],
        )
    if zone["live"]:
        zone["live"] = False
        zone["since"] = ctx.time_us
    zone["endpoint"] = None
    zone["gateways"] = {name: {"endpoint": None} for name in zone["gateways"]}
    zone["retired"] = {"at": ctx.time_us, "new_home": command["new_home"], "next_number": 1}
    # A gateway of the zone that follows the changefeed stops at this change, before its images lose their locations.
    save_zone(ctx, command, zone)
    ctx.delete(holdings_key(zone["zone"]))
    ctx.put(RETIRED_ZONES, pack(retired_zones(ctx.view) + 1))
    servers.zone_retired(ctx, zone["zone"])
    for name in zone["gateways"]:
        gateway = gateway_row(ctx, name)
        assert gateway is not None, f"gateway {name} of a zone is missing"
        session = None if gateway["session"] is None else ctx.session(gateway["session"])
        if session is not None and session["fenced"] is None:
            fence(ctx, command, session, "retired")


def _continue(ctx: Context, command: RetireZone, zone: Zone, number: int) -> None:
    rows, next_number = read_image_batch(ctx.view, number)
    for packed in rows:
        before = unpack_image(packed)
        image, changed = _without_zone(ctx.view, before, zone["zone"], command["new_home"])
        if changed:
            save_changed(ctx, command, packed, before, image, changed)
    zone["retired"] = {**zone["retired"], "new_home": command["new_home"], "next_number": next_number}
    if next_number is None:
        save_zone(ctx, command, zone)
    else:  # not in the changefeed: no gateway needs the position
        ctx.put(zone_key(zone["zone"]), pack(zone))


def read_image_batch(view: View, number: int) -> tuple[list[bytes], int | None]:
    """Return a bounded batch of packed images from `number` on, and the number of the next image, or None at the
    end.
    """
    rows: list[bytes] = []
    size = 0
    for key, packed in view.scan(image_key(number), prefix_end(IMAGES)):
        if len(rows) == RETIREMENT_IMAGES_MAX or size >= RETIREMENT_BYTES_MAX:
            return rows, int.from_bytes(key[len(IMAGES) :], "big")
        rows.append(packed)
        size += len(packed)
    return rows, None


def _without_zone(view: View, before: Image, zone: str, new_home: str) -> tuple[Image, list[str]]:
    """Return a copy of the image without `zone` as its home or in its locations, and the names of changed
    attributes.
    """
    image: Image = {**before, "attribute_versions": dict(before["attribute_versions"])}
    changed = []
    if image["home_zone"] == zone:
        image["home_zone"] = new_home
        changed.append("home_zone")
    image["locations"] = [location for location in before["locations"] if location["zone"] != zone]
    if image["locations"] != before["locations"]:
        changed.append("locations")
        if _lacks_data(view, image):
            image["lost_with"] = zone
    return image, changed


def _lacks_data(view: View, image: Image) -> bool:
    """Return whether an image that had data has no active copy left outside retired zones.

    A copy in an unreachable zone still counts, since that zone may recover.
    """
    if image["status"] not in ("active", "deactivated"):
        return False
    zones = (location["zone"] for location in image["locations"] if location["status"] == "active")
    return all(zone is not None and is_retired(view, zone) for zone in zones)


def _read_naming(view: View, name: str, number: int) -> tuple[list[bytes], int | None]:
    """Return a batch like `read_image_batch`, but only of the rows that contain the zone's name.

    That takes a twentieth of the time of decoding each row. A row has the names of its zones as plain strings.
    """
    packed_name = pack(name)
    rows: list[bytes] = []
    size = 0
    for count, (key, packed) in enumerate(view.scan(image_key(number), prefix_end(IMAGES))):
        if count == _PREVIEW_ROWS_MAX or size >= RETIREMENT_BYTES_MAX:
            return rows, int.from_bytes(key[len(IMAGES) :], "big")
        size += len(packed)
        if packed_name in packed:
            rows.append(packed)
    return rows, None


def report(view: Callable[[], View], name: str, new_home: str, number: int) -> Steps[RetirementReport]:
    """Do a dry run of a zone's retirement for a batch of images from `number` on, and return its effects.

    Once the retirement has begun, the batch is that of one step, and `lost` also includes images that lost their data
    in steps which were already applied. Raises Refused as `check` does.
    """
    zone = check(view(), name, new_home)
    rows, next_number = read_image_batch(view(), number) if "retired" in zone else _read_naming(view(), name, number)
    rehomed = copies_removed = 0
    lost: list[LostImage] = []
    for packed in rows:
        yield
        before = unpack_image(packed)
        image, changed = _without_zone(view(), before, name, new_home)
        if "home_zone" in changed:
            rehomed += 1
        copies_removed += len(before["locations"]) - len(image["locations"])
        if image.get("lost_with") == name and _lacks_data(view(), image):
            lost.append(
                {
                    "number": image["number"],
                    "uuid": image["uuid"],
                    "name": image["name"],
                    "owner": image["owner"],
                    "size": image["size"],
                }
            )
    return {"zone": zone, "rehomed": rehomed, "copies_removed": copies_removed, "lost": lost, "next": next_number}
