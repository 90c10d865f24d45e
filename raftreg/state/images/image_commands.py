"""The commands that create, update and delete images.

An update detects conflicts per attribute. A deleted image leaves a tombstone.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any, cast

from raftreg.model import holds
from raftreg.state import zone_rights
from raftreg.state.context import Context, Refused
from raftreg.state.copies import replication
from raftreg.state.copies.deletions import holders
from raftreg.state.encoding.index_definitions import audience
from raftreg.state.encoding.tables import pack, tombstone_key, uuid_key
from raftreg.state.history import archived
from raftreg.state.images import late_hashes, locations, pipelining, withdrawals
from raftreg.state.images.image_lookup import find_image
from raftreg.state.images.image_writes import OTHERS, record_change, remove, save_changed, save_new
from raftreg.state.schema import (
    CreateImage,
    DeleteImage,
    Image,
    ImageRemoved,
    ImageWritten,
    Member,
    Session,
    Tombstone,
    UpdateImage,
)
from raftreg.state.servers import backups
from raftreg.state.servers import changes as servers
from raftreg.state.validators.image_rules import (
    DEFAULTS,
    IMAGE_RULES,
    LOCATIONS_MAX,
    MEMBER_PREFIX,
    PROPERTY_PREFIX,
    VISIBILITIES,
    ImageRules,
    is_borrowed,
)
from raftreg.state.validators.values import Invalid
from raftreg.state.zones.registration import require_zone, zone_row

_TRANSITIONS = {
    "queued": ("saving", "active"),
    "saving": ("queued", "active"),
    "active": ("deactivated",),
    "deactivated": ("active",),
    "uploading": ("queued", "active"),
    "importing": ("queued", "active"),
    "killed": (),
}
# Copying a map is quicker than building one. The order of its fields is part of the stored format.
_BLANK: dict[str, Any] = {
    "number": 0,
    "uuid": None,
    "version": 1,
    "revision": 0,
    "home_zone": None,
    **DEFAULTS,
    **dict.fromkeys(("created_at", "updated_at", "tags", "properties", "locations", "members", "attribute_versions")),
}
# They describe the image's data, and are fixed once it has data.
_DATA_ATTRIBUTES = ("size", "checksum", "os_hash_algo", "os_hash_value")


# -- create -------------------------------------------------------------------------------------------------------


def create_image(ctx: Context, command: CreateImage, session: Session | None = None) -> ImageWritten:
    """Create an image. `session` is the gateway session that the command came in, if any."""
    image = new_image(ctx, command)
    home_zone = image["home_zone"]
    sender = (command.get("actor") or {}).get("zone")
    if home_zone is not None and sender not in (None, home_zone):
        raise Refused("forbidden", f"a gateway of zone {sender} can't create an image with home zone {home_zone}")
    if given := command.get("locations"):
        image["locations"] = locations.with_added(ctx, image, given, command.get("actor"))
        locations.check_data(None, image)
    if "listed_in" in command:
        _set_listed_in(ctx, image, command["listed_in"])
    if "nonce" in command:
        image["nonce"] = command["nonce"]
    save_new(ctx, command, image, command.get("number"), session)
    return written(image)


def _set_listed_in(ctx: Context, image: Image, zones: list[str] | None) -> None:
    """Set the zones whose listings show the image; None means all zones. Refuse unknown and retired zones."""
    for zone in zones or ():
        require_zone(ctx, zone)
    if zones is None:
        image.pop("listed_in", None)
    else:
        image["listed_in"] = zones


def new_image(ctx: Context, command: CreateImage) -> Image:
    """Build the image that a create command describes, still without its number, revision and locations.

    Refuses a used UUID, and an unknown or retired home zone.
    """
    uuid = command["uuid"]
    home_zone = command.get("home_zone")
    taken = ctx.get(uuid_key(uuid))
    if taken is not None:
        raise Refused("uuid_taken", f"UUID {uuid} was used already", uuid=uuid, number=int.from_bytes(taken, "big"))
    if remains := archived.by_uuid(ctx.view, uuid):
        raise Refused("uuid_taken", f"UUID {uuid} was used already", uuid=uuid, number=remains.number)
    if home_zone is not None:
        require_zone(ctx, home_zone)
    image: Any = _BLANK | command["attributes"]
    now = ctx.head.time_us
    # A gateway that was disconnected sends the time at which it acknowledged the create; it is never in the future.
    image["created_at"] = image["updated_at"] = min(command.get("created_at", now), now)
    image["uuid"] = uuid
    image["home_zone"] = home_zone
    image["tags"] = command.get("tags") or []
    image["properties"] = command.get("properties") or {}
    image["locations"] = []
    image["members"] = {}
    image["attribute_versions"] = {}
    if command.get("created_at", now) > now:
        backups.keep_order(ctx, image, command["created_at"])
    return image  # type: ignore[no-any-return]


# -- checks of update and delete ----------------------------------------------------------------------------------


def find_changeable(ctx: Context, command: UpdateImage | DeleteImage, session: Session | None) -> tuple[bytes, Image]:
    """Return the row and the image that a command names. Refuse a restricted zone that may not send it for that image.

    The result of an update is checked when it is saved.
    """
    ref = command["image"]
    sender = zone_rights.restricted_sender(ctx, command)
    if sender is None:
        return find_image(ctx, ref, session)
    if "uuid" not in ref and "sequence" not in ref:  # the refusals would reveal the UUIDs of deleted images
        raise Refused("forbidden", sender.refusal("name an image by its number alone"))
    packed, image = find_image(ctx, ref, session)
    zone_rights.check_readable(sender, image)
    concerns_own_part = any(command.get(name) for name in ("add_locations", "remove_locations", "set_members"))
    if "undeleted" in command or not concerns_own_part:
        zone_rights.check_write(sender, image, None)  # it needs full control, like a delete
    return packed, image


def check_home_zone(ctx: Context, command: UpdateImage | DeleteImage, image: Image) -> None:
    """Refuse a write from another zone while the image's home zone is unreachable, since it may have conflicting
    writes.

    Exempt are an administrator's forced write, and the registration of a replica that a rule requires.
    """
    home = image["home_zone"]
    actor = command.get("actor") or {}
    if home is None or actor.get("zone") in (None, home):
        return
    if command.get("force") and actor.get("admin"):
        return
    if command["op"] == "update_image" and replication.adds_replica(command, image):
        return
    zone = zone_row(ctx, home)
    if zone is None or not zone["live"]:
        raise Refused(
            "home_zone_away",
            f"the image is at home in zone {home}, which is away; try again when it is back",
            home_zone=home,
            since=zone["since"] if zone is not None else None,
        )


# -- update -------------------------------------------------------------------------------------------------------


def update_image(ctx: Context, command: UpdateImage, session: Session | None = None) -> ImageWritten:
    """Change an image's attributes, properties, locations and members.

    It conflicts only if one of the same attributes may have changed since `base_version`, according to
    `attribute_versions`. The first change in a new epoch records the version before it as `epoch_version`.
    """
    own_changes = pipelining.require_applied(ctx, command, session)
    packed, image = find_changeable(ctx, command, session)
    if command.get("late_hashes"):
        hashed, names = late_hashes.with_late_hashes(image, command)
        save_changed(ctx, command, packed, image, hashed, names, keeps_date=True)
        return written(hashed)
    if "withdraws_from" in command:
        withdrawals.check_withdrawal(command, image)
    elif not holds.changes_only_holds(command):
        check_home_zone(ctx, command, image)
    before = image
    image, changed = with_changes(ctx, command, before, own_changes)
    check_status(before, image)
    check_data_unchanged(before, image)
    check_content(image, IMAGE_RULES)
    if command.get("remove_locations"):
        locations.check_last_copy(before, image)
    if "locations" in changed:
        servers.check_copies(ctx, before, image, command.get("actor") or {})
    return save_update(ctx, command, packed, before, image, changed)


def with_changes(
    ctx: Context, command: UpdateImage, before: Image, own_changes: Collection[tuple[int, int]]
) -> tuple[Image, list[str]]:
    """Return a copy of the image with an update's changes, and the names of what has changed. Refuses a conflict.

    `own_changes` are the (number, version) that the sender's own earlier updates have made.
    """
    wanted = dict(command.get("set") or {})
    unset = command.get("unset") or []
    base_version = command.get("base_version")
    if base_version is not None and base_version < before["version"]:
        members = [MEMBER_PREFIX + project for project in command.get("set_members") or ()]
        own_versions = {version for number, version in own_changes if number == before["number"]}
        _check_conflicts(before, wanted, [*unset, *members], base_version, own_versions)
    image = before.copy()
    image["properties"] = before["properties"].copy()
    image["members"] = before["members"].copy()
    image["attribute_versions"] = before["attribute_versions"].copy()
    if "listed_in" in wanted:
        _set_listed_in(ctx, image, wanted.pop("listed_in"))
    changed = _set(image, wanted)
    if unset:
        changed += _unset(image, unset, wanted)
    changed += _change_locations(ctx, image, command)
    if "set_members" in command or "remove_members" in command:
        changed += _change_members(image["members"], command, ctx.time_us)
    if (
        "lost_with" in image
        and "locations" in changed
        and any(copy["status"] == "active" for copy in image["locations"])
    ):
        del image["lost_with"]
    return image, changed


def save_update(
    ctx: Context, command: UpdateImage, packed: bytes, before: Image, image: Image, changed: list[str]
) -> ImageWritten:
    """Store the checked result of `with_changes` in place of `before`, whose row is `packed`."""
    if image.get("listed_in") != before.get("listed_in"):
        changed.append("listed_in")
    _update_import_flags(before, image, changed)
    keeps_date = changed == ["listed_in"] or ("imported" in image and "changed_here" not in image)
    # The withdrawal's author may still send it again, with the writes before it. They must not conflict.
    like = before if "withdraws_from" in command else None
    save_changed(ctx, command, packed, before, image, changed, keeps_date=keeps_date, like=like)
    return written(image)


def _update_import_flags(before: Image, image: Image, changed: list[str]) -> None:
    """After an update, clear the image's flags `ownerless` and `without_data` if they no longer hold.

    If its import from Glance is unfinished, also set `changed_here`, so that later import passes don't overwrite the
    update. Additional copies and changes of `listed_in` don't set that flag.
    """
    if "owner" in changed:
        image.pop("ownerless", None)
    if image["locations"]:
        image.pop("without_data", None)
    if "imported" in image:
        removed_keys = {copy["key"] for copy in before["locations"]} - {copy["key"] for copy in image["locations"]}
        if any(map(is_borrowed, removed_keys)) or set(changed) - {"locations", "listed_in"}:
            image["changed_here"] = True


def written(image: Image) -> ImageWritten:
    """Return the result of a command that has stored this version of an image."""
    return {
        "number": image["number"],
        "uuid": image["uuid"],
        "version": image["version"],
        "revision": image["revision"],
        "image": image,
    }


def _check_conflicts(
    image: Image, wanted: dict[str, Any], removed: list[str], base_version: int, own_versions: set[int]
) -> None:
    versions = image["attribute_versions"]

    def was_changed_by_another(name: str) -> bool:
        last = versions.get(name, versions.get(OTHERS, 1))
        # An attribute that is not listed may have changed in any version up to that of OTHERS.
        first = last if name in versions else base_version + 1
        return last > base_version and any(version not in own_versions for version in range(first, last + 1))

    conflicts = [
        name
        for name in (*wanted, *removed)
        if was_changed_by_another(name) and not _always_wins(image, name, wanted.get(name))
    ]
    if conflicts:
        raise Refused(
            "conflict",
            f"{', '.join(conflicts)} changed after version {base_version}; now it is at {image['version']}",
            attributes=conflicts,
            version=image["version"],
            image=image,
        )


def _always_wins(image: Image, name: str, value: Any) -> bool:
    """Return whether setting this attribute overrides a concurrent change instead of conflicting with it.

    Deactivation and narrower visibility do, because they protect data.
    """
    if name == "status":
        return bool(value == "deactivated")
    if name == "visibility":
        return VISIBILITIES.index(value) < VISIBILITIES.index(image["visibility"])
    return False


def _set(image: Image, wanted: dict[str, Any]) -> list[str]:
    """Set attributes and properties; return the names of those that changed."""
    changed = []
    attributes = cast("dict[str, Any]", image)
    for name, value in wanted.items():
        if "." in name:
            target = image["properties"]
            key = name[len(PROPERTY_PREFIX) :]
        else:
            target = attributes
            key = name
        if key not in target or target[key] != value:
            target[key] = value
            changed.append(name)
    return changed


def _unset(image: Image, unset: list[str], wanted: dict[str, Any]) -> list[str]:
    """Remove properties; return the names of those that existed."""
    for name in unset:
        if name in wanted:
            raise Refused("invalid", f"{name} is both in set and in unset; decide for one")
    return [name for name in unset if image["properties"].pop(name[len(PROPERTY_PREFIX) :], None) is not None]


def _change_locations(ctx: Context, image: Image, command: UpdateImage) -> list[str]:
    new = command.get("add_locations") or ()
    gone = command.get("remove_locations") or ()
    before = image["locations"]
    if gone:
        image["locations"] = locations.with_removed(image, gone, command.get("actor"))
    image["locations"] = locations.with_added(ctx, image, new, command.get("actor"))
    return ["locations"] if image["locations"] != before else []


def _change_members(members: dict[str, Member], command: UpdateImage, now_us: int) -> list[str]:
    """Set and remove members; return the names of those that changed. The status of a new member is `pending`."""
    given = command.get("set_members") or {}
    removed = command.get("remove_members") or ()
    if both := [project for project in removed if project in given]:
        raise Refused("invalid", f"{both[0]} is both in set_members and in remove_members; decide for one")
    changed = [project for project in removed if members.pop(project, None) is not None]
    for project, fields in given.items():
        old = members.get(project)
        if old is None:
            old = {"status": "pending", "can_share": False, "created_at": now_us, "updated_at": now_us}
        elif old["status"] == fields.get("status", old["status"]) and (
            old["can_share"] == fields.get("can_share", old["can_share"])
        ):
            continue
        members[project] = {**old, **fields, "updated_at": now_us}
        changed.append(project)
    return [MEMBER_PREFIX + project for project in changed]


def check_status(before: Image, image: Image) -> None:
    """Refuse a forbidden change of an image's status, or of the size and hashes of its data."""
    was = before["status"]
    status = image["status"]
    if status != was and status not in _TRANSITIONS[was]:
        raise Refused("invalid_transition", f"status cannot change from {was} to {status}", status=was)
    if was in ("active", "deactivated") and _data_differ(before, image):
        raise Refused(
            "data_already_there",
            f"the image has its data already; {', '.join(_DATA_ATTRIBUTES)} of an {was} image do not change",
            status=was,
        )


def check_data_unchanged(before: Image, image: Image) -> None:
    """Refuse a new copy with other data than the image's, and a change of the formats of existing data."""
    was = before["status"]
    locations.check_data(before, image)
    if was != "queued" and _formats(before) != _formats(image):
        raise Refused("data_already_there", f"formats change only while an image is queued; it is {was}", status=was)


def check_content(image: Image, rules: ImageRules) -> None:
    """Refuse an active image without data, and an image that exceeds a limit."""
    if (
        image["status"] == "active"
        and not image["locations"]
        and "lost_with" not in image
        and "without_data" not in image
    ):
        raise Refused("invalid", "an active image needs data: keep or add a location, or delete the image")
    if len(image["properties"]) > rules.items_max:
        raise Refused(
            "invalid", f"the image would have {len(image['properties'])} properties; {rules.items_max} are allowed"
        )
    if len(image["locations"]) > LOCATIONS_MAX:
        raise Refused(
            "invalid", f"the image would have {len(image['locations'])} locations; {LOCATIONS_MAX} are allowed"
        )
    if len(image["members"]) > rules.items_max:
        raise Refused("invalid", f"the image would have {len(image['members'])} members; {rules.items_max} are allowed")
    try:
        rules.check_metadata_size(image["properties"], image["tags"])
    except Invalid as invalid:
        raise Refused("invalid", str(invalid)) from None


def _data_differ(before: Mapping[str, object], image: Mapping[str, object]) -> bool:
    return any(image[name] != before[name] for name in _DATA_ATTRIBUTES)


def _formats(image: Image) -> tuple[str | None, str | None]:
    """Return the disk and container format, against which the image's data were inspected during the upload."""
    return image["disk_format"], image["container_format"]


# -- delete -------------------------------------------------------------------------------------------------------


def delete_image(ctx: Context, command: DeleteImage, session: Session | None = None) -> ImageRemoved:
    """Replace an image by a tombstone. A delete overrides concurrent changes, so `base_version` is ignored."""
    pipelining.require_applied(ctx, command, session)
    _, image = find_changeable(ctx, command, session)
    check_home_zone(ctx, command, image)
    if not image["protected"] and (refusal := holds.refusal(image)):
        raise Refused("protected", refusal, number=image["number"])
    return delete_unprotected(ctx, command, image, session)


def delete_unprotected(ctx: Context, command: DeleteImage, image: Image, session: Session | None) -> ImageRemoved:
    """Replace the image that a permitted delete names by a tombstone, unless the image is protected."""
    if image["protected"]:
        raise Refused("protected", f"image {image['number']} is protected; unprotect it first", number=image["number"])
    number = image["number"]
    remove(ctx, image)
    is_rotated = servers.record_deletion(ctx, command, image)
    image["version"] += 1
    image["revision"] = ctx.next_revision()
    ctx.insert(tombstone_key(number), pack(_tombstone(ctx, image)))
    ctx.head.tombstones += 1
    record_change(ctx, command, image, None, ["status"], audience(image))
    removed = ImageRemoved(number=number, uuid=image["uuid"], version=image["version"], revision=image["revision"])
    if is_rotated and session is not None:
        removed["rotated"] = True  # a restored registry may get this delete before the newer backup
    return removed


def _tombstone(ctx: Context, image: Image) -> Tombstone:
    """Build the tombstone of a deleted image.

    It keeps the attributes that listings sort by, so that a listing can continue after an image that was deleted
    meanwhile.
    """
    tombstone: Tombstone = {
        "number": image["number"],
        "uuid": image["uuid"],
        "owner": image["owner"],
        "visibility": image["visibility"],
        "home_zone": image["home_zone"],
        "locations": image["locations"],
        "created_at": image["created_at"],
        "name": image["name"],
        "status": image["status"],
        "disk_format": image["disk_format"],
        "container_format": image["container_format"],
        "size": image["size"],
        "updated_at": image["updated_at"],
        "version": image["version"],
        "revision": image["revision"],
        "deleted_at": ctx.time_us,
        "holders": holders(image),
    }
    if "imported" in image and "outlives_import" not in image:
        tombstone["imported"] = list(image["imported"])
    if "imported" in image:
        tombstone["marks"] = image["imported"]
    return tombstone
