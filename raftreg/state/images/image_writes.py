"""Stores new, changed and removed images: their rows, indexes, totals and change records."""

from __future__ import annotations

from collections.abc import Mapping

from raftreg.state import zone_rights
from raftreg.state.context import Context, Refused
from raftreg.state.copies import replication
from raftreg.state.encoding.image_rows import compact_row
from raftreg.state.encoding.index_definitions import audience
from raftreg.state.encoding.tables import image_key, pack, u64, uuid_key
from raftreg.state.history import kept_acts
from raftreg.state.ids.allocator import check_claim
from raftreg.state.images import withdrawals
from raftreg.state.images.projects import update_exemption, updated_usage
from raftreg.state.limits import ATTRIBUTE_VERSIONS_MAX
from raftreg.state.schema import IMPORT_OPS, Audience, Command, CreateImage, Image, ImportImage, OfferCopy, Session
from raftreg.state.servers import backups
from raftreg.state.servers import changes as servers
from raftreg.state.validators.image_rules import IMAGE_RULES

OTHERS = "*"
"""The key in `attribute_versions` that stands for all unlisted attributes. Without this key, their version is 1."""

# The parts of an image that count as its content: a change that doesn't enlarge them passes the size limit.
_CONTENT = ("name", "owner", "os_hash_value", "tags", "properties", "locations", "members")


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

    `like` is an earlier version of the image that the registry has lost. With it, `backup_of` and `replication` carry
    over from that version, and the caller must have checked the number.
    """
    _authorize_and_derive(ctx, command, None, image, like)
    charged = updated_usage(ctx, None, image, by_quota=command["op"] == "create_image")
    if number is not None and like is None:
        check_claim(ctx, command, number, session)
    image["number"] = ctx.head.next_id if number is None else number
    packed = pack_next_revision(ctx, image)
    if number is None:
        number = ctx.issue_ids(1)
    ctx.next_revision()
    ctx.insert(image_key(number), compact_row(image))
    ctx.reindex(number, None, image)
    ctx.put_derived(uuid_key(image["uuid"]), u64(number))
    for project in charged:
        ctx.save_project(project)
    if "replication" in image:
        replication.update_sums(ctx, None, image)
    servers.update_backups(ctx, None, image)
    ctx.head.images += 1
    record_change(ctx, command, image, packed, [], None)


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

    Raises Refused, before anything is written, if the image grows beyond its size limit or its owner's quota. If `like`
    is given, `backup_of` and `replication` carry over from that image instead of `before`. With `like`, and for imports
    from Glance, quotas are not enforced, and no later update conflicts with this change.
    """
    _authorize_and_derive(ctx, command, before, image, like or before)
    is_import = command["op"] in IMPORT_OPS or like is not None
    charged = updated_usage(ctx, before, image, by_quota=not is_import)
    if image["revision"] <= ctx.epoch()["revision"]:
        image["epoch_version"] = image["version"]
        image.pop("resent", None)
    if command["op"] == "update_image":
        withdrawals.record_resent(command, before, image, changed)
    image["version"] += 1
    if not keeps_date:
        image["updated_at"] = ctx.time_us
    if not is_import:  # a user's pending write must not conflict with an import pass
        image["attribute_versions"].update(dict.fromkeys(changed, image["version"]))
    if len(image["attribute_versions"]) > ATTRIBUTE_VERSIONS_MAX:
        _merge_attribute_versions(image, kept=ATTRIBUTE_VERSIONS_MAX // 2)
    new = pack_next_revision(ctx, image, before)
    ctx.next_revision()
    row = kept_acts.carry_over(ctx, image["number"], packed, compact_row(image))
    ctx.replace(image_key(image["number"]), packed, row)
    ctx.reindex(image["number"], before, image)
    for project in charged:
        ctx.save_project(project)
    update_exemption(ctx, before, image)
    if "replication" in image or "replication" in before:
        replication.update_sums(ctx, before, image)
    servers.update_backups(ctx, before, image)
    seen_by = audience(before)
    has_same_audience = seen_by == audience(image)
    record_change(ctx, command, image, new, changed, None if has_same_audience else seen_by)


def remove(ctx: Context, image: Image) -> None:
    """Remove an image's row, its rows in the listing indexes, and its share of the totals of projects and rules."""
    for project in updated_usage(ctx, image, None):
        ctx.save_project(project)
    update_exemption(ctx, image, None)
    replication.update_sums(ctx, image, None)
    row = ctx.get(image_key(image["number"]))
    assert row is not None
    ctx.delete(image_key(image["number"]))
    kept_acts.move_out(ctx, image["number"], row)
    ctx.reindex(image["number"], image, None)
    ctx.head.images -= 1


def pack_next_revision(ctx: Context, image: Image, before: Image | None = None) -> bytes:
    """Give the image the next revision, and return it packed for its change record. Raises Refused if it is too large.

    To make the image fit, old entries of `attribute_versions` are merged first. A change that adds no content is never
    too large, so that a full image can be deactivated, unprotected and made smaller.
    """
    image["revision"] = ctx.head.revision + 1
    packed = pack(image)
    limit = IMAGE_RULES.image_bytes_max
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


def record_change(
    ctx: Context, command: Command, image: Image, packed: bytes | None, changed: list[str], before: Audience | None
) -> None:
    """Append an image's change record to the changefeed. `packed` is the encoded image, or None for a delete.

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


def _authorize_and_derive(
    ctx: Context, command: Command, before: Image | None, image: Image, like: Image | None
) -> None:
    """Refuse a write that the restriction of the sender's zone forbids, and set the derived fields from `like`."""
    sender = zone_rights.restricted_sender(ctx, command)
    if sender:
        zone_rights.check_write(sender, before, image)
    _set_derived_fields(ctx, command, like, image)
    if sender:
        zone_rights.check_server(sender, before, image)


def _set_derived_fields(ctx: Context, command: Command, before: Image | None, image: Image) -> None:
    """Set the fields that the registry derives for an image before it is stored: `replication` and `backup_of`."""
    undeleted = command.get("undeleted") if command["op"] == "update_image" else None
    replication.plan(ctx, before, image, undeleted)
    backups.set_backup_of(ctx, before, image, command.get("actor") or {})


def _content_bytes(image: Mapping[str, object]) -> int:
    return len(pack([image[name] for name in _CONTENT]))


def _merge_attribute_versions(image: Image, kept: int) -> None:
    """Shrink `attribute_versions` by merging all but its `kept` newest entries into OTHERS.

    This can cause false conflicts, but hides no real one.
    """
    versions = image["attribute_versions"]
    oldest_first = sorted((version, name) for name, version in versions.items() if name != OTHERS)
    for version, name in oldest_first[: len(oldest_first) - kept]:
        del versions[name]
        versions[OTHERS] = max(versions.get(OTHERS, 1), version)
