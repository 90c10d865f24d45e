"""Validates the JSON schemas of properties in metadata definitions against what Glance accepts for each keyword.

The replicated state stores any JSON there. So this is checked where definitions come in, in files and requests.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator
from typing import Any

from raftreg.service.mistakes import advice, warn

_TYPES = ("array", "boolean", "integer", "number", "object", "string")
_Form = tuple[str, Callable[[Any], bool]]
_STRING: _Form = ("a string", lambda value: type(value) is str)
_NUMBER: _Form = ("a number", lambda value: type(value) in (int, float))
_COUNT: _Form = ("a whole number, 0 or more", lambda value: type(value) is int and value >= 0)
_TRUTH: _Form = ("true or false", lambda value: type(value) is bool)
_LIST: _Form = ("a list", lambda value: type(value) is list)
_KEYWORDS: dict[str, _Form] = {
    "name": _STRING,
    "title": _STRING,
    "description": _STRING,
    "pattern": _STRING,
    "minimum": _NUMBER,
    "maximum": _NUMBER,
    "minLength": _COUNT,
    "maxLength": _COUNT,
    "minItems": _COUNT,
    "maxItems": _COUNT,
    "readonly": _TRUTH,
    "uniqueItems": _TRUTH,
    "additionalItems": _TRUTH,
    "confidential": _TRUTH,
    "enum": _LIST,
    "operators": _LIST,
    "required": _LIST,
    "type": (f"one of {', '.join(_TYPES)}", lambda value: value in _TYPES),
    "items": ("an object", lambda value: type(value) is dict),
    "default": ("any value", lambda value: True),
}


def schemas_in(holder: Any, above: str = "") -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield the full key and the JSON schema of each property in a metadata namespace, or in one of its objects."""
    if not isinstance(holder, dict):
        return
    if isinstance(properties := holder.get("properties"), dict):
        yield from (
            (f"{above}properties.{name}", schema) for name, schema in properties.items() if isinstance(schema, dict)
        )
    if not above and isinstance(objects := holder.get("objects"), list):
        for number, item in enumerate(objects, 1):
            yield from schemas_in(item, f"objects[{number}].")


def problems(key: str, schema: dict[str, Any]) -> dict[str, str]:
    """Return an error message for each keyword of a property's schema that has an invalid value, by keyword."""
    return {
        name: f"{key}.{name} must be {_KEYWORDS[name][0]}, not {value!r:.60}"
        for name, value in schema.items()
        if name in _KEYWORDS and value is not None and not _KEYWORDS[name][1](value)
    }


def repair_schema(key: str, schema: dict[str, Any]) -> None:
    """Warn of the mistakes in a property's schema, and repair it in place.

    An invalid value is converted if its meaning is clear. Otherwise it is removed, except for the value of `type`.
    """
    for name, problem in problems(key, schema).items():
        text = str(schema[name]).strip().lower()
        # "1.000" is a thousand in many countries.
        meant = json.loads(text) if re.fullmatch(r"true|false|-?(0|[1-9][0-9]{0,14})(\.[0-9]{1,2})?", text) else text
        if isinstance(schema[name], str) and _KEYWORDS[name][1](meant):
            schema[name] = meant
            warn(f"{problem}; it is read as {json.dumps(meant)}")
        elif name == "type":
            warn(f"{problem}; {advice(text, _TYPES)}")
        else:
            del schema[name]
            warn(f"{problem}; it is left out")
    for name in sorted(schema.keys() - _KEYWORDS):
        warn(f"{key}.{name} is not a keyword that clients know; {advice(name, _KEYWORDS)}")
    for low, high in (("minimum", "maximum"), ("minLength", "maxLength"), ("minItems", "maxItems")):
        if None not in (schema.get(low), schema.get(high)) and schema[low] > schema[high]:
            warn(f"{key}.{low} is above {high}, so no value is valid: swap them")
