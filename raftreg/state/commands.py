"""The table of the registry's commands (`COMMANDS`), and the validation that follows from it.

The API validates each command before it is proposed, and apply validates it again. The wording of refusals is part of
the stored format, since sessions and idempotency rows store them. So it must not depend on the release of Python or of
a library: values are quoted with `values.short_repr`, and the messages of their exceptions are never used.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import cache, partial
from typing import Any

from raftreg.model.commands import NONCE_BYTES, NONCE_LEVEL
from raftreg.model.feature_levels import FEATURE_LEVEL_MIN, NARROWED_ACCESS_LEVEL, WITHDRAWALS_LEVEL
from raftreg.state import schema
from raftreg.state.context import Context, Refused
from raftreg.state.copies.deletions import confirm_deletions
from raftreg.state.copies.holdings import report_holdings
from raftreg.state.copies.offers import offer_copy
from raftreg.state.copies.prefetched import set_prefetched
from raftreg.state.copies.rules import apply_rules, set_rule
from raftreg.state.encoding import tables
from raftreg.state.history.archiving import add_archive_file, archive_images, expire_archive
from raftreg.state.history.compaction import compact_changes
from raftreg.state.idempotency import expire_keys
from raftreg.state.ids.allocator import allocate_ids, grant_block, seal_blocks
from raftreg.state.ids.epochs import begin_epoch
from raftreg.state.images.image_commands import create_image, delete_image, update_image
from raftreg.state.images.imports import finish_import, import_image, withdraw_import
from raftreg.state.images.metadefs import set_metadef
from raftreg.state.images.projects import set_quota
from raftreg.state.levels import raise_level
from raftreg.state.limits import (
    ATOMIC_OPERATIONS_MAX,
    BLOCK_SIZE_MAX,
    ENDPOINT_CHARS_MAX,
    EPOCH_IDS,
    EPOCH_MAX,
    HASH_BYTES,
    IDS_PER_COMMAND_MAX,
    MARK_CHARS_MAX,
    PAYLOAD_BYTES_MAX,
    REVOCABLE,
    REVOCABLE_WITH_ACCESS,
    SIGNATURE_BYTES_MAX,
)
from raftreg.state.schema import Atomic, AtomicDone, Command, CreateImage, Ok, Result
from raftreg.state.servers.handlers import forget_servers, record_drill, report_servers, set_doubts, set_places
from raftreg.state.validators import fields
from raftreg.state.validators.definitions import check_definition, check_name
from raftreg.state.validators.image_rules import (
    IMAGE_RULES,
    NAME_CHARS_MAX,
    SESSION_RULES,
    TIME_US_MAX,
    check_listed_in,
    check_location_keys,
    check_locations,
    check_new_keys,
    check_prefetched,
    check_record,
)
from raftreg.state.validators.rule_format import check_rule
from raftreg.state.validators.values import (
    Check,
    Invalid,
    boolean,
    check_list,
    identifier,
    integer,
    map_of,
    octets,
    one_of,
    or_null,
    short_repr,
    text,
    uuid,
)
from raftreg.state.zones.dead_gateways import register_gateway
from raftreg.state.zones.registration import register_zone, set_zone_lease
from raftreg.state.zones.restrictions import recover_restriction, restrict_zone
from raftreg.state.zones.retirement import retire_zone
from raftreg.state.zones.revocations import revoke_certificates
from raftreg.state.zones.sessions import open_session, session_operation

ATOMIC_OPS = frozenset(("create_image", "update_image", "delete_image", "allocate_ids", "register_zone"))
"""The operations that an atomic command can contain."""


@dataclass(frozen=True, slots=True)
class CommandSpec:
    """The declaration of a command: its type, the function that applies it, its feature level and its validation."""

    type: type
    handler: Callable[[Context, Any], Ok]
    fields: Mapping[str, Check]
    """The validator of each field, apart from `op`, `actor` and `key`, which every command may have."""
    required: tuple[str, ...]
    level: int = FEATURE_LEVEL_MIN
    """The feature level that the command needs. Below it, the proposer and apply refuse the command."""
    field_levels: Mapping[str, int] = field(default_factory=dict)
    """The feature level of each field that is newer than the command. Below it, the field is refused as unknown."""


def validate(command: Any, level: int | None = None, *, in_session: bool = False) -> Command:
    """Return the command after checking types, lengths, enumerations and ranges, but not the state.

    `level` is a feature level; the default is the highest that this release supports. Raises Invalid.
    """
    if type(command) is not dict:
        raise Invalid(f"a command must be a map, not {short_repr(command)}")
    op: Any = command.get("op")
    level = tables.FEATURE_LEVEL if level is None else level
    known = _checks(level, in_session)
    check = known.get(op) if type(op) is str else None
    if check is None:
        raise Invalid(f"op {short_repr(op)} is not known; known are {', '.join(sorted(known))}")
    check(command, op)
    valid: Command = command  # type: ignore[assignment]  # checked
    if valid["op"] == "create_image":
        _check_create(valid)
    if valid["op"] == "begin_epoch" and (valid.get("id_floor") or 0) >= valid["epoch"] * EPOCH_IDS:
        raise Invalid(f"id_floor must be below {valid['epoch'] * EPOCH_IDS}, where the numbers of the next epoch begin")
    return valid


def _check_create(command: CreateImage) -> None:
    properties = command.get("properties")
    tags = command.get("tags")
    if properties or tags:
        IMAGE_RULES.check_metadata_size(properties or {}, tags or [])
    status = command["attributes"].get("status", "queued")
    if status not in ("queued", "active"):
        raise Invalid(f"status of a new image must be queued or active, not {status}")
    if status == "active" and not command.get("locations"):
        raise Invalid("an image is active only with data: name its locations")


@cache
def _checks(level: int, in_session: bool = False) -> Mapping[str, Check]:
    """Return the validator of each command that exists at a feature level, by `op`. Fields of higher levels are
    refused.
    """
    overrides: dict[str, Mapping[str, Check]] = {
        "atomic": {"operations": _operations(level)},
        **(SESSION_RULES.fields() if in_session else {}),
    }
    if level < NARROWED_ACCESS_LEVEL:
        overrides["revoke_certificates"] = {"role": one_of(REVOCABLE)}
    known = {}
    for op, spec in COMMANDS.items():
        if spec.level <= level:
            checks = {name: check for name, check in spec.fields.items() if spec.field_levels.get(name, level) <= level}
            known[op] = map_of({**_COMMON, **checks, **overrides.get(op, {})}, spec.required)
    return known


def _operations(level: int) -> Check:
    """Return the validator for the list `operations` of an atomic command at a feature level."""

    def check(value: Any, name: str) -> None:
        check_list(value, name, ATOMIC_OPERATIONS_MAX)
        for position, operation in enumerate(value):
            op = operation.get("op") if type(operation) is dict else None
            if type(op) is not str or op not in ATOMIC_OPS:
                raise Invalid(f"operation {position}: op must be one of {', '.join(sorted(ATOMIC_OPS))}")
            if "key" in operation:
                raise Invalid(f"operation {position}: key belongs to the atomic command, not to its operations")
            try:
                validate(operation, level)
            except Invalid as invalid:
                raise Invalid(f"operation {position}: {invalid}") from None

    return check


def level_of(command: Command) -> int:
    """Return the feature level that a valid command's `op` and fields need."""
    if command["op"] == "atomic":
        return max(map(level_of, command["operations"]), default=FEATURE_LEVEL_MIN)
    if command["op"] == "revoke_certificates" and command["role"] not in REVOCABLE:
        return NARROWED_ACCESS_LEVEL
    spec = COMMANDS[command["op"]]
    return max([spec.level, *(level for name, level in spec.field_levels.items() if name in command)])


def atomic(ctx: Context, command: Atomic) -> AtomicDone:
    """Apply all operations or none."""

    def action() -> AtomicDone:
        return {"results": _apply_operations(ctx, command), "revision": ctx.head.revision}

    return ctx.run_atomically(action)


def _apply_operations(ctx: Context, command: Atomic) -> list[Result]:
    results: list[Result] = []
    for position, operation in enumerate(command["operations"]):
        handler = ctx.handler_for(operation["op"], COMMANDS[operation["op"]].handler)
        try:
            results.append({"ok": handler(ctx, operation)})
        except Refused as refused:
            raise Refused(
                "atomic_refused",
                f"nothing was done: operation {position} was refused: {refused.message}",
                failed=position,
                cause=refused.refusal(),
            ) from None
    return results


_COMMON: Mapping[str, Check] = {"op": fields.check_op, "actor": fields.check_actor, "key": fields.check_key}
_UPDATE_REFERENCE: Mapping[str, Check] = {
    "image": fields.check_reference,
    "base_version": or_null(integer(1)),
    "force": boolean,
}
_SESSION: Mapping[str, Check] = {"gateway": identifier, "session": uuid}

COMMANDS: dict[str, CommandSpec] = {
    # IDs
    "allocate_ids": CommandSpec(
        schema.AllocateIds,
        allocate_ids,
        fields={"count": integer(1, IDS_PER_COMMAND_MAX)},
        required=("count",),
    ),
    "grant_block": CommandSpec(
        schema.GrantBlock,
        grant_block,
        fields={**_SESSION, "size": integer(1, BLOCK_SIZE_MAX), "token": integer(0)},
        required=("gateway", "session", "size", "token"),
    ),
    "seal_blocks": CommandSpec(
        schema.SealBlocks,
        seal_blocks,
        fields={"gateway": identifier, "session": or_null(uuid)},
        required=("gateway",),
    ),
    "begin_epoch": CommandSpec(
        schema.BeginEpoch,
        begin_epoch,
        fields={
            "epoch": integer(2, EPOCH_MAX),
            "id_floor": or_null(integer(1)),
            "id_offset": integer(0, EPOCH_IDS // 2),
        },
        required=("epoch",),
    ),
    # Images
    "create_image": CommandSpec(
        schema.CreateImage,
        create_image,
        fields={
            "uuid": uuid,
            "attributes": IMAGE_RULES.check_attributes,
            "properties": IMAGE_RULES.properties,
            "tags": IMAGE_RULES.tags,
            "home_zone": or_null(identifier),
            "number": or_null(integer(1)),
            "locations": check_locations,
            "created_at": integer(1),
            "listed_in": check_listed_in,
            "nonce": integer(0, 256**NONCE_BYTES - 1),
        },
        required=("uuid", "attributes"),
        field_levels={"nonce": NONCE_LEVEL},
    ),
    "update_image": CommandSpec(
        schema.UpdateImage,
        update_image,
        fields={
            **_UPDATE_REFERENCE,
            "set": IMAGE_RULES.changes,
            "unset": IMAGE_RULES.removals,
            "add_locations": check_locations,
            "remove_locations": check_location_keys,
            "set_members": IMAGE_RULES.members,
            "remove_members": IMAGE_RULES.member_names,
            "late_hashes": boolean,
            "undeleted": fields.check_replica,
            "follows": fields.check_sequences,
            "resent": integer(1),
            "withdraws_from": integer(1),
        },
        required=("image",),
        field_levels={"resent": WITHDRAWALS_LEVEL, "withdraws_from": WITHDRAWALS_LEVEL},
    ),
    "delete_image": CommandSpec(
        schema.DeleteImage,
        delete_image,
        fields={**_UPDATE_REFERENCE, "rotated": boolean, "follows": fields.check_sequences},
        required=("image",),
    ),
    "set_quota": CommandSpec(
        schema.SetQuota,
        set_quota,
        fields={
            "project": text(NAME_CHARS_MAX, empty=False),
            "images_max": or_null(integer(0)),
            "bytes_max": or_null(integer(0)),
        },
        required=("project",),
    ),
    "set_metadef": CommandSpec(
        schema.SetMetadef,
        set_metadef,
        fields={"namespace": check_name, "definition": or_null(check_definition), "base_revision": or_null(integer(0))},
        required=("namespace", "definition"),
    ),
    # Takeover from Glance
    "import_image": CommandSpec(
        schema.ImportImage,
        import_image,
        fields={
            "zone": identifier,
            "image": check_record,
            "mark": text(MARK_CHARS_MAX),
            "replace": boolean,
            "exported": boolean,
        },
        required=("zone", "image", "mark"),
    ),
    "withdraw_import": CommandSpec(
        schema.WithdrawImport,
        withdraw_import,
        fields={"zone": identifier, "uuid": uuid, "force": boolean},
        required=("zone", "uuid"),
    ),
    "finish_import": CommandSpec(
        schema.FinishImport,
        finish_import,
        fields={"zone": identifier, "uuid": uuid, "keys": check_new_keys},
        required=("zone", "uuid"),
    ),
    # Zones and their gateways
    "register_zone": CommandSpec(
        schema.RegisterZone,
        register_zone,
        fields={
            "zone": identifier,
            "endpoint": or_null(text(ENDPOINT_CHARS_MAX)),
            "capabilities": or_null(fields.check_capabilities),
        },
        required=("zone",),
    ),
    "register_gateway": CommandSpec(
        schema.RegisterGateway,
        register_gateway,
        fields={"zone": identifier, "gateway": identifier, "endpoint": or_null(text(ENDPOINT_CHARS_MAX))},
        required=("zone", "gateway"),
    ),
    "set_zone_lease": CommandSpec(
        schema.SetZoneLease,
        set_zone_lease,
        fields={"zone": identifier, "live": boolean, "if_version": or_null(integer(1))},
        required=("zone", "live"),
    ),
    "retire_zone": CommandSpec(
        schema.RetireZone,
        retire_zone,
        fields={"zone": identifier, "new_home": identifier, "force": boolean},
        required=("zone", "new_home"),
    ),
    "restrict_zone": CommandSpec(
        schema.RestrictZone,
        restrict_zone,
        fields={"zone": identifier, "projects": or_null(fields.check_projects)},
        required=("zone", "projects"),
    ),
    "recover_restriction": CommandSpec(
        schema.RecoverRestriction,
        recover_restriction,
        fields={"zone": identifier, "projects": fields.check_projects},
        required=("zone", "projects"),
    ),
    "revoke_certificates": CommandSpec(
        schema.RevokeCertificates,
        revoke_certificates,
        fields={
            "role": one_of(REVOCABLE_WITH_ACCESS),
            "name": identifier,
            "issued_until": integer(1),
            "signature": octets(1, SIGNATURE_BYTES_MAX),
        },
        required=("role", "name", "issued_until", "signature"),
    ),
    "open_session": CommandSpec(
        schema.OpenSession,
        open_session,
        fields={
            **_SESSION,
            "zone": identifier,
            "highest_sequence": integer(0),
            "acked_sequence": integer(0),
            "acked_hash": octets(HASH_BYTES, HASH_BYTES),
            "epoch": integer(0),
            "epoch_began": integer(0),
            "highest_number": integer(0),
        },
        required=("gateway", "session", "zone", "highest_sequence", "acked_sequence", "acked_hash"),
    ),
    "session_operation": CommandSpec(
        schema.SessionOperation,
        partial(session_operation, validate=validate),
        fields={
            **_SESSION,
            "sequence": integer(1),
            "previous_hash": octets(HASH_BYTES, HASH_BYTES),
            "payload": octets(1, PAYLOAD_BYTES_MAX),
            "ahead": boolean,
        },
        required=("gateway", "session", "sequence", "previous_hash", "payload"),
    ),
    # Copies of image data
    "set_rule": CommandSpec(
        schema.SetRule,
        set_rule,
        fields={"name": identifier, "rule": or_null(check_rule)},
        required=("name", "rule"),
    ),
    "apply_rules": CommandSpec(
        schema.ApplyRules,
        apply_rules,
        fields={},
        required=(),
    ),
    "confirm_deletions": CommandSpec(
        schema.ConfirmDeletions,
        confirm_deletions,
        fields={"zone": identifier, "numbers": fields.check_numbers},
        required=("zone", "numbers"),
    ),
    "offer_copy": CommandSpec(
        schema.OfferCopy,
        offer_copy,
        fields={
            "zone": identifier,
            "image": check_record,
            "number": fields.check_number,
            "home": or_null(identifier),
            "listed_in": check_listed_in,
            "backup_of": fields.check_backup_of,
            "replica": fields.check_replica,
            "deleted": boolean,
            "ownerless": boolean,
        },
        required=("zone", "image", "number", "home"),
    ),
    "set_places": CommandSpec(
        schema.SetPlaces,
        set_places,
        fields={"zone": identifier, "places": fields.check_places},
        required=("zone", "places"),
    ),
    "set_prefetched": CommandSpec(
        schema.SetPrefetched,
        set_prefetched,
        fields={"zone": identifier, "uuid": uuid, "location": or_null(check_prefetched)},
        required=("zone", "uuid", "location"),
    ),
    "report_holdings": CommandSpec(
        schema.ReportHoldings,
        report_holdings,
        fields={"zone": identifier, "holdings": fields.check_holdings},
        required=("zone", "holdings"),
    ),
    # Servers
    "report_servers": CommandSpec(
        schema.ReportServers,
        report_servers,
        fields={"zone": identifier, "findings": fields.check_findings, "last_run": integer(0, TIME_US_MAX)},
        required=("zone", "findings"),
    ),
    "forget_servers": CommandSpec(
        schema.ForgetServers,
        forget_servers,
        fields={"servers": fields.check_servers, "runs_of": identifier},
        required=("servers",),
    ),
    "set_doubts": CommandSpec(
        schema.SetDoubts,
        set_doubts,
        fields={
            "zone": identifier,
            "doubts": fields.check_doubts,
            "verified": fields.check_verified,
            "owners_range": fields.check_owner_range,
        },
        required=("zone", "doubts"),
    ),
    "record_drill": CommandSpec(
        schema.RecordDrill,
        record_drill,
        fields={"zone": identifier, "backup": uuid, "failure": or_null(text(NAME_CHARS_MAX, empty=False, nul=True))},
        required=("zone", "backup", "failure"),
    ),
    # History
    "compact_changes": CommandSpec(
        schema.CompactChanges,
        compact_changes,
        fields={"floor": integer(1), "history_keep_s": integer(0)},
        required=("floor",),
    ),
    "add_archive_file": CommandSpec(
        schema.AddArchiveFile,
        add_archive_file,
        fields={"digest": octets(HASH_BYTES, HASH_BYTES), "size": integer(1)},
        required=("digest", "size"),
    ),
    "archive_images": CommandSpec(
        schema.ArchiveImages,
        archive_images,
        fields={"serial": integer(1), "numbers": fields.check_numbers, "checksums": fields.check_checksums},
        required=("serial", "numbers"),
    ),
    "expire_archive": CommandSpec(
        schema.ExpireArchive,
        expire_archive,
        fields={"serials": fields.check_numbers, "history_keep_s": integer(0)},
        required=("serials", "history_keep_s"),
    ),
    # Others
    "expire_keys": CommandSpec(
        schema.ExpireKeys,
        expire_keys,
        fields={},
        required=(),
    ),
    "raise_level": CommandSpec(
        schema.RaiseLevel,
        raise_level,
        fields={"level": integer(2)},
        required=("level",),
    ),
    "atomic": CommandSpec(
        schema.Atomic,
        atomic,
        fields={},  # `_checks` adds the check of `operations`, which depends on the level
        required=("operations",),
    ),
}
"""All commands of the registry, by their `op`."""

OPS = frozenset(COMMANDS)
