"""The rules for an image's locations: who may add or remove a copy of its data, and which copies it may have.

- A data key belongs to one image: a zone deletes the data of a deleted image by their keys.
- A gateway names, changes and removes copies in its own zone, and those that it put into another zone (`placed_by`).
  Otherwise, only a caller that is not a gateway can remove a copy from an image.
- The data of an active image never change: a new copy has the size and the sha512 of the image.
- An object in storage that two zones share is a location of only one of them.
- A retired zone gets no copy.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from raftreg.state.context import Context, Refused
from raftreg.state.copies import places
from raftreg.state.encoding.indexes import number_with_data
from raftreg.state.schema import Actor, Image, Location, NewLocation
from raftreg.state.zones.registration import refuse_retired

_WITH_DATA = ("active", "deactivated")


def with_added(ctx: Context, image: Image, new: Iterable[NewLocation], actor: Actor | None) -> list[Location]:
    """Return the image's locations plus the `new` ones, which replace any with the same keys. Raises Refused."""
    zone = (actor or {}).get("zone")
    by_key = {location["key"]: location for location in image["locations"]}
    for given in new:
        key = given["key"]
        if given["zone"] is not None:
            refuse_retired(ctx, given["zone"])
        old = by_key.get(key)
        if old is not None:
            check_permission(zone, old, "changed")
        elif number_with_data(ctx.view, key) not in (None, image["number"]):
            raise Refused("data_key_taken", f"the data under key {key} belong to another image", key=key)
        elif twin := places.find_duplicate(
            ctx.view, given, (copy for copy in by_key.values() if copy["zone"] != given["zone"])
        ):
            message = f"zone {twin['zone']} has this very object already, in its store {twin['store']}"
            raise Refused("data_key_taken", message, key=key)
        by_key[key] = stored_location(given, zone, old)
    return list(by_key.values())


def with_removed(image: Image, keys: Sequence[str], actor: Actor | None) -> list[Location]:
    """Return the image's locations except those with `keys`. Raises Refused if the actor may not remove one."""
    zone = (actor or {}).get("zone")
    for location in image["locations"]:
        if location["key"] in keys:
            check_permission(zone, location, "removed")
    return [location for location in image["locations"] if location["key"] not in keys]


def stored_location(given: NewLocation, zone: str | None, old: Location | None) -> Location:
    """Return a location as it is stored, when a gateway of `zone` sends it, perhaps in place of `old`."""
    # The defaults first: the order of a row's fields is part of the stored format.
    location: Location = {"size": None, "md5": None, "sha512": None, "status": "active", **given}
    placed_by = old.get("placed_by") if old is not None and old["zone"] == location["zone"] else zone
    location.pop("placed_by", None)  # the sender may have copied it from a location that it read
    location.pop("prefetched", None)
    if placed_by is not None and placed_by != location["zone"]:
        location["placed_by"] = placed_by
    return location


def check_permission(zone: str | None, location: Location, verb: str) -> None:
    """Refuse the change or removal of a location by a gateway whose zone neither has the copy nor has placed it.

    `zone` is the zone of the sending gateway, or None for any other caller, who passes this check.
    """
    if zone in (None, location["zone"], location.get("placed_by")):
        return
    raise Refused(
        "forbidden",
        f"the copy in zone {location['zone']} can be {verb} by a gateway of that zone only, not by one of {zone}",
        key=location["key"],
        zone=location["zone"],
    )


def check_last_copy(before: Image, image: Image) -> None:
    """Refuse an update that removes an image's last active copy, or leaves only prefetched copies that zones may drop.

    Two zones may each remove their copy without knowing of the other's removal.
    """
    if image["status"] not in _WITH_DATA:
        return
    old_copies = [location for location in before["locations"] if location["status"] == "active"]
    new_copies = [location for location in image["locations"] if location["status"] == "active"]
    if old_copies and not new_copies:
        raise Refused("last_copy", "that is the last copy of the data which can be read; delete the image instead")

    def has_permanent(copies: list[Location]) -> bool:
        return any("prefetched" not in copy or copy["zone"] == image["home_zone"] for copy in copies)

    if has_permanent(old_copies) and not has_permanent(new_copies):
        raise Refused(
            "last_copy",
            "all other copies are prefetched, and zones drop those when they need space; copy the image to another "
            "store first, or delete the image",
        )


def sha512_of(image: Image) -> str | None:
    """Return the sha512 of the image's data, if known: from the image, or else from its locations, which must agree."""
    sha512 = image["os_hash_value"] if image["os_hash_algo"] == "sha512" else None
    return sha512 or next((copy["sha512"] for copy in image["locations"] if copy["sha512"] is not None), None)


def check_data(before: Image | None, image: Image) -> None:
    """Refuse new locations whose size or sha512 differs from that of an active or deactivated image.

    `before` is the image before the change.
    """
    if image["status"] not in _WITH_DATA:
        return
    had_data = before is not None and before["status"] in _WITH_DATA
    known = before["locations"] if before is not None and had_data else []
    new = [location for location in image["locations"] if location not in known]
    if not new:
        return
    sha512 = sha512_of(image)
    for location in new:
        for name, wanted in (("size", image["size"]), ("sha512", sha512)):
            if wanted is not None and location[name] != wanted:  # type: ignore[literal-required]
                raise Refused(
                    "data_already_there",
                    f"the copy in zone {location['zone']} has the {name} {location[name]}, "  # type: ignore[literal-required]
                    f"the image has {wanted}: data of an active image do not change",
                    key=location["key"],
                )
