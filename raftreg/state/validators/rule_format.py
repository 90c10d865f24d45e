"""Validation of replication rules. As in `raftreg.state.commands`, limits and messages are part of the stored
format.
"""

from __future__ import annotations

from typing import Any

from raftreg.state.encoding.tables import pack
from raftreg.state.validators.values import (
    Check,
    Invalid,
    check_fields,
    check_list,
    check_map,
    identifier,
    integer,
    text,
)

# Each write of an image with data is compared with all rules.
RULES_MAX = 64
RULE_BYTES_MAX = 4096
SELECTED_MAX = 100
COPIES_MAX = 16
KEEP_S_MAX = 3650 * 86_400

_name = text(255, empty=False)
_value = text(255)


def _set_of(check: Check, items_max: int) -> Check:
    def checked(value: Any, name: str) -> None:
        check_list(value, name, items_max)
        for item in value:
            check(item, f"an item of {name}")
        if not value or len(set(value)) != len(value):
            raise Invalid(f"{name} must have at least one item, and none twice")

    return checked


def _check_properties(value: Any, name: str) -> None:
    check_map(value, name)
    for key, item in value.items():
        _name(key, "the name of a property")
        _value(item, f"property {key}")


FIELDS: dict[str, Check] = {
    "from_zones": _set_of(identifier, SELECTED_MAX),
    "projects": _set_of(_name, SELECTED_MAX),
    "tags": _set_of(_name, SELECTED_MAX),
    "properties": _check_properties,
    "to_zones": _set_of(identifier, COPIES_MAX),
    "copies": integer(2, COPIES_MAX),
    "store": identifier,
    "keep_s": integer(0, KEEP_S_MAX),
}


def check_rule(value: Any, name: str) -> None:
    """Raise Invalid unless the value is a valid replication rule."""
    check_fields(value, name, FIELDS, ())
    targets = value.get("to_zones")
    if targets is None and "copies" not in value:
        raise Invalid(f"{name} must say where its images live: with to_zones, copies, or both")
    if targets is not None and value.get("copies", 0) > len(targets) + 1:
        raise Invalid(f"{value['copies']} copies need {value['copies'] - 1} zones to copy to, not {len(targets)}")
    if targets is not None and len(targets) == 1 and targets == value.get("from_zones"):
        raise Invalid(f"{name} copies from zone {targets[0]} to itself; name another zone")
    if len(pack(value)) > RULE_BYTES_MAX:
        raise Invalid(f"{name} has more than {RULE_BYTES_MAX} bytes; split it into several")
