"""The rules for commands. The API validates each command before it is proposed, and apply validates it again.

The limits below affect the results of apply, so they are part of the stored format, and no settings: with different
limits, the states of two peers would differ. Raising a limit needs a feature level; lowering one is not possible. The
wording of refusals is part of the format, too, since sessions and idempotency rows store them. So it must not depend
on the release of Python or of a library: values are quoted with `shown`, and texts of their exceptions are never used.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache
from typing import Any, cast

from raftreg.state import tables
from raftreg.state.definitions import check_definition, check_name
from raftreg.state.rule_format import check_rule
from raftreg.state.schema import Attributes, Command, CreateImage
from raftreg.state.values import IDENTIFIER_CHARS_MAX as IDENTIFIER_CHARS_MAX
from raftreg.state.values import NUMBER_MAX as NUMBER_MAX
from raftreg.state.values import (
    Check,
    boolean,
    check_fields,
    check_list,
    check_map,
    check_unicode,
    hexadecimal,
    identifier,
    integer,
    octets,
    one_of,
    or_null,
    shown,
    text,
    uuid,
)
from raftreg.state.values import Invalid as Invalid

# -- strings, with the limits of the Images API --
NAME_CHARS_MAX = 255
ACTOR_CHARS_MAX = 255
ACTOR_ROLES_MAX = 64
TAGS_MAX = 128
TAG_CHARS_MAX = 255
PROPERTIES_MAX = 128
PROPERTY_NAME_CHARS_MAX = 255
# Properties and tags of one image together: changes, results and listings contain whole images.
METADATA_BYTES_MAX = 64 * 1024
# A whole image as it is stored. Each change writes it twice, so this bounds what an entry of small commands can write.
# An image with all else at its limit and names of usual length has 150 KiB. Changes that add no content, such as a
# deactivation, may exceed it by the few bytes of numbers and states.
IMAGE_BYTES_MAX = 192 * 1024
# One for each data store that has the data.
LOCATIONS_MAX = 128
# Projects that one image is shared with; the default of Glance.
MEMBERS_MAX = 128
MEMBER_CHARS_MAX = 255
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
# Each epoch has a range of this many numbers, so that no two epochs issue the same one. 2^53 numbers are enough for
# EPOCH_MAX epochs, and nobody uses up 4 * 10^12 numbers.
EPOCH_IDS = 1 << 42
EPOCH_MAX = (NUMBER_MAX + 1) // EPOCH_IDS
# With `id_floor`, a new epoch continues in an older range. It skips at least as many numbers: the epoch before may have
# granted one block of the largest size that is unknown here.
EPOCH_IDS_SKIPPED = 1 << 24
# Numbers that a new epoch skips in addition for a gateway's report: four blocks of the largest size, or 3 % of 2^31.
FLOOR_RAISE_MAX = 1 << 26

# -- state --
# Steps back of the leader's clock that the state's clock ignores, so that times rise: twice the skew between two voters
# that lead without an alarm (`raftreg.raft.clocks`). After a longer one, the clock had been wrong before.
CLOCK_BACK_IGNORED_US = 10 * 1_000_000
# The most by which one entry makes idempotency keys older, whatever its time. Without entries, no key needs to expire.
CLOCK_STEP_MAX_US = 600 * 1_000_000
# The end of the year 9999, after which programs can't represent a date.
TIME_US_MAX = 253_402_300_799 * 1_000_000
SESSION_WINDOW = 256
ZONES_MAX = 10_000
GATEWAYS_PER_ZONE_MAX = 64
# Names with revoked certificates. Each takes 130 bytes of a list that every gateway reads whole.
REVOCATIONS_MAX = 1024
# An ECDSA signature in DER has up to 139.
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
# Changes that one command removes. The proposer repeats it until the floor is reached.
COMPACT_ROWS_MAX = 1000
# It also ends once it has removed as many bytes: each row is read and hashed. Twice COMPACT_ROWS_MAX usual changes.
COMPACT_BYTES_MAX = 2 * 1024 * 1024
# Rows that one command migrates to the next feature level. The proposer repeats it until the last row.
MIGRATION_ROWS_MAX = 1000
# Images that one step of a zone's retirement reads and may change: a quarter of what an entry of updates may change.
RETIREMENT_IMAGES_MAX = 256
# It also ends once it has read as many bytes of images, since it writes each of them twice.
RETIREMENT_BYTES_MAX = 1024 * 1024
# Entries in the attribute versions of one image. The oldest are merged beyond that, and when the image is too large.
ATTRIBUTE_VERSIONS_MAX = 256

VISIBILITIES = ("private", "shared", "community", "public")
"""From the narrowest to the widest."""
STATUSES = ("queued", "saving", "active", "deactivated")
DISK_FORMATS = frozenset(("ami", "ari", "aki", "vhd", "vhdx", "vmdk", "raw", "qcow2", "vdi", "iso", "ploop"))
CONTAINER_FORMATS = frozenset(("ami", "ari", "aki", "bare", "ovf", "ova", "docker", "compressed"))
LOCATION_STATUSES = frozenset(("active", "pending", "deleted"))
MEMBER_STATUSES = ("pending", "accepted", "rejected")


# -- images -------------------------------------------------------------------------------------------------------

_short = text(NAME_CHARS_MAX)
_tag = text(TAG_CHARS_MAX, empty=False)
_property_name = text(PROPERTY_NAME_CHARS_MAX, empty=False)
_property_value = text(METADATA_BYTES_MAX)

ATTRIBUTES: Mapping[str, Check] = {
    "name": or_null(_short),
    "owner": or_null(_short),
    "status": one_of(STATUSES),
    "visibility": one_of(VISIBILITIES),
    "disk_format": or_null(one_of(DISK_FORMATS)),
    "container_format": or_null(one_of(CONTAINER_FORMATS)),
    "min_disk": integer(0),
    "min_ram": integer(0),
    "size": or_null(integer(0)),
    "virtual_size": or_null(integer(0)),
    "checksum": or_null(hexadecimal(32)),
    "os_hash_algo": or_null(one_of(frozenset(("sha512", "sha256")))),
    "os_hash_value": or_null(text(128)),
    "protected": boolean,
    "os_hidden": boolean,
}
"""Core attributes that clients set, with the check of each value."""

DEFAULTS: Attributes = {
    "owner": None, "name": None, "status": "queued", "visibility": "shared", "disk_format": None,
    "container_format": None, "min_disk": 0, "min_ram": 0, "size": None, "virtual_size": None, "checksum": None,
    "os_hash_algo": None, "os_hash_value": None, "protected": False, "os_hidden": False,
}  # fmt: skip

PROPERTY_PREFIX = "properties."
MEMBER_PREFIX = "members."


def check_attributes(attributes: Any, name: str) -> None:
    """Check a map of core attributes. Raises Invalid."""
    check_map(attributes, name)
    for attribute, value in attributes.items():
        check = ATTRIBUTES.get(attribute)
        if check is None:
            raise Invalid(f"{name} has the unknown attribute {shown(attribute)}; known are {', '.join(ATTRIBUTES)}")
        check(value, attribute)


def _tags(value: Any, name: str) -> None:
    check_list(value, name, TAGS_MAX)
    for tag in value:
        _tag(tag, "a tag")
    if len(set(value)) != len(value):
        raise Invalid(f"{name} names a tag twice")


def _properties(value: Any, name: str) -> None:
    check_map(value, name)
    if len(value) > PROPERTIES_MAX:
        raise Invalid(f"{name} has {len(value)} items; at most {PROPERTIES_MAX} are allowed")
    for key, item in value.items():
        _property_name(key, "the name of a property")
        _property_value(item, f"property {key}")


def check_metadata_size(properties: Mapping[str, str], tags: list[str]) -> None:
    """Check the size of an image's properties and tags together. Raises Invalid."""
    size = sum(len(key.encode()) + len(value.encode()) for key, value in properties.items())
    size += sum(len(tag.encode()) for tag in tags)
    if size > METADATA_BYTES_MAX:
        raise Invalid(f"properties and tags have {size} bytes; an image may have {METADATA_BYTES_MAX}")


_LOCATION: Mapping[str, Check] = {
    "zone": or_null(identifier),
    "store": text(NAME_CHARS_MAX, empty=False),
    "key": text(NAME_CHARS_MAX, empty=False),
    "size": or_null(integer(0)),
    "md5": or_null(hexadecimal(32)),
    "sha512": or_null(hexadecimal(128)),
    "status": one_of(LOCATION_STATUSES),
    "placed_by": identifier,  # as clients read it; apply sets it
}


def _locations(value: Any, name: str) -> None:
    check_list(value, name, LOCATIONS_MAX)
    for location in value:
        check_fields(location, "a location", _LOCATION, ("zone", "store", "key"))
    if len({location["key"] for location in value}) != len(value):
        raise Invalid(f"{name} names a key twice; every location has a key of its own")


def _location_keys(value: Any, name: str) -> None:
    check_list(value, name, LOCATIONS_MAX)
    for key in value:
        _short(key, "the key of a location")


_member = text(MEMBER_CHARS_MAX, empty=False)
_MEMBER: Mapping[str, Check] = {"status": one_of(MEMBER_STATUSES), "can_share": boolean}


def _members(value: Any, name: str) -> None:
    check_map(value, name)
    if len(value) > MEMBERS_MAX:
        raise Invalid(f"{name} has {len(value)} items; at most {MEMBERS_MAX} are allowed")
    for project, fields in value.items():
        _member(project, f"a project in {name}")
        check_fields(fields, f"member {project}", _MEMBER, ())


def _member_names(value: Any, name: str) -> None:
    check_list(value, name, MEMBERS_MAX)
    for project in value:
        _member(project, f"a project in {name}")


_number = integer(1)


def _numbers(value: Any, name: str) -> None:
    check_list(value, name, CONFIRMATIONS_MAX)
    for number in value:
        _number(number, f"a number in {name}")


def _set(value: Any, name: str) -> None:
    check_map(value, name)
    for attribute, item in value.items():
        if type(attribute) is not str:
            raise Invalid(f"{name}: the name of an attribute must be a string, not {shown(attribute)}")
        if attribute.startswith(PROPERTY_PREFIX):
            _property_name(attribute[len(PROPERTY_PREFIX) :], "the name of a property")
            _property_value(item, attribute)
        elif attribute == "tags":
            _tags(item, attribute)
        elif (check := ATTRIBUTES.get(attribute)) is not None:
            check(item, attribute)
        else:
            raise Invalid(
                f"{name}: {shown(attribute)} cannot be changed; known are {', '.join(ATTRIBUTES)}, tags and "
                f"{PROPERTY_PREFIX}NAME"
            )


def _unset(value: Any, name: str) -> None:
    check_list(value, name, PROPERTIES_MAX)
    for attribute in value:
        if type(attribute) is not str or not attribute.startswith(PROPERTY_PREFIX):
            raise Invalid(f"{name}: only {PROPERTY_PREFIX}NAME can be removed, not {shown(attribute)}")
        _property_name(attribute[len(PROPERTY_PREFIX) :], "the name of a property")


def check_reference(value: Any, name: str) -> None:
    """Check a reference to an image. Raises Invalid."""
    check_fields(value, name, {"number": integer(1), "uuid": uuid, "sequence": integer(1)}, ())
    if not value or ("sequence" in value and len(value) > 1):
        raise Invalid(f"{name} must name an image by number, by uuid, by both, or by the sequence of its create")


# -- commands -----------------------------------------------------------------------------------------------------


def _actor(value: Any, name: str) -> None:
    if value is None:
        return
    check_map(value, name)
    for key, item in value.items():
        check = _ACTOR.get(key)
        if check is None:
            raise Invalid(f"{name} has the unknown field {shown(key)}; known are {', '.join(_ACTOR)}")
        if item is not None:
            check(item, key)


def _roles(value: Any, name: str) -> None:
    check_list(value, name, ACTOR_ROLES_MAX)
    for role in value:
        _short(role, "a role")


_actor_text = text(ACTOR_CHARS_MAX)
_ACTOR: Mapping[str, Check] = {
    "certificate": _actor_text, "user": _actor_text, "project": _actor_text, "request_id": _actor_text,
    "zone": identifier, "gateway": identifier, "peer": identifier, "roles": _roles, "admin": boolean,
}  # fmt: skip


def _key(value: Any, name: str) -> None:
    if type(value) is not str or not 0 < len(value.encode("utf-8", "replace")) <= IDEMPOTENCY_KEY_BYTES_MAX:
        raise Invalid(f"{name} must be a string of 1 to {IDEMPOTENCY_KEY_BYTES_MAX} bytes")
    check_unicode(value, name)


def _op(_value: Any, _name: str) -> None:
    """`validate` has checked it already."""


def _capabilities(value: Any, name: str) -> None:
    """A map without nested values. A later feature level may allow them."""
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
    "image": check_reference, "base_version": or_null(integer(1)), "force": boolean,
}  # fmt: skip
_SESSION: Mapping[str, Check] = {"gateway": identifier, "session": uuid}

_OPS: Mapping[str, tuple[Mapping[str, Check], tuple[str, ...]]] = {
    "create_image": (
        {
            "uuid": uuid, "attributes": check_attributes, "properties": _properties, "tags": _tags,
            "home_zone": or_null(identifier), "number": or_null(integer(1)), "locations": _locations,
            "created_at": integer(1),
        },
        ("uuid", "attributes"),
    ),
    "update_image": (
        {
            **_UPDATE_REFERENCE, "set": _set, "unset": _unset,
            "add_locations": _locations, "remove_locations": _location_keys,
            "set_members": _members, "remove_members": _member_names, "late_hashes": boolean,
        },
        ("image",),
    ),
    "delete_image": (_UPDATE_REFERENCE, ("image",)),
    "confirm_deletions": ({"zone": identifier, "numbers": _numbers}, ("zone", "numbers")),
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
            "payload": octets(1, PAYLOAD_BYTES_MAX),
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

NEWER: Mapping[str, int] = {
    "set_metadef": 2,
    "retire_zone": 2,
    "revoke_certificates": 3,
    "set_rule": 4,
    "apply_rules": 4,
    "compact_changes.history_keep_s": 3,
    "update_image.late_hashes": 4,
}
"""The feature level of each op, and of each field (as OP.FIELD), that is newer than level 1. Until that level is in
force, the proposer refuses it, and apply behaves like releases that do not know it."""

OPS = frozenset(_OPS)
ATOMIC_OPS = frozenset(("create_image", "update_image", "delete_image", "allocate_ids", "register_zone"))
"""The operations that an atomic command can contain."""
SESSION_OPS = frozenset(("create_image", "update_image", "delete_image"))
"""The commands that a session operation can contain."""


@cache
def _checks(level: int) -> Mapping[str, tuple[Mapping[str, Check], tuple[str, ...]]]:
    """Return the fields of all commands at a feature level, without those of higher levels."""
    known = {}
    for op, (own, required) in _OPS.items():
        if NEWER.get(op, 1) <= level:
            fields = {name: check for name, check in own.items() if NEWER.get(f"{op}.{name}", 1) <= level}
            known[op] = ({**_COMMON, **fields}, required)
    atomic, required = known["atomic"]
    return known | {"atomic": ({**atomic, "operations": _operations(level)}, required)}


def level_of(command: Command) -> int:
    """Return the feature level that a valid command needs."""
    level = max(map(level_of, command["operations"]), default=1) if command["op"] == "atomic" else 1
    for name, since in NEWER.items():
        op, _, field = name.partition(".")
        if op == command["op"] and (not field or field in command):
            level = max(level, since)
    return level


def validate(command: Any, level: int | None = None) -> Command:
    """Return the command after checking types, lengths, enumerations and ranges, but not the state.

    `level` is a feature level; the default is the highest that this release supports. Raises Invalid.
    """
    if type(command) is not dict:
        raise Invalid(f"a command must be a map, not {shown(command)}")
    op: Any = command.get("op")
    known = _checks(tables.FEATURE_LEVEL if level is None else level)
    checks = known.get(op) if type(op) is str else None
    if checks is None:
        raise Invalid(f"op {shown(op)} is not known; known are {', '.join(sorted(known))}")
    check_fields(command, op, *checks)
    valid = cast(Command, command)
    if valid["op"] == "create_image":
        _check_create(valid)
    if valid["op"] == "begin_epoch" and (valid.get("id_floor") or 0) >= valid["epoch"] * EPOCH_IDS:
        raise Invalid(f"id_floor must be below {valid['epoch'] * EPOCH_IDS}, where the numbers of the next epoch begin")
    return valid


def _check_create(command: CreateImage) -> None:
    properties, tags = command.get("properties"), command.get("tags")
    if properties or tags:
        check_metadata_size(properties or {}, tags or [])
    status = command["attributes"].get("status", "queued")
    if status not in ("queued", "active"):
        raise Invalid(f"status of a new image must be queued or active, not {status}")
    if status == "active" and not command.get("locations"):
        raise Invalid("an image is active only with data: name its locations")
