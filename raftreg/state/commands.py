"""The rules for commands. The API validates each command before it is proposed, and apply validates it again.

The limits below affect the results of apply, so they are part of the stored format, and no settings: with different
limits, the states of two peers would differ. Raising a limit needs a feature level; lowering one is not possible. The
wording of refusals is part of the format, too, since sessions and idempotency rows store them. So it must not depend
on the release of Python or of a library: values are quoted with `shown`, and texts of their exceptions are never used.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import cache
from typing import Any, get_args

from raftreg.service import findings, public_images
from raftreg.service.recovery_points import DISK_FORM, ORDER_FORM
from raftreg.state import tables
from raftreg.state.definitions import check_definition, check_name
from raftreg.state.image_rules import ATTRIBUTES as ATTRIBUTES
from raftreg.state.image_rules import CONTAINER_FORMATS as CONTAINER_FORMATS
from raftreg.state.image_rules import DEFAULTS as DEFAULTS
from raftreg.state.image_rules import DISK_FORMATS as DISK_FORMATS
from raftreg.state.image_rules import IMAGE_BYTES_MAX as IMAGE_BYTES_MAX
from raftreg.state.image_rules import LOCATION_STATUSES as LOCATION_STATUSES
from raftreg.state.image_rules import LOCATIONS_MAX as LOCATIONS_MAX
from raftreg.state.image_rules import MEMBER_CHARS_MAX as MEMBER_CHARS_MAX
from raftreg.state.image_rules import MEMBER_PREFIX as MEMBER_PREFIX
from raftreg.state.image_rules import MEMBER_STATUSES as MEMBER_STATUSES
from raftreg.state.image_rules import MEMBERS_MAX as MEMBERS_MAX
from raftreg.state.image_rules import METADATA_BYTES_MAX as METADATA_BYTES_MAX
from raftreg.state.image_rules import NAME_CHARS_MAX as NAME_CHARS_MAX
from raftreg.state.image_rules import (
    NARROW,
    WITH_PREFETCHED,
    ImageRules,
    check_listed_in,
    check_location_keys,
    check_locations,
    check_new_keys,
    check_prefetched,
    check_record,
    rules_at,
)
from raftreg.state.image_rules import PROPERTIES_MAX as PROPERTIES_MAX
from raftreg.state.image_rules import PROPERTY_NAME_CHARS_MAX as PROPERTY_NAME_CHARS_MAX
from raftreg.state.image_rules import PROPERTY_PREFIX as PROPERTY_PREFIX
from raftreg.state.image_rules import STATUSES as STATUSES
from raftreg.state.image_rules import TAG_CHARS_MAX as TAG_CHARS_MAX
from raftreg.state.image_rules import TAGS_MAX as TAGS_MAX
from raftreg.state.image_rules import TIME_US_MAX as TIME_US_MAX
from raftreg.state.image_rules import VISIBILITIES as VISIBILITIES
from raftreg.state.rule_format import KEEP_S_MAX, check_rule
from raftreg.state.schema import Command, CreateImage
from raftreg.state.values import IDENTIFIER_CHARS_MAX as IDENTIFIER_CHARS_MAX
from raftreg.state.values import NUMBER_MAX as NUMBER_MAX
from raftreg.state.values import (
    Check,
    boolean,
    check_list,
    check_map,
    check_unicode,
    identifier,
    integer,
    map_of,
    octets,
    one_of,
    or_null,
    shown,
    text,
    uuid,
)
from raftreg.state.values import Invalid as Invalid

# -- strings --
ACTOR_CHARS_MAX = 255
ACTOR_ROLES_MAX = 64
ENDPOINT_CHARS_MAX = 255
CAPABILITIES_BYTES_MAX = 4096

# -- commands --
IDEMPOTENCY_KEY_BYTES_MAX = 128
ATOMIC_OPERATIONS_MAX = 512
IDS_PER_COMMAND_MAX = 65_536
# 24 hours at 190 creates per second. A lost block wastes as many numbers.
BLOCK_SIZE_MAX = 1 << 24
# Several payloads share a log entry of 1 MiB.
PAYLOAD_BYTES_MAX = 512 * 1024
# Levels of lists and maps in a payload. A valid one has 3; msgpack gives up at about 1000, depending on its build.
PAYLOAD_DEPTH_MAX = 32
HASH_BYTES = 16
MARK_CHARS_MAX = 200
# Each epoch has a range of this many numbers, so that no two epochs issue the same number. 2^53 numbers are enough for
# EPOCH_MAX epochs, and no cloud uses up 4 * 10^12 numbers.
EPOCH_IDS = 1 << 42
EPOCH_MAX = (NUMBER_MAX + 1) // EPOCH_IDS
# With `id_floor`, a new epoch continues in an older range, and skips at least this many numbers: the previous epoch may
# have granted one block of the largest size that the restored state lacks.
EPOCH_IDS_SKIPPED = 1 << 24
# The most numbers that a new epoch skips in addition when a gateway reports a higher number: four blocks of the largest
# size, or 3 % of 2^31.
FLOOR_RAISE_MAX = 1 << 26

# The longest backward step of the leader's clock that the state's clock ignores, so that times keep rising. It is twice
# the skew that two leaders can have without an alarm (`raftreg.raft.clocks`). A longer step means that the clock was
# wrong before.
CLOCK_BACK_IGNORED_US = 10 * 1_000_000
# The most by which one entry makes idempotency keys older, whatever its time. Without entries, no key needs to expire.
CLOCK_STEP_MAX_US = 600 * 1_000_000
# The number of recent operations whose results a session stores, so that they can be retried.
SESSION_WINDOW = 256
# The window while a gateway has several batches in flight: 2,000 writes per second over a link of 500 ms.
SESSION_WINDOW_AHEAD = 1024
# Unacknowledged updates of the same image that one session operation may follow. Apply reads the result of each.
FOLLOWS_MAX = 64
ZONES_MAX = 10_000
GATEWAYS_PER_ZONE_MAX = 64
# Names with revoked certificates. Each takes 130 bytes of a list that every gateway reads whole.
REVOCATIONS_MAX = 1024
# An ECDSA signature in DER has up to 139 bytes.
SIGNATURE_BYTES_MAX = 160
REVOCABLE = ("peer", "observer", "gateway", "client", "operator")
# Live blocks of one session. A new one beyond that seals the oldest.
BLOCKS_PER_SESSION_MAX = 64
# Sessions of one gateway that are stored. An older one is recognised by its acknowledged sequence.
SESSIONS_PER_GATEWAY_MAX = 64
# An hour more than the age up to which the API accepts a key, since clocks differ and jump.
IDEMPOTENCY_RETENTION_US = 25 * 3600 * 1_000_000
IDEMPOTENCY_ROWS_MAX = 20_000_000
# Expired rows that each command with a key deletes, so that the table shrinks faster than it grows.
IDEMPOTENCY_PRUNE_MAX = 2
# Deletions that one command confirms, which takes a fraction of a millisecond.
CONFIRMATIONS_MAX = 512
# Servers that one command forgets or evaluates again.
SERVERS_MAX = 256
# Projects that a zone can report as unable to log in there.
OWNERS_MAX = 1000
# Data stores of a zone whose places (pool, bucket, container or directory) are recorded.
STORES_MAX = 256
# IDs of one data store's place. A store with several directories has several IDs.
PLACE_IDS_MAX = 64
# Changes that one command removes. The proposer repeats it until the floor is reached.
COMPACT_ROWS_MAX = 1000
# A compaction command also stops after this many bytes, since it reads and hashes each row. That is twice the size of
# COMPACT_ROWS_MAX typical changes.
COMPACT_BYTES_MAX = 2 * 1024 * 1024
# Rows that one command migrates to the next feature level. The proposer repeats it until the last row.
MIGRATION_ROWS_MAX = 1000
# Images that one step of a zone's retirement reads and may change: a quarter of what an entry of updates may change.
RETIREMENT_IMAGES_MAX = 256
# A retirement step also stops after reading this many bytes of images, since it writes each image twice.
RETIREMENT_BYTES_MAX = 1024 * 1024
# Entries in the attribute versions of one image. The oldest are merged beyond that, and when the image is too large.
ATTRIBUTE_VERSIONS_MAX = 256

# -- images -------------------------------------------------------------------------------------------------------

check_attributes = NARROW.check_attributes
check_metadata_size = NARROW.check_metadata_size
_short = text(NAME_CHARS_MAX)
_number = integer(1)
_reference = map_of({"number": _number, "uuid": uuid, "sequence": _number})


def _list_of(check: Check, noun: str, items_max: int) -> Check:
    def checked(value: Any, name: str) -> None:
        check_list(value, name, items_max)
        for item in value:
            check(item, f"{noun} in {name}")

    return checked


def _whole(fields: Mapping[str, Check]) -> Check:
    return map_of(fields, tuple(fields))


def _matching(form: re.Pattern[str]) -> Check:
    def check(value: Any, what: str) -> None:
        if type(value) is not str or not form.fullmatch(value):
            raise Invalid(f"{what} must match {form.pattern}, not {shown(value)}")

    return check


_numbers = _list_of(_number, "a number", CONFIRMATIONS_MAX)
_checksums = _list_of(integer(0, 2**32 - 1), "a checksum", CONFIRMATIONS_MAX)
_servers = _list_of(
    _whole({"server": text(NAME_CHARS_MAX, nul=True), "project": or_null(_short)}), "a server", SERVERS_MAX
)
# These strings may come from an image's properties, so they may contain NUL.
_claim = text(NAME_CHARS_MAX, nul=True)
_server = map_of(
    {
        "server": _claim,
        "project": or_null(_claim),
        "admin": _claim,
        "order": _matching(ORDER_FORM),
        "point": _claim,
        "disk": _matching(DISK_FORM),
        "deleted": text(2 * NAME_CHARS_MAX, nul=True),
    },
    ("server", "project"),
)
_finding = _whole(
    {
        "server": _short,
        "project": _short,
        "name": _claim,
        "result": one_of(get_args(findings.Result)),
        "reason": _claim,
        "lacks": _list_of(one_of(get_args(findings.Lack)), "a word", len(get_args(findings.Lack))),
        "time": integer(0, TIME_US_MAX),
    }
)
_findings = _list_of(_finding, "a finding", findings.FINDINGS_MAX)
_replica = _whole({"origin": or_null(identifier), "keep_s": integer(0, KEEP_S_MAX)})
_copy = map_of(
    {"uuid": uuid, "number": _number, "created_at": integer(0, TIME_US_MAX), "backup_of": _server}, ("uuid",)
)
check_copies = _list_of(_copy, "a copy", CONFIRMATIONS_MAX)
_doubts = _whole(
    {
        "problem": or_null(_short),
        "owners": _list_of(_short, "a project", OWNERS_MAX),
        "kept": _list_of(_number, "a number", SERVERS_MAX),
    }
)
_base_images = _list_of(_number, "a number", public_images.IMAGES_MAX)


def _holdings(*, has_verdicts: bool) -> Check:
    """Return the check of a zone's holdings, as of `public_images.VERDICTS_LEVEL` or before it."""
    reasons = [why for why in get_args(public_images.Why) if has_verdicts or why != "withdrawn"]
    required: dict[str, Check] = {
        "prefetches": boolean,
        "held": _base_images,
        "replaced": _base_images,
        "lacking": map_of(dict.fromkeys(reasons, _base_images), noun="reason"),
    }
    verdicts = map_of(dict.fromkeys(get_args(public_images.Verdict), _base_images), noun="verdict")
    return map_of(required | {"verdicts": verdicts} if has_verdicts else required, tuple(required))


def _verified(value: Any, name: str) -> None:
    check_map(value, name)
    _list_of(_short, "a store", STORES_MAX)(list(value), name)
    _list_of(_number, "a time", STORES_MAX)(list(value.values()), name)


def check_places(value: Any, name: str) -> None:
    """Check a map from the names of data stores to their IDs, or to null. Raises Invalid."""
    check_map(value, name)
    _list_of(_short, "a store", STORES_MAX)(list(value), name)
    for ids in value.values():
        or_null(_list_of(text(64), "an ID", PLACE_IDS_MAX))(ids, name)


def check_reference(value: Any, name: str) -> None:
    """Check a reference to an image. Raises Invalid."""
    _reference(value, name)
    if not value or ("sequence" in value and len(value) > 1):
        raise Invalid(f"{name} must name an image by number, by uuid, by both, or by the sequence of its create")


# -- commands -----------------------------------------------------------------------------------------------------


def _roles(value: Any, name: str) -> None:
    check_list(value, name, ACTOR_ROLES_MAX)
    for role in value:
        _short(role, "a role")


_actor_text = text(ACTOR_CHARS_MAX)
_ACTOR: Mapping[str, Check] = {
    "certificate": _actor_text,
    "user": _actor_text,
    "project": _actor_text,
    "request_id": _actor_text,
    "zone": identifier,
    "gateway": identifier,
    "peer": identifier,
    "roles": _roles,
    "admin": boolean,
}
_actor = or_null(map_of(_ACTOR, nulls=True))


def _key(value: Any, name: str) -> None:
    if type(value) is not str or not 0 < len(value.encode("utf-8", "replace")) <= IDEMPOTENCY_KEY_BYTES_MAX:
        raise Invalid(f"{name} must be a string of 1 to {IDEMPOTENCY_KEY_BYTES_MAX} bytes")
    check_unicode(value, name)


def _op(_value: Any, _name: str) -> None:
    """Accept any value of `op`, which `validate` has checked already."""


def _capabilities(value: Any, name: str) -> None:
    """Check a zone's capabilities: a map of bounded size without nested values."""
    check_map(value, name)
    size = 0
    for key, item in value.items():
        _short(key, f"a key of {name}")
        if type(item) not in (str, int, bool, type(None)):
            raise Invalid(f"{name}: {shown(key)} must be a string, a whole number, true, false or null")
        if type(item) is int:
            integer(-NUMBER_MAX)(item, key)
        if type(item) is str:
            _short(item, key)
        size += len(key.encode()) + (len(item.encode()) if type(item) is str else 8)
    if size > CAPABILITIES_BYTES_MAX:
        raise Invalid(f"{name} has {size} bytes; at most {CAPABILITIES_BYTES_MAX} are allowed")


_sequences = _list_of(integer(1), "a sequence number", FOLLOWS_MAX)


def _operations(level: int) -> Check:
    """Return the check of an atomic command's operations at a feature level."""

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


_COMMON: Mapping[str, Check] = {"op": _op, "actor": _actor, "key": _key}
_UPDATE_REFERENCE: Mapping[str, Check] = {
    "image": check_reference,
    "base_version": or_null(integer(1)),
    "force": boolean,
}
_SESSION: Mapping[str, Check] = {"gateway": identifier, "session": uuid}

_OPS: Mapping[str, tuple[Mapping[str, Check], tuple[str, ...]]] = {
    "create_image": (
        {
            "uuid": uuid, "attributes": check_attributes, "properties": NARROW.properties, "tags": NARROW.tags,
            "home_zone": or_null(identifier), "number": or_null(integer(1)), "locations": check_locations,
            "created_at": integer(1), "listed_in": check_listed_in,
        },
        ("uuid", "attributes"),
    ),
    "update_image": (
        {
            **_UPDATE_REFERENCE, "set": NARROW.changes, "unset": NARROW.removals,
            "add_locations": check_locations, "remove_locations": check_location_keys,
            "set_members": NARROW.members, "remove_members": NARROW.member_names, "late_hashes": boolean,
            "undeleted": _replica, "follows": _sequences,
        },
        ("image",),
    ),
    "delete_image": ({**_UPDATE_REFERENCE, "rotated": boolean, "follows": _sequences}, ("image",)),
    "import_image": (
        {
            "zone": identifier, "image": check_record, "mark": text(MARK_CHARS_MAX), "replace": boolean,
            "exported": boolean,
        },
        ("zone", "image", "mark"),
    ),
    "withdraw_import": ({"zone": identifier, "uuid": uuid, "force": boolean}, ("zone", "uuid")),
    "finish_import": ({"zone": identifier, "uuid": uuid, "keys": check_new_keys}, ("zone", "uuid")),
    "confirm_deletions": ({"zone": identifier, "numbers": _numbers}, ("zone", "numbers")),
    "offer_copy": (
        {
            "zone": identifier, "image": check_record, "number": _number, "home": or_null(identifier),
            "listed_in": check_listed_in, "backup_of": _server, "replica": _replica, "deleted": boolean,
            "ownerless": boolean,
        },
        ("zone", "image", "number", "home"),
    ),
    "allocate_ids": ({"count": integer(1, IDS_PER_COMMAND_MAX)}, ("count",)),
    "open_session": (
        {
            **_SESSION, "zone": identifier, "highest_sequence": integer(0), "acked_sequence": integer(0),
            "acked_hash": octets(HASH_BYTES, HASH_BYTES), "epoch": integer(0), "epoch_began": integer(0),
            "highest_number": integer(0),
        },
        ("gateway", "session", "zone", "highest_sequence", "acked_sequence", "acked_hash"),
    ),
    "grant_block": (
        {**_SESSION, "size": integer(1, BLOCK_SIZE_MAX), "token": integer(0)},
        ("gateway", "session", "size", "token"),
    ),
    "seal_blocks": ({"gateway": identifier, "session": or_null(uuid)}, ("gateway",)),
    "session_operation": (
        {
            **_SESSION, "sequence": integer(1), "previous_hash": octets(HASH_BYTES, HASH_BYTES),
            "payload": octets(1, PAYLOAD_BYTES_MAX), "ahead": boolean,
        },
        ("gateway", "session", "sequence", "previous_hash", "payload"),
    ),
    "register_zone": (
        {"zone": identifier, "endpoint": or_null(text(ENDPOINT_CHARS_MAX)), "capabilities": or_null(_capabilities)},
        ("zone",),
    ),
    "register_gateway": (
        {"zone": identifier, "gateway": identifier, "endpoint": or_null(text(ENDPOINT_CHARS_MAX))},
        ("zone", "gateway"),
    ),
    "set_zone_lease": (
        {"zone": identifier, "live": boolean, "if_version": or_null(integer(1))},
        ("zone", "live"),
    ),
    "retire_zone": ({"zone": identifier, "new_home": identifier, "force": boolean}, ("zone", "new_home")),
    "revoke_certificates": (
        {
            "role": one_of(REVOCABLE), "name": identifier, "issued_until": integer(1),
            "signature": octets(1, SIGNATURE_BYTES_MAX),
        },
        ("role", "name", "issued_until", "signature"),
    ),
    "compact_changes": ({"floor": integer(1), "history_keep_s": integer(0)}, ("floor",)),
    "add_archive_file": ({"digest": octets(HASH_BYTES, HASH_BYTES), "size": integer(1)}, ("digest", "size")),
    "archive_images": ({"serial": integer(1), "numbers": _numbers, "checksums": _checksums}, ("serial", "numbers")),
    "expire_archive": ({"serials": _numbers, "history_keep_s": integer(0)}, ("serials", "history_keep_s")),
    "set_quota": (
        {
            "project": text(NAME_CHARS_MAX, empty=False), "images_max": or_null(integer(0)),
            "bytes_max": or_null(integer(0)),
        },
        ("project",),
    ),
    "set_metadef": (
        {"namespace": check_name, "definition": or_null(check_definition), "base_revision": or_null(integer(0))},
        ("namespace", "definition"),
    ),
    "set_rule": ({"name": identifier, "rule": or_null(check_rule)}, ("name", "rule")),
    "apply_rules": ({}, ()),
    "forget_servers": ({"servers": _servers, "runs_of": identifier}, ("servers",)),
    "report_servers": (
        {"zone": identifier, "findings": _findings, "last_run": integer(0, TIME_US_MAX)}, ("zone", "findings"),
    ),
    "set_doubts": ({"zone": identifier, "doubts": _doubts, "verified": _verified}, ("zone", "doubts")),
    "record_drill": (
        {"zone": identifier, "backup": uuid, "failure": or_null(text(NAME_CHARS_MAX, empty=False, nul=True))},
        ("zone", "backup", "failure"),
    ),
    "set_places": ({"zone": identifier, "places": check_places}, ("zone", "places")),
    "set_prefetched": (
        {"zone": identifier, "uuid": uuid, "location": or_null(check_prefetched)}, ("zone", "uuid", "location"),
    ),
    "report_holdings": ({"zone": identifier, "holdings": _holdings(has_verdicts=False)}, ("zone", "holdings")),
    "begin_epoch": (
        {
            "epoch": integer(2, EPOCH_MAX), "id_floor": or_null(integer(1)),
            "id_offset": integer(0, EPOCH_IDS // 2),
        },
        ("epoch",),
    ),
    "raise_level": ({"level": integer(2)}, ("level",)),
    "atomic": ({}, ("operations",)),  # `_checks` adds the check of its operations
}  # fmt: skip

IMPORT_OPS = ("import_image", "withdraw_import", "finish_import")
ARCHIVE_OPS = ("add_archive_file", "archive_images", "expire_archive")
NEWER: Mapping[str, int] = {
    **dict.fromkeys(ARCHIVE_OPS, 4),
    **dict.fromkeys((*IMPORT_OPS, "create_image.listed_in"), 4),
    "session_operation.ahead": 4,
    "set_metadef": 2,
    "retire_zone": 2,
    "revoke_certificates": 3,
    "set_rule": 4,
    "apply_rules": 4,
    "compact_changes.history_keep_s": 3,
    "update_image.late_hashes": 4,
    **dict.fromkeys(("offer_copy", "report_servers", "forget_servers.runs_of"), 6),
    **dict.fromkeys(("set_prefetched", "report_holdings"), public_images.LEVEL),
    **dict.fromkeys(("update_image.follows", "delete_image.follows"), 7),
    "set_doubts.verified": 6,
    "set_places": 5,
    "record_drill": 5,
    **dict.fromkeys(("import_image.replace", "import_image.exported"), 5),
    **dict.fromkeys(("forget_servers", "set_doubts", "delete_image.rotated", "update_image.undeleted"), 5),
}
"""The feature level of each op, and of each field (as OP.FIELD), that is newer than level 1. Until that level is in
force, the proposer refuses it, and apply behaves like releases that do not know it."""

OPS = frozenset(_OPS)
ATOMIC_OPS = frozenset(("create_image", "update_image", "delete_image", "allocate_ids", "register_zone"))
"""The operations that an atomic command can contain."""
SESSION_OPS = frozenset(("create_image", "update_image", "delete_image"))
"""The commands that a session operation can contain."""


@cache
def _checks(level: int, in_session: bool = False) -> Mapping[str, Check]:
    """Return the checks of all commands at a feature level, without the fields of higher levels."""
    known = {}
    of_level = {**rules_at(level, in_session=in_session).fields(), "atomic": {"operations": _operations(level)}}
    if level >= public_images.VERDICTS_LEVEL:
        of_level["report_holdings"] = {"holdings": _holdings(has_verdicts=True)}
    for op, (own, required) in _OPS.items():
        if NEWER.get(op, 1) <= level:
            fields = {name: check for name, check in own.items() if NEWER.get(f"{op}.{name}", 1) <= level}
            if level >= public_images.LEVEL:
                fields.update(WITH_PREFETCHED.get(op, {}))
            known[op] = map_of({**_COMMON, **fields, **of_level.get(op, {})}, required)
    return known


def level_of(command: Command) -> int:
    """Return the feature level that a valid command needs."""
    level = max(map(level_of, command["operations"]), default=1) if command["op"] == "atomic" else 1
    op = command["op"]
    for field in command:
        if (since := NEWER.get(f"{op}.{field}", 1)) > level:
            level = since
    if command["op"] == "report_holdings":
        holdings = command["holdings"]
        if "verdicts" in holdings or "withdrawn" in holdings["lacking"]:
            return public_images.VERDICTS_LEVEL
    return max(level, NEWER.get(op, 1))


def validate(command: Any, level: int | None = None, *, in_session: bool = False) -> Command:
    """Return the command after checking types, lengths, enumerations and ranges, but not the state.

    `level` is a feature level; the default is the highest that this release supports. Raises Invalid.
    """
    if type(command) is not dict:
        raise Invalid(f"a command must be a map, not {shown(command)}")
    op: Any = command.get("op")
    level = tables.FEATURE_LEVEL if level is None else level
    known = _checks(level, in_session)
    check = known.get(op) if type(op) is str else None
    if check is None:
        raise Invalid(f"op {shown(op)} is not known; known are {', '.join(sorted(known))}")
    check(command, op)
    valid: Command = command  # type: ignore[assignment]  # checked
    if valid["op"] == "create_image":
        _check_create(valid, rules_at(level))
    if valid["op"] == "begin_epoch" and (valid.get("id_floor") or 0) >= valid["epoch"] * EPOCH_IDS:
        raise Invalid(f"id_floor must be below {valid['epoch'] * EPOCH_IDS}, where the numbers of the next epoch begin")
    return valid


def _check_create(command: CreateImage, rules: ImageRules) -> None:
    properties = command.get("properties")
    tags = command.get("tags")
    if properties or tags:
        rules.check_metadata_size(properties or {}, tags or [])
    status = command["attributes"].get("status", "queued")
    if status not in ("queued", "active"):
        raise Invalid(f"status of a new image must be queued or active, not {status}")
    if status == "active" and not command.get("locations"):
        raise Invalid("an image is active only with data: name its locations")
