"""Validation of commands, and the messages of refusals."""

from __future__ import annotations

from contextlib import suppress
from typing import Any, NotRequired, get_args, get_origin, get_type_hints

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftreg.state import commands, schema
from raftreg.state.commands import validate
from raftreg.state.limits import BLOCK_SIZE_MAX, IDS_PER_COMMAND_MAX
from raftreg.state.validators.values import Invalid

UUID = "00000000-0000-4000-8000-000000000001"
CREATE: dict[str, Any] = {"op": "create_image", "uuid": UUID, "attributes": {}}
UPDATE: dict[str, Any] = {"op": "update_image", "image": {"number": 1}}
SESSION: dict[str, Any] = {"gateway": "gw1", "session": UUID}
OPERATION: dict[str, Any] = {
    "op": "session_operation", "sequence": 1, "previous_hash": bytes(16), "payload": b"x", **SESSION
}  # fmt: skip
LOCATION: dict[str, Any] = {"zone": "fra", "store": "fra", "key": "k1"}
PROPERTY = {"title": "T", "type": "string", "minimum": 0.5, "default": None, "enum": [1, True, {"a": []}]}
METADEF: dict[str, Any] = {
    "op": "set_metadef",
    "namespace": "OS::Compute::Quota",
    "definition": {
        "visibility": "public",
        "properties": {"quota:cpu_shares": PROPERTY},
        "objects": [{"name": "o", "required": ["p"], "properties": {"p": PROPERTY}}],
        "tags": [{"name": "a"}, {"name": "b"}],
        "resource_type_associations": [{"name": "OS::Nova::Flavor", "prefix": "quota:"}],
    },
}

GOOD: list[dict[str, Any]] = [
    CREATE,
    CREATE | {"attributes": {"name": None, "disk_format": "qcow2", "min_disk": 0, "protected": True}, "tags": ["a"]},
    CREATE | {"attributes": {"status": "active", "size": 0}, "locations": [LOCATION], "home_zone": "fra", "number": 7},
    CREATE | {"properties": {"os_type": "linux", "empty": ""}, "key": "k", "actor": {"user": "u", "roles": ["admin"]}},
    CREATE | {"actor": None, "home_zone": None, "number": None},
    UPDATE | {"set": {"name": "x", "properties.a.b": "c", "tags": []}, "unset": ["properties.d"], "base_version": 3},
    UPDATE | {"image": {"number": 1, "uuid": UUID}, "add_locations": [LOCATION], "remove_locations": ["k"]},
    {"op": "import_image", "zone": "fra", "mark": "m", "image": {"uuid": UUID, "created_at": 0, "updated_at": 1}},
    {"op": "withdraw_import", "zone": "fra", "uuid": UUID, "force": True},
    {"op": "finish_import", "zone": "fra", "uuid": UUID, "keys": {f"{0:032}.borrowed.a": f"{0:032}.owned.a"}},
    {"op": "confirm_deletions", "zone": "fra", "numbers": [1, 2]},
    {"op": "delete_image", "image": {"sequence": 3}, "force": True},
    {"op": "allocate_ids", "count": IDS_PER_COMMAND_MAX},
    {
        "op": "open_session",
        "zone": "fra",
        "highest_sequence": 0,
        "acked_sequence": 0,
        "acked_hash": bytes(16),
        **SESSION,
    },
    {"op": "grant_block", "size": BLOCK_SIZE_MAX, "token": 1, **SESSION},
    {"op": "seal_blocks", "gateway": "gw1"},
    OPERATION,
    {"op": "register_zone", "zone": "fra-1.eu", "endpoint": "https://a", "capabilities": {"stores": "a,b", "n": 1}},
    {"op": "register_gateway", "zone": "fra", "gateway": "gw1", "endpoint": None},
    {"op": "set_zone_lease", "zone": "fra", "live": True, "if_version": 1},
    {"op": "retire_zone", "zone": "fra", "new_home": "ams", "force": True},
    {"op": "restrict_zone", "zone": "fra", "projects": ["demo"]},
    {"op": "recover_restriction", "zone": "fra", "projects": ["demo"]},
    {"op": "set_rule", "name": "r", "rule": {"to_zones": ["ams"], "copies": 2, "properties": {"a": "b"}}},
    {"op": "apply_rules"},
    {"op": "expire_keys"},
    {"op": "forget_servers", "servers": [{"server": "web", "project": None}]},
    {"op": "set_places", "zone": "fra", "places": {"ceph": ["1f"], "swift": None}},
    {
        "op": "offer_copy",
        "zone": "ams",
        "number": 7,
        "home": "fra",
        "listed_in": ["fra"],
        "deleted": True,
        "image": {"uuid": "4fa44310-91b3-4000-8000-000000000001", "created_at": 1, "updated_at": 1},
        "backup_of": {"server": "web", "project": "p"},
        "replica": {"origin": "fra", "keep_s": 60},
    },
    {
        "op": "report_servers",
        "zone": "fra",
        "last_run": 1,
        "findings": [
            {
                "server": "s",
                "project": "p",
                "name": "web",
                "result": "failed",
                "reason": "",
                "lacks": ["vtpm"],
                "time": 1,
            },
        ],
    },
    {"op": "set_prefetched", "zone": "fra", "uuid": UUID, "location": {"zone": "fra", "store": "s", "key": "k"}},
    {
        "op": "report_holdings",
        "zone": "fra",
        "holdings": {"prefetches": True, "held": [1], "lacking": {"failed": [2]}, "replaced": [2]},
    },
    {"op": "record_drill", "zone": "fra", "backup": "4fa44310-91b3-4000-8000-000000000001", "failure": "no output"},
    {"op": "set_doubts", "zone": "fra", "doubts": {"problem": None, "owners": ["p"], "kept": [1]}},
    {"op": "set_doubts", "zone": "fra", "doubts": {"problem": None, "owners": [], "kept": []}, "verified": {"s": 1}},
    {
        "op": "set_doubts",
        "zone": "fra",
        "doubts": {"problem": None, "owners": ["p"], "kept": []},
        "owners_range": {"first": 0, "end": 2**48},
    },
    {"op": "add_archive_file", "digest": bytes(16), "size": 1},
    {"op": "archive_images", "serial": 1, "numbers": [1], "checksums": [0]},
    {"op": "expire_archive", "serials": [1], "history_keep_s": 0},
    {"op": "revoke_certificates", "role": "gateway", "name": "gw1", "issued_until": 1, "signature": b"s"},
    {"op": "compact_changes", "floor": 1},
    {"op": "set_quota", "project": "demo", "images_max": 10, "bytes_max": None},
    METADEF,
    METADEF | {"definition": None, "base_revision": 7},
    {"op": "begin_epoch", "epoch": 2, "id_floor": 7},
    {"op": "raise_level", "level": 9},
    {"op": "atomic", "operations": [CREATE, UPDATE]},
]

NESTED: Any = []
for _ in range(16):
    NESTED = [NESTED]

UNUSUAL: dict[str, Any] = {
    "NUL in a name": CREATE | {"attributes": {"name": "a\x00b"}},
    "unnamed property": CREATE | {"properties": {"": "x"}},
    "1024 properties": CREATE | {"properties": {f"p{n}": "" for n in range(1024)}},
    "256 KiB of properties": CREATE | {"properties": {"a": "x" * 262_143}},
    "1024 tags": CREATE | {"tags": [str(n) for n in range(1024)]},
    "empty tag": CREATE | {"tags": [""]},
    "change of an unnamed property": UPDATE | {"set": {"properties.": "x"}},
    "1024 members": UPDATE | {"set_members": {f"p{n}": {} for n in range(1024)}},
    "listed in all zones": UPDATE | {"set": {"listed_in": None}},
}
BAD: list[tuple[Any, str]] = [
    (CREATE | {"tags": [str(n) for n in range(1025)]}, "tags has 1025 items"),
    (CREATE | {"properties": {f"p{n}": "" for n in range(1025)}}, "properties has 1025 items; at most 1024"),
    (UPDATE | {"set_members": {f"p{n}": {} for n in range(1025)}}, "set_members has 1025 items; at most 1024"),
    (CREATE | {"properties": {"a": "x" * 262_144}}, "properties and tags have 262145 bytes"),
    (CREATE | {"listed_in": []}, "must name at least one zone"),
    ({"op": "finish_import", "zone": "fra", "uuid": UUID, "keys": {f"{0:032}.borrowed.a": "b"}}, "can only turn"),
    ([], "a command must be a map"),
    ({}, "op None is not known; known are"),
    ({"op": ["create_image"]}, "is not known"),
    ({"op": "drop_table"}, "'drop_table' is not known"),
    ({"op": "create_image", "attributes": {}}, "create_image needs uuid"),
    (CREATE | {"size": 1}, "unknown field 'size'"),
    (CREATE | {b"uuid": UUID}, "unknown field b'uuid'"),
    (CREATE | {"uuid": UUID.upper().replace("0", "A")}, "uuid must be a UUID in lower case"),
    (CREATE | {"uuid": UUID + "\n"}, "uuid must be a UUID"),
    (CREATE | {"uuid": 5}, "uuid must be a UUID"),
    (CREATE | {"attributes": {"nmae": "x"}}, "unknown attribute 'nmae'"),
    (CREATE | {"attributes": {"name": 5}}, "name must be a string, not 5"),
    (CREATE | {"attributes": {"name": "x" * 256}}, "name has 256 characters; 0 to 255"),
    (CREATE | {"attributes": {"name": "\ud800"}}, "half a surrogate pair"),
    (CREATE | {"attributes": {"min_ram": True}}, "min_ram must be a whole number"),
    (CREATE | {"attributes": {"min_ram": -1}}, "min_ram must be 0 to"),
    (CREATE | {"attributes": {"min_ram": 2**53}}, "min_ram must be 0 to"),
    (CREATE | {"attributes": {"size": 1.5}}, "size must be a whole number"),
    (CREATE | {"attributes": {"protected": 1}}, "protected must be true or false"),
    (CREATE | {"attributes": {"visibility": "secret"}}, "visibility must be one of community, private"),
    (CREATE | {"attributes": {"disk_format": "exe"}}, "disk_format must be one of"),
    (CREATE | {"attributes": {"visibility": None}}, "visibility must be one of"),
    (CREATE | {"attributes": {"checksum": "XYZ"}}, "checksum must be 32 hexadecimal digits"),
    (CREATE | {"attributes": {"status": "deleted"}}, "status must be one of"),
    (CREATE | {"attributes": {"status": "saving"}}, "status of a new image must be queued or active"),
    (CREATE | {"attributes": {"status": "active"}}, "active only with data"),
    (CREATE | {"attributes": {"created_at": 1}}, "unknown attribute"),
    (CREATE | {"number": 0}, "number must be 1 to"),
    (CREATE | {"number": 2**53}, "number must be 1 to"),
    (CREATE | {"home_zone": ".fra"}, "home_zone must be 1 to 63 of"),
    (CREATE | {"properties": {"a": 1}}, "property a must be a string"),
    (CREATE | {"tags": ["a", "a"]}, "names a tag twice"),
    (CREATE | {"tags": "a"}, "tags must be a list"),
    (CREATE | {"locations": [{"zone": "fra"}]}, "a location needs store"),
    (CREATE | {"locations": [LOCATION, LOCATION]}, "names a key twice"),
    (CREATE | {"locations": [LOCATION | {"url": "x"}]}, "unknown field 'url'"),
    (CREATE | {"key": ""}, "key must be a string of 1 to 128 bytes"),
    (CREATE | {"key": "ä" * 65}, "key must be a string of 1 to 128 bytes"),
    (CREATE | {"actor": {"password": "x"}}, "actor has the unknown field"),
    (CREATE | {"actor": {"zone": "a b"}}, "zone must be 1 to 63 of"),
    (UPDATE | {"image": {}}, "must name an image"),
    (UPDATE | {"image": {"number": 1, "sequence": 1}}, "must name an image"),
    (UPDATE | {"image": 1}, "image must be a map"),
    (UPDATE | {"set": {"home_zone": "fra"}}, "'home_zone' cannot be changed"),
    (UPDATE | {"set": {"number": 1}}, "'number' cannot be changed"),
    (UPDATE | {"set": {1: 1}}, "name of an attribute must be a string"),
    (UPDATE | {"set": {"properties.a": None}}, "properties.a must be a string"),
    (UPDATE | {"unset": ["name"]}, "only properties.NAME can be removed"),
    (UPDATE | {"base_version": 0}, "base_version must be 1 to"),
    ({"op": "allocate_ids", "count": 0}, "count must be 1 to 65536"),
    ({"op": "grant_block", "size": BLOCK_SIZE_MAX + 1, "token": 1, **SESSION}, "size must be 1 to"),
    (OPERATION | {"sequence": 0}, "sequence must be 1 to"),
    (OPERATION | {"previous_hash": b""}, "previous_hash has 0 bytes"),
    (OPERATION | {"payload": "x"}, "payload must be bytes"),
    ({"op": "register_zone", "zone": "fra", "capabilities": {"a": []}}, "'a' must be a string, a whole number"),
    ({"op": "register_zone", "zone": "fra", "capabilities": {str(n): "x" * 99 for n in range(50)}}, "at most 4096"),
    ({"op": "set_zone_lease", "zone": "fra"}, "set_zone_lease needs live"),
    ({"op": "compact_changes", "floor": 0}, "floor must be 1 to"),
    ({"op": "set_quota", "project": ""}, "project has 0 characters"),
    ({"op": "set_quota", "project": "demo", "bytes_max": -1}, "bytes_max must be 0 to"),
    (UPDATE | {"set_members": {"p" * 256: {}}}, "a project in set_members has 256 characters"),
    (UPDATE | {"set_members": {"p": {"status": "maybe"}}}, "status must be one of accepted, pending, rejected"),
    (UPDATE | {"remove_members": "p"}, "remove_members must be a list"),
    ({"op": "begin_epoch", "epoch": 1}, "epoch must be 2 to"),
    (METADEF | {"namespace": ""}, "namespace has 0 characters; 1 to 80"),
    (METADEF | {"base_revision": -1}, "base_revision must be 0 to"),
    (METADEF | {"definition": {"visibility": "shared"}}, "visibility must be one of private, public"),
    (METADEF | {"definition": {"tags": [{"name": "a"}, {"name": "a"}]}}, "tags has two items of the same name"),
    (METADEF | {"definition": {"tags": [{}]}}, "an item of tags needs name"),
    (METADEF | {"definition": {"objects": [{"name": "o", "colour": 1}]}}, "unknown field 'colour'"),
    (METADEF | {"definition": {"properties": {"p": {"title": "T"}}}}, "property p needs a type"),
    (METADEF | {"definition": {"properties": {"p": PROPERTY | {"x": NESTED}}}}, "more than 16 levels"),
    (METADEF | {"definition": {"properties": {"p": PROPERTY | {"x": b""}}}}, "b'', which JSON can't represent"),
    (METADEF | {"definition": {"properties": {"p": PROPERTY | {"x": float("nan")}}}}, "nan, which JSON can't"),
    (METADEF | {"definition": {"properties": {"p": PROPERTY | {"x": 2**53}}}}, "must be -9007199254740991 to"),
    (METADEF | {"definition": {"properties": {"p": PROPERTY | {1: "x"}}}}, "must be a string, not 1"),
    (METADEF | {"definition": {"description": "x" * 65_536}}, "a namespace may have 65536"),
    ({"op": "atomic", "operations": [{"op": "atomic", "operations": []}]}, "operation 0: op must be one of"),
    ({"op": "atomic", "operations": [CREATE, CREATE | {"key": "k"}]}, "operation 1: key belongs to the atomic"),
    ({"op": "atomic", "operations": [CREATE | {"uuid": 1}]}, "operation 0: uuid must be"),
    ({"op": "atomic", "operations": [5]}, "operation 0: op must be one of"),
    ({"op": "atomic", "operations": [CREATE] * 513}, "operations has 513 items"),
]  # fmt: skip


@pytest.mark.parametrize("command", GOOD, ids=lambda command: str(command["op"]))
def test_a_good_command_passes(command: dict[str, Any]) -> None:
    validate(command)


@pytest.mark.parametrize(("command", "sentence"), BAD, ids=[sentence for _, sentence in BAD])
def test_a_bad_command_is_refused_with_a_sentence_that_names_field_and_remedy(command: Any, sentence: str) -> None:
    with pytest.raises(Invalid, match=sentence):
        validate(command)


@pytest.mark.parametrize("name", UNUSUAL)
def test_unusual_images_and_those_at_the_limits_pass(name: str) -> None:
    assert validate(UNUSUAL[name]) == UNUSUAL[name]


def test_every_op_has_a_good_example_here() -> None:
    assert {command["op"] for command in GOOD} == commands.OPS


@pytest.mark.slow
@given(
    st.recursive(
        st.none() | st.booleans() | st.integers(-(2**63), 2**64 - 1) | st.text(max_size=5) | st.binary(max_size=5),
        lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=5), inner, max_size=3),
        max_leaves=8,
    ),
    st.sampled_from([command for command in GOOD if len(command) > 1]),
    st.data(),
)
def test_any_value_of_a_field_is_accepted_or_refused_without_an_exception(
    value: Any, command: dict[str, Any], data: st.DataObject
) -> None:
    """The values are anything that msgpack can decode. What passes must be encodable, since rows are msgpack."""
    field = data.draw(st.sampled_from([name for name in command if name != "op"]))
    with suppress(Invalid):
        validate(command | {field: value})
        assert msgpack.unpackb(msgpack.packb(command | {field: value})) == command | {field: value}


def test_a_refusal_quotes_at_most_the_start_of_a_value() -> None:
    with pytest.raises(Invalid) as refusal:
        validate({"op": "x" * 1_000_000})
    assert len(str(refusal.value).partition("; known are")[0]) < 100


def test_the_table_has_every_type_of_command():
    assert {spec.type for spec in commands.COMMANDS.values()} == set(get_args(schema.Command))


@pytest.mark.parametrize("op", commands.COMMANDS)
def test_type_handler_and_validation_of_a_command_agree(op):
    spec = commands.COMMANDS[op]
    hints = get_type_hints(spec.type, include_extras=True)
    assert get_args(hints.pop("op")) == (op,)
    assert set(hints) == {"actor", "key", *spec.fields, *spec.required}
    assert {name for name, hint in hints.items() if get_origin(hint) is not NotRequired} == set(spec.required)
    assert spec.field_levels.keys() <= spec.fields.keys() - set(spec.required)
    assert spec.type in get_type_hints(getattr(spec.handler, "func", spec.handler)).values()
