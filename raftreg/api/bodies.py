"""Request bodies: a declared type for each, checked by msgspec, with errors that name the field.

The declarations mostly check names and types. `raftreg.state.commands` validates the values of a command.
"""

from __future__ import annotations

import re
from typing import Any, TypeVar

import msgspec

from raftreg import errors

Binary = Any
"""The type of a binary field: bytes in msgpack, a hexadecimal string in JSON. Read it with `wire.as_bytes`."""


class Body(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    """The base class of all request bodies. Unknown fields are refused."""

    def given(self) -> dict[str, Any]:
        """Return the fields that are not None, by name."""
        return {name: value for name, value in msgspec.structs.asdict(self).items() if value is not None}


_Body = TypeVar("_Body", bound=Body)

_UNKNOWN = re.compile(r"Object contains unknown field `(.*)`", re.DOTALL)
_MISSING = re.compile(r"Object missing required field `(.*)`")
_KIND = re.compile(r"Expected `([^`]*)`, got `([^`]*)`")
_PLACE = re.compile(r"(.*) - at (`key` in )?`\$\.?([^`]*)`", re.DOTALL)
_KINDS = {
    "int": "a whole number",
    "float": "a number",
    "str": "a string",
    "bool": "true or false",
    "bytes": "bytes",
    "object": "a map",
    "array": "a list",
    "null": "null",
}


def validate_body(value: object, kind: type[_Body]) -> _Body:
    """Validate a decoded request body, and convert it to the type `kind`. Raises BadRequest."""
    if not isinstance(value, dict):
        raise errors.BadRequest(f"the body must be a map (JSON object), not {type(value).__name__}")
    try:
        return msgspec.convert(value, kind)
    except msgspec.ValidationError as error:
        raise errors.BadRequest(_explain(str(error), kind)) from None


def _explain(message: str, kind: type[Body]) -> str:
    """Rewrite a validation message of msgspec for API users, with the field's full name and its problem."""
    path = ""
    if match := _PLACE.fullmatch(message):
        message, key, path = match.groups()
        if key is not None:
            return f"the keys of {path or 'the body'} must be strings"
    if match := _UNKNOWN.fullmatch(message):
        known = "" if path else f"; known are {', '.join(kind.__struct_fields__)}"
        return f"unknown field {_field_path(path, match[1][:80])!r}{known}"
    if match := _MISSING.fullmatch(message):
        return f"{_field_path(path, match[1])} is missing"
    if match := _KIND.fullmatch(message):
        wanted = [_KINDS.get(name, name) for name in match[1].split(" | ") if name != "null"]
        return f"{path or 'the body'} must be {' or '.join(wanted)}, not {_describe_type(match[2])}"
    return f"{path or 'the body'}: {message}"


def _describe_type(kind: str) -> str:
    return "a boolean" if kind == "bool" else _KINDS.get(kind, kind)


def _field_path(place: str, name: str) -> str:
    return f"{place}.{name}" if place else name
