"""The commands with which a zone imports the images of a Glance in passes, and then finishes or withdraws each import.

Every command can be repeated. Until its import is finished, an image *follows* the Glance of its home zone: each pass
updates it, unless a user has changed it here. A *mark* identifies the version of Glance's record that a pass has seen.
Data that still belong to Glance are *borrowed*.

Another zone with the same image only adds its copies and its listing. A withdrawn image leaves nothing but its change
records, so its UUID is free again. Its number is not: it was issued singly, outside any block.

An export makes an image an unfinished import too: it follows the Glance that has it now, which may share its data.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple, cast

from raftreg.state.context import Context, Refused
from raftreg.state.copies import places
from raftreg.state.encoding.image_rows import read_image, unpack_image
from raftreg.state.encoding.index_definitions import audience
from raftreg.state.encoding.indexes import number_with_data
from raftreg.state.encoding.tables import (
    View,
    ended_history_key,
    history_key,
    image_key,
    import_key,
    pack,
    prefix_end,
    tombstone_key,
    unpack,
    uuid_key,
)
from raftreg.state.history import archived
from raftreg.state.images import image_lookup, image_writes, locations
from raftreg.state.images.projects import updated_usage
from raftreg.state.queries import is_retired
from raftreg.state.schema import (
    Audience,
    FinishImport,
    Image,
    ImportImage,
    ImportOutcome,
    ImportStep,
    Location,
    NewLocation,
    Tombstone,
    UnfinishedImport,
    WithdrawImport,
)
from raftreg.state.servers import changes as servers
from raftreg.state.validators.image_rules import (
    ATTRIBUTES,
    DEFAULTS,
    LISTING_ZONES_MAX,
    LOCATIONS_MAX,
    MEMBER_PREFIX,
    PROPERTY_PREFIX,
    canonical_uuid,
    is_borrowed,
)
from raftreg.state.zones.registration import refuse_retired, require_zone

_WITH_DATA = ("active", "deactivated")
_HASHES = ("checksum", "os_hash_algo", "os_hash_value")
_GLANCE_QUIRKS = ("spelling", "ownerless", "without_data")
_COMPARED = (*ATTRIBUTES, "created_at", "updated_at", "tags")
_SET_BY_GLANCE = ("created_at", "updated_at", "size", "virtual_size", *_HASHES)


class _Plan(NamedTuple):
    """The effect that importing one image will have: `image` replaces `before`, which is None for a new image."""

    outcome: ImportOutcome
    before: Image | None
    image: Image
    differs: list[str]


# -- import -------------------------------------------------------------------------------------------------------


def import_image(ctx: Context, command: ImportImage) -> ImportStep:
    """Create, update or merge an image from Glance's record. Quotas are not enforced, since the image already exists in
    Glance.
    """
    outcome, before, image, differs = _plan(ctx, command)
    if before is None:
        image_writes.save_new(ctx, command, image)
    elif image != before:
        _save(ctx, command, before, image)
    was_marked = before is not None and command["zone"] in before.get("imported", ())
    if command["zone"] in image.get("imported", ()) and not was_marked:
        ctx.insert(import_key(command["zone"], image["uuid"]), pack(image["number"]))
    return _step_result(ctx, image["uuid"], image["number"], outcome, differs)


def try_import(view: View, command: ImportImage) -> ImportStep:
    """Do a dry run of `import_image`: return its result or raise Refused, without changing the state."""
    ctx = Context(view)
    outcome, before, image, differs = _plan(ctx, command)
    updated_usage(ctx, before, image, by_quota=False)
    image_writes.pack_next_revision(ctx, image, before)
    return _step_result(ctx, image["uuid"], image["number"] or None, outcome, differs)


def _plan(ctx: Context, command: ImportImage) -> _Plan:
    zone = command["zone"]
    given = command["image"].get("locations", [])
    require_zone(ctx, zone)
    if any(location["zone"] != zone for location in given):
        raise Refused("forbidden", f"an import of zone {zone} can name data in that zone only")
    record = _image_of(ctx, command)
    taken = ctx.get(uuid_key(record["uuid"]))
    if taken is None and archived.by_uuid(ctx.view, record["uuid"]) is None and not command.get("exported"):
        return _Plan("created", None, _add_copies(ctx, None, record, given), [])
    _, before = image_lookup.find_image(ctx, {"uuid": record["uuid"]}, None)
    if command.get("exported"):
        return _plan_exported(ctx, command, before, record)
    start = before
    if command.get("replace") and before["home_zone"] == zone:
        start = _with_import_joined(_with_borrowed_keys(ctx, command, before), command)
        start.pop("changed_here", None)
    mark = start.get("imported", {}).get(zone)
    if mark is None or before["home_zone"] != zone:
        return _plan_merge(ctx, command, before, record)
    if "changed_here" in start:
        if mark != command["mark"]:
            raise Refused(
                "changed_here",
                "the image was changed both in Glance and here; it stays as it is here",
                attributes=_differences(before, record),
            )
        return _Plan("unchanged", before, before, [])
    image = _add_copies(ctx, start, _marked(_updated_from(start, record), command), given)
    return _Plan("unchanged" if image == before else "updated", before, image, [])


def _plan_exported(ctx: Context, command: ImportImage, before: Image, record: Image) -> _Plan:
    """Plan the import of `record`, which an export of the image `before` has created in Glance.

    If the exporting zone is the image's home, the image is flagged `changed_here` as long as it differs from the
    record.
    """
    zone = command["zone"]
    image = _with_borrowed_keys(ctx, command, before)
    differs = [name for name in _differences(_exportable(before), _exportable(record)) if name not in _SET_BY_GLANCE]
    if before["home_zone"] == zone or zone in before.get("imported", ()):
        image = _with_import_joined(image, command)
    if before["home_zone"] == zone and differs:
        image["changed_here"] = True
    elif before["home_zone"] == zone:
        image.pop("changed_here", None)
    return _Plan("unchanged" if image == before else "updated", before, image, differs)


def _exportable(image: Image) -> Mapping[str, Any]:
    """Return the image reduced to what survives an export to Glance, for comparisons.

    Glance accepts no `os_glance` properties, sets the timestamps of members itself, and has members only for shared
    images.
    """
    members = image["members"] if image["visibility"] == "shared" else {}
    return {
        **image,
        "tags": sorted(image["tags"]),
        "members": {name: member["status"] for name, member in members.items()},
        "properties": {name: value for name, value in image["properties"].items() if not name.startswith("os_glance")},
    }


def _with_import_joined(before: Image, command: ImportImage) -> Image:
    """Return a copy of the image that is marked as an unfinished import of the command's zone.

    If that zone was not importing the image yet, the copy is also flagged as `exported`.
    """
    zone = command["zone"]
    marks = before.get("imported", {})
    image: Image = {**before, "imported": {**marks, zone: command["mark"]}}
    if zone not in marks:
        image["exported"] = True
    return image


def _with_borrowed_keys(ctx: Context, command: ImportImage, before: Image) -> Image:
    """Return a copy of the image in which the zone's data that now belong to Glance have the key `*.borrowed.*` instead
    of `*.owned.*`.

    The command's record names these keys. Gateways never delete borrowed data.
    """
    named = (copy["key"] for copy in command["image"].get("locations", ()) if is_borrowed(copy["key"]))
    keys = {key.replace(".borrowed.", ".owned.", 1): key for key in named}
    zone = command["zone"]
    return {
        **before,
        "locations": [_renamed(ctx, copy, keys) if copy["zone"] == zone else copy for copy in before["locations"]],
    }


def _image_of(ctx: Context, command: ImportImage) -> Image:
    """Convert the command's Glance record to a new image, still without number and locations."""
    given = command["image"]
    zone = command["zone"]
    members = {project: {"can_share": False, **member} for project, member in given.get("members", {}).items()}
    # Changefeed consumers keep the highest version of a UUID. This version is above that of any withdrawn image.
    version = ctx.head.revision + 1
    image = {
        "number": 0,
        "version": version,
        "revision": 0,
        "home_zone": zone,
        **DEFAULTS,
        "tags": [],
        "properties": {},
        **given,
        "uuid": canonical_uuid(given["uuid"]),
        "locations": [],
        "members": members,
        "attribute_versions": {},
        "listed_in": [zone],
        "imported": {zone: command["mark"]},
    }
    if image["uuid"] != given["uuid"]:
        image["spelling"] = given["uuid"]
    if image["owner"] is None:
        image["ownerless"] = True
    return cast(Image, image)


def _updated_from(before: Image, record: Image) -> Image:
    """Return the image updated from Glance's `record`, keeping hashes that were computed here and that Glance lacks.

    Raises Refused if Glance has other data now, or if the owner changes while several zones import the image.
    """
    fields: Mapping[str, Any] = record
    taken = {name: fields[name] for name in (*_COMPARED, "properties", "members", *_GLANCE_QUIRKS) if name in fields}
    if before["status"] in _WITH_DATA and before["locations"]:
        if (
            record["status"] not in _WITH_DATA
            or record["size"] != before["size"]
            or not all(_compare_hashes(before, record))
        ):
            raise Refused("data_already_there", "the image has other data in Glance now; withdraw it, and import again")
        if record["checksum"] is None:
            del taken["checksum"]
        if record["os_hash_value"] is None:
            del taken["os_hash_algo"], taken["os_hash_value"]
    if len(before["imported"]) > 1 and record["owner"] != before["owner"]:
        raise Refused("uuid_taken", "the image has another owner in Glance now, and another zone has imported it too")
    return cast(Image, {name: value for name, value in before.items() if name not in _GLANCE_QUIRKS} | taken)


def _plan_merge(ctx: Context, command: ImportImage, before: Image, record: Image) -> _Plan:
    """Plan the import of a record whose UUID belongs to an existing image that this zone's Glance does not control.

    The zone only adds its copies and its listing. Raises Refused unless both are evidently the same image.
    """
    zone = command["zone"]
    given = command["image"].get("locations", [])
    is_new = zone not in before.get("imported", ())
    here = {_store_and_name(location) for location in before["locations"] if location["zone"] == zone}
    exists = is_new and (before["home_zone"] == zone or any(_store_and_name(location) in here for location in given))
    differs = _differences(before, record)
    hashes = list(_compare_hashes(before, record))
    wrong: list[str] = [name for name in ("owner", "size", "disk_format", "container_format") if name in differs]
    if not all(hashes):
        wrong.append("hash")
    is_proven = hashes and before["status"] in _WITH_DATA and record["status"] in _WITH_DATA
    if wrong or not (exists or is_proven or _is_from_same_glance(ctx, command, before, record)):
        why = f"another {' and '.join(wrong)}" if wrong else "no hash shows that both have the same data"
        raise Refused(
            "uuid_taken",
            f"image {before['number']} has this UUID too, and {why}; give one of them a new UUID",
            uuid=before["uuid"],
            number=before["number"],
        )
    differs = [name for name in differs if name not in _HASHES]
    if exists:
        return _Plan("exists", before, before, differs)
    image = _marked(before, command)
    if "imported" not in before:
        image["outlives_import"] = True
    if is_new and zone not in image.get("listed_in", [zone]):
        image["listed_in"] = [*image["listed_in"], zone]
    if max(len(image["imported"]), len(image.get("listed_in", ()))) > LISTING_ZONES_MAX:
        raise Refused("invalid", f"{LISTING_ZONES_MAX} zones have this image; finish their imports and make it global")
    image = _add_copies(ctx, before, image, given)
    is_first = "without_data" in before and image["locations"] and "outlives_import" not in image
    if is_first and before["created_at"] == record["created_at"]:
        image["home_zone"] = zone  # otherwise its only data would count as a copy in another zone
    if is_new:
        return _Plan("merged", before, image, differs)
    return _Plan("unchanged" if image == before else "updated", before, image, differs)


def _is_from_same_glance(ctx: Context, command: ImportImage, before: Image, record: Image) -> bool:
    """Return whether the existing image and the record evidently come from the same Glance.

    They do if a zone has imported an identical record, or if creation time and status match and the image already has
    all of the record's data.
    """
    is_alike = (before["created_at"], before["status"]) == (record["created_at"], record["status"])
    is_same = is_alike and all(
        any(old["key"] == new["key"] or places.is_same_object(ctx.view, old, new) for old in before["locations"])
        for new in command["image"].get("locations", ())
    )
    return is_same or command["mark"] in before.get("imported", {}).values()


def _marked(image: Image, command: ImportImage) -> Image:
    """Return a copy of the image that records which version (`mark`) of Glance's record the zone has imported.

    The zone's locations of Glance-owned data are dropped if the record no longer names them.
    """
    zone = command["zone"]
    named = {location["key"] for location in command["image"].get("locations", ())}
    kept = [copy for copy in image["locations"] if copy["key"] in named or not _is_borrowed_in(zone, copy)]
    return {**image, "imported": {**image.get("imported", {}), zone: command["mark"]}, "locations": kept}


def _add_copies(ctx: Context, before: Image | None, image: Image, given: list[NewLocation]) -> Image:
    """Add the `given` locations to `image`, and return it. Their missing sizes and hashes are taken from the image."""
    had_data = before is not None and before["status"] in _WITH_DATA
    present = {location["key"]: location["zone"] for location in image["locations"]}
    if any(present.get(location["key"], location["zone"]) != location["zone"] for location in given):
        raise Refused("data_key_taken", "another zone has a copy under the same key; each needs a key of its own")
    known = {"size": image["size"], "md5": image["checksum"], "sha512": locations.sha512_of(image)}
    new = [
        cast(NewLocation, known | {name: value for name, value in location.items() if value is not None})
        for location in places.without_duplicates(ctx.view, given, image["locations"])
        if not (had_data and location["key"] in present)
    ]
    image["locations"] = locations.with_added(ctx, image, new, None)
    if len(image["locations"]) > LOCATIONS_MAX:
        raise Refused("invalid", f"the image would have more than {LOCATIONS_MAX} locations")
    locations.check_data(before, image)
    image.pop("without_data", None)
    if new:
        image.pop("lost_with", None)
    elif image["status"] in _WITH_DATA and not image["locations"] and "lost_with" not in image:
        image["without_data"] = True
    return image


def _compare_hashes(image: Image, other: Image) -> Iterator[bool]:
    """Compare the hashes of two images: yield whether they are equal, for each algorithm that both images have."""
    pairs = [(image["checksum"], other["checksum"]), (locations.sha512_of(image), locations.sha512_of(other))]
    if image["os_hash_algo"] == other["os_hash_algo"]:
        pairs.append((image["os_hash_value"], other["os_hash_value"]))
    return (first == second for first, second in pairs if first and second)


def _store_and_name(location: Location | NewLocation) -> tuple[str, str]:
    """Return a location's data store and object name. Unlike its key, they stay the same when the zone takes the data
    over from Glance.
    """
    return location["store"], location["key"].partition(".")[2].partition(".")[2] or location["key"]


def _is_borrowed_in(zone: str, location: Location) -> bool:
    return location["zone"] == zone and is_borrowed(location["key"])


def _differences(old: Mapping[str, Any], new: Mapping[str, Any], more: tuple[str, ...] = ()) -> list[str]:
    """Return the names of the attributes, properties and members in which two images differ, as in change records."""
    names = [name for name in (*_COMPARED, *more) if old.get(name) != new.get(name)]
    for prefix, part in ((PROPERTY_PREFIX, "properties"), (MEMBER_PREFIX, "members")):
        names += [prefix + name for name in old[part] | new[part] if old[part].get(name) != new[part].get(name)]
    return names


def _save(ctx: Context, command: ImportImage | WithdrawImport | FinishImport, before: Image, image: Image) -> None:
    packed = ctx.get(image_key(before["number"]))
    assert packed is not None
    changed = _differences(before, image, ("home_zone", "locations", "listed_in", "imported", *_GLANCE_QUIRKS))
    image_writes.save_changed(ctx, command, packed, before, image, changed, keeps_date=True)


def _step_result(
    ctx: Context, uuid: str, number: int | None, outcome: ImportOutcome, differs: list[str] | None = None
) -> ImportStep:
    return {"uuid": uuid, "number": number, "outcome": outcome, "differs": differs or [], "revision": ctx.head.revision}


# -- the end of an import -----------------------------------------------------------------------------------------


def finish_import(ctx: Context, command: FinishImport) -> ImportStep:
    """Finish a zone's import of an image: Glance no longer updates it, and the import can no longer be withdrawn.

    Data borrowed from Glance get the new keys that the command names.
    """
    zone = command["zone"]
    uuid = command["uuid"]
    number: int | None = ctx.row(import_key(zone, uuid))
    if number is None:
        return _step_result(ctx, uuid, None, "unchanged")
    before = read_image(ctx.view, number)
    if before is None:
        tombstone: Tombstone = ctx.row(tombstone_key(number))
        tombstone.pop("imported", None)
        ctx.put(tombstone_key(number), pack(tombstone))
    else:
        image = _unmarked({**before, "outlives_import": True}, zone)
        keys = command.get("keys", {})
        image["locations"] = [
            _renamed(ctx, copy, keys) if copy["zone"] == zone else copy for copy in image["locations"]
        ]
        _save(ctx, command, before, image)
    ctx.delete(import_key(zone, uuid))
    return _step_result(ctx, uuid, number, "finished")


def _renamed(ctx: Context, location: Location, keys: Mapping[str, str]) -> Location:
    key = keys.get(location["key"])
    if key is None:
        return location
    if number_with_data(ctx.view, key) is not None:
        raise Refused("data_key_taken", f"an image has data under key {key} already", key=key)
    return {**location, "key": key}


def withdraw_import(ctx: Context, command: WithdrawImport) -> ImportStep:
    """Undo a zone's unfinished import of an image.

    The image or its tombstone is removed entirely, unless another zone has it too. That needs `force` if a user has
    changed or deleted the image.
    """
    zone = command["zone"]
    uuid = command["uuid"]
    refuse_retired(ctx, zone)
    number: int | None = ctx.row(import_key(zone, uuid))
    if number is None:
        return _step_result(ctx, uuid, None, "unchanged")
    image = read_image(ctx.view, number)
    if image is not None and (len(image["imported"]) > 1 or "outlives_import" in image):
        _save(ctx, command, image, _without_zone(ctx.view, image, zone))
    elif (image is None or "changed_here" in image) and not command.get("force"):
        done = "deleted" if image is None else "changed"
        raise Refused("changed_here", f"a user has {done} the image here; export that first, or withdraw it by force")
    elif image is None:
        _withdraw_deleted(ctx, command, ctx.row(tombstone_key(number)))
    else:
        image_writes.remove(ctx, image)
        servers.update_backups(ctx, image, None)
        _forget(ctx, command, image, audience(image))
    ctx.delete(import_key(zone, uuid))
    return _step_result(ctx, uuid, number, "withdrawn")


def _unmarked(before: Image, zone: str) -> Image:
    image: Image = {**before, "imported": {name: mark for name, mark in before["imported"].items() if name != zone}}
    if image["home_zone"] == zone:
        image.pop("exported", None)
    if not image["imported"]:
        del image["imported"]
        image.pop("changed_here", None)
        image.pop("outlives_import", None)
        image.pop("exported", None)
    return image


def _without_zone(view: View, before: Image, zone: str) -> Image:
    """Return the image as it is after `zone` has withdrawn its import: without that zone's Glance-owned locations, and
    with another home zone if possible.

    Raises Refused if that would remove its last permanent copy.
    """
    image = _unmarked(before, zone)
    image["locations"] = [location for location in before["locations"] if not _is_borrowed_in(zone, location)]
    ordinary = [location for location in image["locations"] if "prefetched" not in location]
    if image["locations"] != before["locations"] and not ordinary:
        raise Refused("last_copy", "another zone has this image too, and no data of its own; copy them there first")
    if others := [name for name in image.get("listed_in", ()) if name != zone]:
        image["listed_in"] = others
    if image["home_zone"] == zone:
        heirs = [*image.get("imported", ()), *(location["zone"] for location in ordinary)]
        eligible = (heir for heir in heirs if heir and heir != zone and not is_retired(view, heir))
        image["home_zone"] = next(eligible, zone)
    return image


def _withdraw_deleted(ctx: Context, command: WithdrawImport, tombstone: Tombstone) -> None:
    if "imported" not in tombstone:
        return
    tombstone["imported"].remove(command["zone"])
    if tombstone["imported"]:
        ctx.put(tombstone_key(tombstone["number"]), pack(tombstone))
        return
    ctx.delete(tombstone_key(tombstone["number"]))
    ctx.delete(ended_history_key(tombstone["revision"]))
    ctx.head.tombstones -= 1
    seen_by: Audience = {"owner": tombstone["owner"], "visibility": tombstone["visibility"], "members": []}
    _forget(ctx, command, tombstone, seen_by)


def _forget(ctx: Context, command: WithdrawImport, row: Image | Tombstone, seen_by: Audience) -> None:
    """Free the UUID of a withdrawn image, delete its history, and append its last change record."""
    ctx.delete_derived(uuid_key(row["uuid"]))
    ctx.delete(history_key(row["number"]))
    ctx.next_revision()
    fields = {"number": row["number"], "uuid": row["uuid"], "version": row["version"] + 1, "changed": ["status"]}
    ctx.record("image", command, {**fields, "before": seen_by, "deleted": True, "withdrawn": True})


# -- reading ------------------------------------------------------------------------------------------------------


def unfinished(
    view: View, zone: str, after: str | None, rows_max: int, bytes_max: int
) -> tuple[list[UnfinishedImport], str | None]:
    """Return a page of the zone's unfinished imports from Glance, ordered by UUID, and the next `after`, or None at the
    end.
    """
    start = import_key(zone) if after is None else import_key(zone, after) + b"\x00"
    page: list[UnfinishedImport] = []
    size = 0
    for _, value in view.scan(start, prefix_end(import_key(zone))):
        if len(page) == rows_max or size >= bytes_max:
            return page, page[-1]["uuid"]
        live = view.get(image_key(unpack(value)))
        packed = live or view.get(tombstone_key(unpack(value))) or b""
        row = unpack_image(packed) if live else unpack(packed)
        size += len(packed)
        marks: Any = row.get("imported" if live else "marks", {})
        item: UnfinishedImport = {
            "uuid": row["uuid"],
            "number": row["number"],
            "mark": marks.get(zone),
            "state": "imported",
            "locations": [copy for copy in row["locations"] if copy["zone"] == zone and "prefetched" not in copy],
        }
        if not live:
            item["state"] = "deleted"
        elif "changed_here" in row:
            item["state"] = "changed"
        if "exported" in row and row["home_zone"] == zone:
            item["exported"] = True
        page.append(item)
    return page, None
