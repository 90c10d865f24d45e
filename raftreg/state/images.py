"""The commands that create, update and delete images.

An update detects conflicts per attribute. A deleted image leaves a tombstone.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, cast

from raftreg.state import archived, image_rows, kept_acts, late_hashes, locations, predecessors, replication
from raftreg.state.commands import (
    ATTRIBUTE_VERSIONS_MAX,
    DEFAULTS,
    IMPORT_OPS,
    LOCATIONS_MAX,
    MEMBER_PREFIX,
    NUMBER_MAX,
    PROPERTY_PREFIX,
    VISIBILITIES,
    Invalid,
)
from raftreg.state.context import Context, Refused
from raftreg.state.deletions import holders
from raftreg.state.image_rows import compact_row, is_compact, read_image, unpack_image
from raftreg.state.image_rules import is_borrowed, rules_at
from raftreg.state.indexes import PLAIN
from raftreg.state.numbers import claim
from raftreg.state.projects import charges
from raftreg.state.schema import (
    Audience,
    Command,
    CreateImage,
    DeleteImage,
    Image,
    ImageRef,
    ImageRemoved,
    ImageWritten,
    ImportImage,
    Member,
    OfferCopy,
    Result,
    Session,
    Tombstone,
    UpdateImage,
)
from raftreg.state.servers import backups, standing
from raftreg.state.servers import changes as servers
from raftreg.state.tables import (
    INDEXED,
    audience,
    image_key,
    index_keys,
    pack,
    plan_of_changed,
    tombstone_key,
    u64,
    uuid_key,
)
from raftreg.state.zones import require_zone, zone_row

OTHERS = "*"
"""The key in `attribute_versions` that stands for all unlisted attributes. Without this key, their version is 1."""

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
# The parts of an image whose length clients choose. All others but `attribute_versions` have a few bytes each.
_CONTENT = ("name", "owner", "os_hash_value", "tags", "properties", "locations", "members")


# -- create -------------------------------------------------------------------------------------------------------


def create_image(ctx: Context, command: CreateImage, session: Session | None = None) -> ImageWritten:
    """Create an image. `session` is the gateway session that the command came in, if any."""
    uuid = command["uuid"]
    home_zone = command.get("home_zone")
    taken = ctx.get(uuid_key(uuid))
    if taken is not None:
        raise Refused("uuid_taken", f"UUID {uuid} was used already", uuid=uuid, number=int.from_bytes(taken, "big"))
    if remains := archived.by_uuid(ctx.view, uuid):
        raise Refused("uuid_taken", f"UUID {uuid} was used already", uuid=uuid, number=remains.number)
    if home_zone is not None:
        require_zone(ctx, home_zone)
        sender = (command.get("actor") or {}).get("zone")
        if sender not in (None, home_zone) and not ctx.head.is_first_release:
            raise Refused("forbidden", f"a gateway of zone {sender} can't create an image with home zone {home_zone}")
    image = _new_image(ctx, command, home_zone)
    if given := command.get("locations"):
        image["locations"] = locations.added(ctx, image, given, command.get("actor"))
        if not ctx.head.is_first_release:
            locations.check_data(None, image)
    if "listed_in" in command:
        _set_listed_in(ctx, image, command["listed_in"])
    save_new(ctx, command, image, command.get("number"), session)
    return _written(image)


def save_new(
    ctx: Context,
    command: CreateImage | ImportImage | OfferCopy,
    image: Image,
    number: int | None = None,
    session: Session | None = None,
    *,
    like: Image | None = None,
) -> None:
    """Store a new image under `number`, or under the next free number. Raises Refused before anything is written.

    `like` is an earlier version of the image that the registry has lost. With it, the image keeps that version's server
    and replicas, and the caller must have checked the number.
    """
    _set_derived_fields(ctx, command, like, image)
    charged = charges(ctx, None, image, by_quota=command["op"] == "create_image")
    if number is not None and like is None:
        claim(ctx, command, number, session)
    image["number"] = ctx.head.next_id if number is None else number
    packed = packed_row(ctx, image)
    if number is None:
        number = ctx.issue(1)
    ctx.next_revision()
    level = ctx.head.format
    if level >= image_rows.LEVEL:
        ctx.insert(image_key(number), compact_row(image))
        ctx.reindex(number, None, image)
    else:
        ctx.insert(image_key(number), packed)
    ctx.put_derived(uuid_key(image["uuid"]), u64(number))
    if ctx.layout is PLAIN:
        ctx.put_index_keys(index_keys(image))
    for project in charged:
        ctx.charge(project)
    if "replication" in image:
        replication.count(ctx, None, image)
    if level >= backups.LEVEL:
        servers.follow(ctx, None, image)
    ctx.head.images += 1
    _record(ctx, command, image, packed, [], None)


def _set_derived_fields(ctx: Context, command: Command, before: Image | None, image: Image) -> None:
    """Set the fields that the registry derives for an image before it is stored: `replication` and `backup_of`."""
    undeleted = command.get("undeleted") if command["op"] == "update_image" else None
    replication.plan(ctx, before, image, undeleted)
    if ctx.head.format >= backups.LEVEL:
        backups.stamp(ctx, before, image, command.get("actor") or {})


def _set_listed_in(ctx: Context, image: Image, zones: list[str] | None) -> None:
    """Set the zones whose listings show the image; None means all zones. Refuse unknown and retired zones."""
    for zone in zones or ():
        require_zone(ctx, zone)
    if zones is None:
        image.pop("listed_in", None)
    else:
        image["listed_in"] = zones


def packed_row(ctx: Context, image: Image, before: Image | None = None) -> bytes:
    """Give the image the next revision, and return it packed for its change record. Raises Refused if it is too large.

    To make the image fit, old entries of `attribute_versions` are merged first. A change that adds no content is never
    too large, so that a full image can be deactivated, unprotected and made smaller.
    """
    image["revision"] = ctx.head.revision + 1
    packed = pack(image)
    if ctx.head.is_first_release:
        return packed
    limit = rules_at(ctx.head.level).image_bytes_max
    while len(packed) > limit:
        listed = len(image["attribute_versions"].keys() - {OTHERS})
        if not listed:
            break
        _merge_attribute_versions(image, kept=listed // 2)
        packed = pack(image)
    if len(packed) > limit and (before is None or _content_bytes(image) > _content_bytes(before)):
        raise Refused(
            "invalid",
            f"the image would have {len(packed)} bytes; {limit} are allowed: remove properties, members or locations",
        )
    return packed


def _content_bytes(image: Mapping[str, object]) -> int:
    return len(pack([image[name] for name in _CONTENT]))


def _new_image(ctx: Context, command: CreateImage, home_zone: str | None) -> Image:
    """Build the image that a create command describes, still without its number and revision."""
    image: Any = _BLANK | command["attributes"]
    now = ctx.head.time_us
    # A gateway that was disconnected sends the time at which it acknowledged the create; it is never in the future.
    image["created_at"] = image["updated_at"] = min(command.get("created_at", now), now)
    image["uuid"] = command["uuid"]
    image["home_zone"] = home_zone
    image["tags"] = command.get("tags") or []
    image["properties"] = command.get("properties") or {}
    image["locations"] = []
    image["members"] = {}
    image["attribute_versions"] = {}
    if command.get("created_at", now) > now:
        backups.keep_order(ctx, image, command["created_at"])
    return image  # type: ignore[no-any-return]


def _record(
    ctx: Context, command: Command, image: Image, packed: bytes | None, changed: list[str], before: Audience | None
) -> None:
    """Append an image's change record to the changefeed. `packed` is None for a delete.

    `before` describes who could see the image before the change; it is None if that has not changed.
    """
    fields: dict[str, object] = {
        "number": image["number"],
        "uuid": image["uuid"],
        "version": image["version"],
        "changed": changed,
    }
    if before is not None:
        fields["before"] = before
    if packed is None:
        ctx.record("image", command, {**fields, "deleted": True})
    else:
        ctx.record("image", command, fields, "image", packed)


# -- finding ------------------------------------------------------------------------------------------------------


def find_image(ctx: Context, ref: ImageRef, session: Session | None) -> tuple[bytes, Image]:
    """Return the stored row and the decoded image that `ref` names.

    Raises Refused if the image is unknown or deleted, or if the number and the UUID belong to different images.
    """
    number = _number_of(ctx, ref, session)
    packed = ctx.get(image_key(number))
    if packed is None:
        tombstone: Tombstone | None = ctx.row(tombstone_key(number))
        if tombstone is None:
            _refuse_archived(ctx, ref, number)
            raise Refused("image_not_found", f"no image has {_describe_ref(ref)}")
        _require_same(tombstone, ref)
        raise Refused(
            "image_deleted",
            f"the image with {_describe_ref(ref)} was deleted",
            number=number,
            uuid=tombstone["uuid"],
            version=tombstone["version"],
            revision=tombstone["revision"],
        )
    image = unpack_image(packed)
    _require_same(image, ref)
    return packed, image


def _refuse_archived(ctx: Context, ref: ImageRef, number: int) -> None:
    remains = archived.by_uuid(ctx.view, ref["uuid"]) if "uuid" in ref else None
    if remains is None:
        remains = archived.find(ctx.view, {"number": number})
    if remains is not None:
        _require_same(remains._asdict(), ref)
        raise Refused(
            "image_deleted", f"the image with {_describe_ref(ref)} was deleted", **remains._asdict(), version=None
        )


def _number_of(ctx: Context, ref: ImageRef, session: Session | None) -> int:
    if "sequence" in ref:
        return _created_by(ctx, ref["sequence"], session)
    number = ref.get("number")
    if "uuid" not in ref:
        assert number is not None
        return number
    packed_number = ctx.get(uuid_key(ref["uuid"]))
    if packed_number is not None:
        return int.from_bytes(packed_number, "big")
    # With a number, `_require_same` finds the mismatch.
    return NUMBER_MAX + 1 if number is None else number


def _created_by(ctx: Context, sequence: int, session: Session | None) -> int:
    if session is None:
        raise Refused("invalid", "an image is named by sequence only inside its gateway's session")
    stored = ctx.session_result(session["session"], sequence)
    if stored is not None and "ok" in stored.result:
        ok = stored.result["ok"]
        if "image" in ok and ok["version"] == 1:
            return ok["number"]
    raise Refused("image_not_found", f"operation {sequence} of this session created no image, or is too old to tell")


def _require_same(image: Mapping[str, object], ref: ImageRef) -> None:
    if ref.get("number", image["number"]) != image["number"] or ref.get("uuid", image["uuid"]) != image["uuid"]:
        raise Refused(
            "image_mismatch",
            f"{_describe_ref(ref)} are not the same image; name it by one of them",
            number=ref.get("number"),
            uuid=ref.get("uuid"),
        )


def _describe_ref(ref: ImageRef) -> str:
    return " and ".join(f"{kind} {value}" for kind, value in ref.items())


# -- stored results -----------------------------------------------------------------------------------------------


def without_images(ctx: Context, result: Result) -> Result:
    """Return a result as it is stored for retries: without copies of images."""
    kind = "ok" if "ok" in result else "error"
    kept: dict[str, Any] = cast(Any, result)[kind].copy()
    if "image" in kept:
        kept["image"] = None
    if "cause" in kept and not ctx.head.is_first_release:
        kept["cause"] = {name: value for name, value in kept["cause"].items() if name != "image"}
    if "results" in kept:
        kept["results"] = [without_images(ctx, inner) for inner in kept["results"]]
    return cast(Result, {kind: kept})


def with_current_images(ctx: Context, result: Result) -> Result:
    """Return a stored result for a retry: with the image in its current state, or None if it was deleted."""
    ((kind, body),) = result.items()
    current = dict(cast("Mapping[str, Any]", body))
    if "image" in current and "number" in current:
        current["image"] = read_image(ctx.view, current["number"])
    if "results" in current:
        current["results"] = [with_current_images(ctx, inner) for inner in current["results"]]
    return cast(Result, {kind: current})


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

    It conflicts only if one of the same attributes has changed since `base_version`. The first change in a new epoch
    records the version before it as `epoch_version`.
    """
    own_changes = predecessors.require_applied(ctx, command, session)
    packed, image = find_image(ctx, command["image"], session)
    if command.get("late_hashes"):
        hashed, names = late_hashes.filled(image, command)
        save_changed(ctx, command, packed, image, hashed, names, keeps_date=True)
        return _written(hashed)
    check_home_zone(ctx, command, image)
    wanted = dict(command.get("set") or {})
    unset = command.get("unset") or []
    base_version = command.get("base_version")
    if base_version is not None and base_version < image["version"]:
        members = [MEMBER_PREFIX + project for project in command.get("set_members") or ()]
        own_versions = {version for number, version in own_changes if number == image["number"]}
        _check_conflicts(image, wanted, [*unset, *members], base_version, own_versions)
    before = image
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
    _check_updated(ctx, before, image)
    if ctx.head.level >= 2 and command.get("remove_locations"):
        locations.check_last_copy(before, image)
    if ctx.head.level >= backups.LEVEL and "locations" in changed:
        servers.check_copies(before, image, command.get("actor") or {})
    if image.get("listed_in") != before.get("listed_in"):
        changed.append("listed_in")
    _update_import_flags(before, image, changed)
    keeps_date = changed == ["listed_in"] or ("imported" in image and "changed_here" not in image)
    save_changed(ctx, command, packed, before, image, changed, keeps_date=keeps_date)
    return _written(image)


def _update_import_flags(before: Image, image: Image, changed: list[str]) -> None:
    """Update an image's import flags after a change: clear those that no longer hold, and set `changed_here`.

    Additional copies and changes of `listed_in` don't count as a user's change.
    """
    if "owner" in changed:
        image.pop("ownerless", None)
    if image["locations"]:
        image.pop("without_data", None)
    if "imported" in image:
        removed_keys = {copy["key"] for copy in before["locations"]} - {copy["key"] for copy in image["locations"]}
        if any(map(is_borrowed, removed_keys)) or set(changed) - {"locations", "listed_in"}:
            image["changed_here"] = True


def _written(image: Image) -> ImageWritten:
    return {
        "number": image["number"],
        "uuid": image["uuid"],
        "version": image["version"],
        "revision": image["revision"],
        "image": image,
    }


def save_changed(
    ctx: Context,
    command: Command,
    packed: bytes,
    before: Image,
    image: Image,
    changed: list[str],
    *,
    keeps_date: bool = False,
    like: Image | None = None,
) -> None:
    """Store `image` as the next version of `before`, whose row is `packed`. `changed` names the attributes that differ.

    Raises Refused, before anything is written, if the image grows beyond its limit or its owner's quota. If `like` is
    given, the image takes its server and replicas from that version instead of `before`. Then quotas are not enforced,
    and no later update conflicts with this change.
    """
    _set_derived_fields(ctx, command, like or before, image)
    is_import = command["op"] in IMPORT_OPS or like is not None
    charged = charges(ctx, before, image, by_quota=not is_import)
    if image["revision"] <= ctx.epoch()["revision"]:
        image["epoch_version"] = image["version"]
    image["version"] += 1
    if not keeps_date:
        image["updated_at"] = ctx.time_us
    if not is_import:  # a user's pending write must not conflict with an import pass
        image["attribute_versions"].update(dict.fromkeys(changed, image["version"]))
    if len(image["attribute_versions"]) > ATTRIBUTE_VERSIONS_MAX:
        _merge_attribute_versions(image, kept=ATTRIBUTE_VERSIONS_MAX // 2)
    new = packed_row(ctx, image, before)
    ctx.next_revision()
    if is_compact(packed):  # only the migration converts a row
        row = kept_acts.carried_over(ctx, image["number"], packed, compact_row(image))
        ctx.replace(image_key(image["number"]), packed, row)
        ctx.reindex(image["number"], before, image)
    else:
        ctx.replace(image_key(image["number"]), packed, new)
    for project in charged:
        ctx.charge(project)
    if "replication" in image or "replication" in before:
        replication.count(ctx, before, image)
    if ctx.head.format >= backups.LEVEL:
        servers.follow(ctx, before, image)
    if ctx.layout is PLAIN:
        _reindex_plain(ctx, before, image, changed)
    seen_by = audience(before, ctx.head.level)
    has_same_audience = seen_by == audience(image, ctx.head.level)
    _record(ctx, command, image, new, changed, None if has_same_audience else seen_by)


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
        image["locations"] = locations.removed(image, gone, None if ctx.head.is_first_release else command.get("actor"))
    image["locations"] = locations.added(ctx, image, new, command.get("actor"))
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


def _check_updated(ctx: Context, before: Image, image: Image) -> None:
    """Refuse an update whose result is invalid, such as a forbidden status transition, changed data or exceeded
    limit.
    """
    was = before["status"]
    status = image["status"]
    rules = rules_at(ctx.head.level)
    if status != was and status not in _TRANSITIONS[was]:
        raise Refused("invalid_transition", f"status cannot change from {was} to {status}", status=was)
    if was in ("active", "deactivated") and _data_differ(before, image):
        raise Refused(
            "data_already_there",
            f"the image has its data already; {', '.join(_DATA_ATTRIBUTES)} of an {was} image do not change",
            status=was,
        )
    if not ctx.head.is_first_release:
        locations.check_data(before, image)
    if was != "queued" and _formats(before) != _formats(image) and not ctx.head.is_first_release:
        raise Refused("data_already_there", f"formats change only while an image is queued; it is {was}", status=was)
    if status == "active" and not image["locations"] and "lost_with" not in image and "without_data" not in image:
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


def _merge_attribute_versions(image: Image, kept: int) -> None:
    """Shrink `attribute_versions` by merging all but its `kept` newest entries into OTHERS.

    This can cause false conflicts, but hides no real one.
    """
    versions = image["attribute_versions"]
    oldest_first = sorted((version, name) for name, version in versions.items() if name != OTHERS)
    for version, name in oldest_first[: len(oldest_first) - kept]:
        del versions[name]
        versions[OTHERS] = max(versions.get(OTHERS, 1), version)


def _reindex_plain(ctx: Context, before: Image, image: Image, changed: list[str]) -> None:
    moving = INDEXED.intersection([*changed, "updated_at"])
    plan = plan_of_changed(moving, any(name.startswith(MEMBER_PREFIX) for name in changed))
    old = set(index_keys(before, plan))
    new = set(index_keys(image, plan))
    for key in sorted(old - new):
        ctx.delete_derived(key)
    ctx.put_index_keys(sorted(new - old))


# -- delete -------------------------------------------------------------------------------------------------------


def delete_image(ctx: Context, command: DeleteImage, session: Session | None = None) -> ImageRemoved:
    """Replace an image by a tombstone. A delete overrides concurrent changes, so `base_version` is ignored."""
    predecessors.require_applied(ctx, command, session)
    _, image = find_image(ctx, command["image"], session)
    check_home_zone(ctx, command, image)
    if image["protected"]:
        raise Refused("protected", f"image {image['number']} is protected; unprotect it first", number=image["number"])
    number = image["number"]
    remove(ctx, image)
    is_rotated = False
    if ctx.head.format >= backups.LEVEL:
        is_rotated = servers.deleted(ctx, command, image)
    image["version"] += 1
    image["revision"] = ctx.next_revision()
    ctx.insert(tombstone_key(number), pack(_tombstone(ctx, image)))
    ctx.head.tombstones += 1
    _record(ctx, command, image, None, ["status"], audience(image, ctx.head.level))
    removed = ImageRemoved(number=number, uuid=image["uuid"], version=image["version"], revision=image["revision"])
    if is_rotated and session is not None and ctx.head.level >= standing.LEVEL:
        removed["rotated"] = True  # a restored registry may get this delete before the newer backup
    return removed


def remove(ctx: Context, image: Image) -> None:
    """Remove an image's row, its rows in the listing indexes, and its share of the totals of projects and rules."""
    for project in charges(ctx, image, None):
        ctx.charge(project)
    replication.count(ctx, image, None)
    row = ctx.get(image_key(image["number"]))
    assert row is not None
    ctx.delete(image_key(image["number"]))
    kept_acts.move_out(ctx, image["number"], row)
    if is_compact(row):
        ctx.reindex(image["number"], image, None)
    if ctx.layout is PLAIN:
        for key in index_keys(image):
            ctx.delete_derived(key)
    ctx.head.images -= 1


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
    if "imported" in image and ctx.head.level >= backups.LEVEL:
        tombstone["marks"] = image["imported"]
    return tombstone
