"""Property protections: which roles may create, read, update and delete custom properties, by patterns of names.

The first pattern that matches a name decides. As in Glance, it may match anywhere in the name: "^" and "$" anchor it.
A name that no pattern matches is closed to all roles; end the list with ".*" to open the rest. Without any pattern all
properties are open. In a list of roles "@" means every role and "!" none.
"""

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from zonegw.access.identity import Identity
from zonegw.errors import ConfigError

OPERATIONS = ("create", "read", "update", "delete")
EVERYONE, NOBODY = "@", "!"


@dataclass(frozen=True, slots=True)
class _Protection:
    pattern: re.Pattern[str]
    roles: Mapping[str, frozenset[str]]


class PropertyProtections:
    """The protections in their configured order. Raises ConfigError if `rows` is invalid."""

    def __init__(self, rows: Any = ()) -> None:
        if not isinstance(rows, list | tuple):
            raise ConfigError("property_protections must be a list of tables: write [[property_protections]]")
        self._protections = [_protection(row) for row in rows]

    def allows(self, operation: str, who: Identity, name: str) -> bool:
        """Whether `who` may do `operation`, one of OPERATIONS, on the property `name`."""
        if not self._protections:
            return True
        found = next((one for one in self._protections if one.pattern.search(name)), None)
        if found is None:
            return False
        return _has(who, found.roles[operation])

    def readable(self, who: Identity, properties: dict[str, str]) -> dict[str, str]:
        """The properties that `who` may read: the same object, if these are all."""
        if not self._protections:
            return properties
        found = {name: value for name, value in properties.items() if self.allows("read", who, name)}
        return properties if len(found) == len(properties) else found

    def reads_all(self, who: Identity) -> bool:
        """Whether no property can be hidden from `who`."""
        return not self._protections or (
            any(one.pattern.pattern == ".*" for one in self._protections)
            and all(_has(who, one.roles["read"]) for one in self._protections)
        )

    def refused(self, who: Identity, present: Iterable[str], written: Iterable[str], removed: Iterable[str]) -> str:
        """The first property that `who` may not write or remove; "" if all are allowed.

        `present` are the names of the image's properties: writing one of these is an update, any other a creation. A
        name that `who` may not read needs the rights to both, so that the answer does not tell whether it exists.
        """
        if not self._protections:
            return ""
        known = set(present)
        asked = [("update" if name in known else "create", name) for name in written]
        hidden = [name for _, name in asked if not self.allows("read", who, name)]
        asked += [(operation, name) for name in hidden for operation in ("create", "update")]
        asked += [("delete", name) for name in removed]
        return next((name for operation, name in asked if not self.allows(operation, who, name)), "")


def _has(who: Identity, roles: frozenset[str]) -> bool:
    return NOBODY not in roles and (EVERYONE in roles or not roles.isdisjoint(who.roles | who.service_roles))


def _protection(row: Any) -> _Protection:
    if not isinstance(row, dict) or set(row) != {"pattern", *OPERATIONS}:
        raise ConfigError(f"each [[property_protections]] needs exactly the keys pattern, {', '.join(OPERATIONS)}")
    try:
        pattern = re.compile(row["pattern"])
    except (re.error, TypeError) as error:
        raise ConfigError(f"property_protections: {row['pattern']!r} is not a regular expression: {error}") from None
    return _Protection(pattern, {operation: _roles(row, operation) for operation in OPERATIONS})


def _roles(row: dict[str, Any], operation: str) -> frozenset[str]:
    roles = row[operation]
    if not isinstance(roles, list) or not all(isinstance(role, str) and role for role in roles):
        raise ConfigError(f'property_protections: {operation} must be a list of roles, like ["admin"] or ["@"]')
    return frozenset(role.lower() for role in roles)
