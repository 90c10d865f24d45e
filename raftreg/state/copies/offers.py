"""The command `offer_copy`, with which a zone registers a copy that the registry has forgotten, as after a restore.

A zone can offer only its own data. A lost image is created again only if its home was the offering zone, a zone that is
now retired, or none. The offering zone becomes its home, so no gateway creates an image for another zone. An offer can
be repeated.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, cast

from raftreg.model.restrictions import RestrictedZone
from raftreg.state import zone_rights
from raftreg.state.context import Context, Refused
from raftreg.state.copies import periods, replication
from raftreg.state.encoding.tables import image_key, pack, tombstone_key, uuid_key
from raftreg.state.history import archived
from raftreg.state.ids import allocator
from raftreg.state.images import image_commands, image_writes, locations
from raftreg.state.queries import get_zone, is_retired
from raftreg.state.schema import CopyOffered, CopyRef, Image, OfferCopy, Replica, Tombstone
from raftreg.state.servers import changes, standing, verdicts
from raftreg.state.validators.image_rules import DEFAULTS, LOCATIONS_MAX, canonical_uuid
from raftreg.state.zones.registration import require_zone

_WITH_DATA = ("active", "deactivated")
_DATA_ATTRIBUTES = (
    "status",
    "size",
    "virtual_size",
    "checksum",
    "os_hash_algo",
    "os_hash_value",
    "disk_format",
    "container_format",
)


def offer_copy(ctx: Context, command: OfferCopy) -> CopyOffered:
    """Register a zone's copy again: add it to its image, or record it as a retained copy of a deleted image.

    If the registry has lost the whole image, the image is created again. Quotas are not enforced.
    """
    require_zone(ctx, command["zone"])
    offered = _image_of(ctx, command)
    copy: CopyRef = {"uuid": offered["uuid"], "number": offered["number"], "created_at": offered["created_at"]}
    number, image, tombstone = standing.find(ctx.view, copy)
    if sender := zone_rights.restricted_sender(ctx, command):
        _check_restricted(sender, offered, image, tombstone)
    if image is not None:
        _add_to(ctx, command, image, offered)
    elif number is not None:
        _retain(ctx, command["zone"], offered | {"number": number}, tombstone)
    if not number:
        number = _register(ctx, command, offered)
    return {"number": number, "revision": ctx.head.revision}


def _check_restricted(sender: RestrictedZone, offered: Image, image: Image | None, tombstone: Tombstone | None) -> None:
    """Refuse an offer by which a restricted zone would claim a replica or a retained copy of another project's
    image.
    """
    if image is not None:
        zone_rights.check_readable(sender, image)
        is_allowed = sender.controls(image) or sender.is_replica_zone(image) or "replication" not in offered
    else:
        zone_rights.check_write(sender, None, offered)
        zone_rights.check_server(sender, None, offered)
        is_allowed = tombstone is None or sender.controls(tombstone)
    if not is_allowed:
        raise Refused("forbidden", sender.refusal("register this copy of another project's image again"))


def _image_of(ctx: Context, command: OfferCopy) -> Image:
    """Build the image of a copy that a zone registers again. Raises Refused unless it has data, all of them in that
    zone.
    """
    given = command["image"]
    zone = command["zone"]
    known = {"size": None, "md5": None, "sha512": None}
    fields = {
        "number": command["number"],
        "version": 1,
        "revision": 0,
        "home_zone": command["home"],
        **DEFAULTS,
        "tags": [],
        "properties": {},
        **given,
        "uuid": canonical_uuid(given["uuid"]),
        "attribute_versions": {},
        "locations": [{**known, **copy, "status": "active"} for copy in given.get("locations", ())],
        "members": {project: {"can_share": False, **member} for project, member in given.get("members", {}).items()},
    }
    image = cast(Image, fields)
    for location in image["locations"]:
        location.pop("prefetched", None)
    if image["status"] not in _WITH_DATA or {copy["zone"] for copy in image["locations"]} != {zone}:
        raise Refused("forbidden", f"zone {zone} can offer only an image with data, and only its own copies of them")
    if "replica" in command:
        replica = Replica()
        periods.assign(ctx, replica, Replica(keep_s=command["replica"]["keep_s"]))
        image["replication"] = {"rules": {}, "zones": {zone: replica}, "origin": command["replica"]["origin"]}
    if "backup_of" in command:
        image["backup_of"] = command["backup_of"]
    if command.get("ownerless") and image["owner"] is None:
        image["ownerless"] = True
    if given["uuid"] != image["uuid"]:
        image["spelling"] = given["uuid"]
    return image


def _check_home(ctx: Context, command: OfferCopy, present_home: str | None) -> None:
    """Refuse to recreate a lost image from a zone's copy while another zone, its home, may still send the image itself.

    The command is also refused if the registry was never restored.
    """
    zone = command["zone"]
    home = command["home"]
    if ctx.epoch()["epoch"] == 1:
        raise Refused("forbidden", "the registry was never restored, so it has lost no image")
    has_ended = (
        home and is_retired(ctx.view, home) and present_home in (home, replication.successor_zone(ctx.view, home))
    )
    if present_home not in (None, zone) and not has_ended:
        raise Refused(
            "forbidden", f"zone {present_home} must send the image again; if it is lost, run `raftreg zone retire`"
        )


def _register(ctx: Context, command: OfferCopy, offered: Image) -> int:
    zone = command["zone"]
    uuid = offered["uuid"]
    if ctx.get(uuid_key(uuid)) is not None or archived.by_uuid(ctx.view, uuid):
        raise Refused("uuid_taken", f"another image has got UUID {uuid} since", uuid=uuid)
    _check_home(ctx, command, command["home"])
    image: Image = {**offered, "number": 0, "home_zone": zone, "locations": []}
    image["locations"] = locations.with_added(ctx, image, command["image"]["locations"], {"zone": zone})
    image["created_at"] = min(image["created_at"], ctx.time_us)
    locations.check_data(None, image)
    if listed_in := command.get("listed_in"):
        image["listed_in"] = [name for name in listed_in if get_zone(ctx.view, name)] or [zone]
    is_deleted = command.get("deleted", False)
    if is_deleted:
        image["protected"] = False
    is_free = allocator.was_lost(ctx, command["number"], command["home"])
    image_writes.save_new(ctx, command, image, command["number"] if is_free else None, like=offered)
    if is_deleted:
        actor = command.get("actor")
        number = image["number"]
        image_commands.delete_image(
            ctx, {"op": "delete_image", "image": {"number": number}, "rotated": True, "actor": actor}
        )
    return image["number"]


def _add_to(ctx: Context, command: OfferCopy, before: Image, offered: Image) -> None:
    zone = command["zone"]
    image = before.copy()
    like = before.copy()
    image["attribute_versions"] = dict(before["attribute_versions"])
    changed = ["locations"]
    if before["status"] not in _WITH_DATA:  # the registry has the create, and has lost the upload
        _check_home(ctx, command, before["home_zone"])
        fields: Mapping[str, Any] = offered
        image = cast(Image, {**image, **{name: fields[name] for name in _DATA_ATTRIBUTES}})
        like = offered
        changed += _DATA_ATTRIBUTES
    elif "replication" in offered:
        old = before.get("replication", offered["replication"])
        replica = offered["replication"]["zones"][zone]
        longer = max(old["zones"].get(zone, replica), replica, key=lambda candidate: periods.period_s(ctx, candidate))
        like["replication"] = {**old, "zones": old["zones"] | {zone: longer}}
    image["locations"] = locations.with_added(ctx, image, command["image"]["locations"], {"zone": zone})
    if len(image["locations"]) > LOCATIONS_MAX:
        raise Refused("invalid", f"the image would have more than {LOCATIONS_MAX} locations")
    locations.check_data(before, image)
    image.pop("lost_with", None)
    image.pop("without_data", None)
    if image != before or like != before:
        packed = ctx.get(image_key(before["number"])) or b""
        image_writes.save_changed(ctx, command, packed, before, image, changed, keeps_date=True, like=like)


def _retain(ctx: Context, zone: str, copy: Image, tombstone: Tombstone | None) -> None:
    if not verdicts.protected_holders(copy):
        raise Refused("image_deleted", f"image {copy['uuid']} is deleted, and no rule retains this copy")
    if tombstone is not None and tombstone["status"] in _WITH_DATA:
        digests = {location["sha512"] for location in (*tombstone["locations"], *copy["locations"])} - {None}
        if tombstone["size"] != copy["size"] or len(digests) > 1:
            raise Refused("data_already_there", f"the deleted image {copy['uuid']} had other data than this copy")
    copy["created_at"] = tombstone["created_at"] if tombstone else min(copy["created_at"], ctx.time_us)
    changes.record_retained_copy(ctx, zone, copy)
    if tombstone is not None and zone not in tombstone["holders"]:
        ctx.put(tombstone_key(copy["number"]), pack(tombstone | {"holders": sorted([*tombstone["holders"], zone])}))
