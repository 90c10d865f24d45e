"""Validation of metadata definitions. Its limits are part of the stored format, as in `raftreg.state.limits`.

Definitions have the form of Glance's own files and API, so that these can be stored as they are.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from raftreg.state.encoding import tables
from raftreg.state.validators.values import (
    NUMBER_MAX,
    Check,
    Invalid,
    boolean,
    check_fields,
    check_list,
    check_map,
    integer,
    one_of,
    short_repr,
    text,
)

# Names of namespaces, objects, properties, tags and resource types, as in Glance.
NAME_CHARS_MAX = 80
# A whole namespace. Glance's own largest one has 12 KiB.
DEFINITION_BYTES_MAX = 64 * 1024
DEFINITION_DEPTH_MAX = 16
# Each gateway keeps all namespaces, and lists them from its memory.
METADEFS_MAX = 500

check_name = text(NAME_CHARS_MAX, empty=False)
_label = text(NAME_CHARS_MAX)
_any_text = text(DEFINITION_BYTES_MAX)


def _check_json(value: Any, name: str, depth: int = 1) -> None:
    """Raise Invalid unless JSON can represent the value, and it is within the limits of size and nesting."""
    if depth > DEFINITION_DEPTH_MAX:
        raise Invalid(f"{name} has more than {DEFINITION_DEPTH_MAX} levels of lists and maps")
    if type(value) is dict:
        for key, item in value.items():
            _any_text(key, f"a key of {name}")
            _check_json(item, name, depth + 1)
    elif type(value) is list:
        for item in value:
            _check_json(item, name, depth + 1)
    elif type(value) is str:
        _any_text(value, name)
    elif type(value) is int:
        integer(-NUMBER_MAX)(value, name)
    elif not (value is None or type(value) is bool or (type(value) is float and math.isfinite(value))):
        raise Invalid(f"{name} has {short_repr(value)}, which JSON can't represent")


def _check_properties(value: Any, name: str) -> None:
    """Raise Invalid unless the value maps property names to JSON schemas, each with a title and a type."""
    check_map(value, name)
    for key, schema in value.items():
        check_name(key, f"a key of {name}")
        check_map(schema, f"property {key}")
        _check_json(schema, f"property {key}")
        for field in ("title", "type"):
            if type(schema.get(field)) is not str:
                raise Invalid(f"property {key} needs a {field}, which is a string")


def _check_names(value: Any, name: str) -> None:
    check_list(value, name, DEFINITION_BYTES_MAX)
    for item in value:
        check_name(item, f"an item of {name}")


def _list_of_named(checks: Mapping[str, Check]) -> Check:
    """Return a validator for a list of maps, each with a unique `name` and optionally the fields in `checks`."""

    def check(value: Any, name: str) -> None:
        check_list(value, name, DEFINITION_BYTES_MAX)
        for item in value:
            check_fields(item, f"an item of {name}", {"name": check_name, **checks}, ("name",))
        if len({item["name"] for item in value}) != len(value):
            raise Invalid(f"{name} has two items of the same name")

    return check


_DEFINITION: Mapping[str, Check] = {
    "display_name": _label,
    "description": _any_text,
    "visibility": one_of(("public", "private")),
    "protected": boolean,
    "owner": text(255),
    "properties": _check_properties,
    "objects": _list_of_named({"description": _any_text, "required": _check_names, "properties": _check_properties}),
    "tags": _list_of_named({}),
    "resource_type_associations": _list_of_named({"prefix": _label, "properties_target": _label}),
}


def check_definition(value: Any, name: str) -> None:
    """Raise Invalid unless the value is valid content for a namespace of metadata definitions."""
    check_fields(value, name, _DEFINITION, ())
    if (size := len(tables.pack(value))) > DEFINITION_BYTES_MAX:
        raise Invalid(f"{name} has {size} bytes; a namespace may have {DEFINITION_BYTES_MAX}")
