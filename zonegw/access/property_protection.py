"""Property protections: which roles may create, read, update and delete custom properties, by patterns of names.

The first pattern that matches a name decides. As in Glance, it may match anywhere in the name: "^" and "$" anchor it.
A name that no pattern matches is closed to all roles; end the list with ".*" to open the rest. Without any pattern all
properties are open. In a list of roles "@" means every role and "!" none.
"""

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from raftreg.service.handwritten_files import check_value, items_in
from raftreg.service.mistakes import advice, warn
from zonegw.access.identity import Identity
from zonegw.errors import ConfigError

OPERATIONS = ("create", "read", "update", "delete")
EVERYONE = "@"
NOBODY = "!"


@dataclass(frozen=True, slots=True)
class _Protection:
    pattern: re.Pattern[str]
    roles: Mapping[str, frozenset[str]]


class PropertyProtections:
    """Decides which roles may access which custom properties, according to the [[property_protections]] tables in
    `rows`. The constructor raises ConfigError if they are invalid.
    """

    def __init__(self, rows: Any = ()) -> None:
        if not isinstance(rows, list | tuple):
            raise ConfigError("property_protections must be a list of tables: write [[property_protections]]")
        self._protections: list[_Protection] = []
        self.version = 0  # rises with each `reload`
        for number, row in enumerate(rows, 1):
            key = f"property_protections[{number}]"
            protection = _protection(row, key)
            for earlier in (other.pattern.pattern for other in self._protections):
                if earlier == row["pattern"] or re.fullmatch(r"\^?(\.[*+]\$?)?", earlier):
                    warn(f"{key}.pattern has no effect, since {earlier!r} matches first: move it before that one")
            self._protections.append(protection)

    def reload(self, fresh: "PropertyProtections") -> None:
        """Replace these protections with those of `fresh`, after the configuration was reloaded."""
        self._protections = fresh._protections
        self.version += 1

    def named_roles(self) -> set[str]:
        """Return the roles that any property protection names, in lower case."""
        role_sets = (roles for protection in self._protections for roles in protection.roles.values())
        return {role for roles in role_sets for role in roles} - {EVERYONE, NOBODY}

    def allows(self, operation: str, who: Identity, name: str) -> bool:
        """Return whether `who` may perform `operation` (create, read, update or delete) on the property `name`."""
        if not self._protections:
            return True
        first_match = next((protection for protection in self._protections if protection.pattern.search(name)), None)
        if first_match is None:
            return False
        return _has_role(who, first_match.roles[operation])

    def readable(self, who: Identity, properties: dict[str, str]) -> dict[str, str]:
        """Return the properties that `who` may read. If none is hidden, the result is `properties` itself."""
        if not self._protections:
            return properties
        visible = {name: value for name, value in properties.items() if self.allows("read", who, name)}
        return properties if len(visible) == len(properties) else visible

    def reads_all(self, who: Identity) -> bool:
        """Return whether `who` is certain to be allowed to read every property, whatever its name."""
        if not self._protections:
            return True
        covers_all_names = any(protection.pattern.pattern == ".*" for protection in self._protections)
        return covers_all_names and all(_has_role(who, protection.roles["read"]) for protection in self._protections)

    def hidden_from(self, who: Identity) -> list[str]:
        """Return the name patterns of the properties that other roles may read, but `who` may not."""
        read = ((protection.pattern.pattern, protection.roles["read"]) for protection in self._protections)
        return [pattern for pattern, roles in read if roles and NOBODY not in roles and not _has_role(who, roles)]

    def first_forbidden(
        self, who: Identity, present: Iterable[str], written: Iterable[str], removed: Iterable[str]
    ) -> str:
        """Return the name of the first property that `who` may not write or remove, or "" if all changes are allowed.

        `present` names the image's existing properties: writing one of them is an update, and writing any other is a
        creation. A property that `who` may not read needs both rights, so that the response doesn't reveal whether it
        exists.
        """
        if not self._protections:
            return ""
        known = set(present)
        needed = [("update" if name in known else "create", name) for name in written]
        hidden = [name for _, name in needed if not self.allows("read", who, name)]
        needed += [(operation, name) for name in hidden for operation in ("create", "update")]
        needed += [("delete", name) for name in removed]
        return next((name for operation, name in needed if not self.allows(operation, who, name)), "")


def _has_role(who: Identity, roles: frozenset[str]) -> bool:
    return NOBODY not in roles and (EVERYONE in roles or not roles.isdisjoint(who.roles | who.service_roles))


def _protection(row: Any, key: str) -> _Protection:
    keys = ("pattern", *OPERATIONS)
    unknown = [name for name in row if name not in keys] if isinstance(row, dict) else []
    if unknown:
        raise ConfigError(*(f"{key}.{name} is not a known key; {advice(name, keys)}" for name in unknown))
    if not isinstance(row, dict) or len(row) != len(keys):
        raise ConfigError(f"{key} needs exactly the keys {', '.join(keys)}")
    text = row["pattern"]
    try:
        pattern = re.compile(text)
    except (re.error, TypeError) as error:
        raise ConfigError(f'{key}.pattern: {text!r} is not a regular expression like "^x_.*": {error}') from None
    check_value(f"{key}.pattern", text)
    if not text:
        warn(f'{key}.pattern is empty, so it matches every name; did you mean ".*"?')
    if re.fullmatch(r"\[[^\]]*(\.\*|\w{4})[^\]]*\]", text):  # the header of a section in Glance's file
        warn(f"{key}.pattern: {text!r} matches single characters; did you mean {text[1:-1]!r}?")
    elif text and not _is_anchored(text):
        warn(
            f"{key}.pattern '{text}' matches anywhere in a name, as in Glance. Write '^({text})$' for whole names, or "
            f"'.*({text}).*' for any part"
        )
    return _Protection(pattern, {name: _roles(row[name], f"{key}.{name}") for name in OPERATIONS})


def _is_anchored(pattern: str) -> bool:
    """Return whether each alternative of a regular expression begins and ends with an anchor or a wildcard, so that
    `re.search` and `re.fullmatch` accept the same property names.
    """
    outline = re.sub(r"\\.|\[(?:\\.|[^]\\])*\]", "x", pattern)
    groups = 1
    while groups:
        outline, groups = re.subn(r"\([^()]*\)", "x", outline)
    return all(part.startswith(("^", ".*", ".+")) and part.endswith(("$", ".*", ".+")) for part in outline.split("|"))


def _roles(written: Any, key: str) -> frozenset[str]:
    if not isinstance(written, list) or not all(isinstance(role, str) and role for role in written):
        raise ConfigError(f'{key} must be a list of roles, like ["admin"] or ["@"]')
    roles = frozenset(role.lower() for item in written for role in items_in(key, item))
    if NOBODY in roles and len(roles) > 1:
        warn(f'{key}: "!" refuses all roles, even the others in this list: remove either "!" or those roles')
    for role in sorted(roles):
        if re.search(r"^(\*|role:|rule:|!.)|\s", role):
            warn(f'{key}: {role!r} is taken for the name of one role; write ["admin", "member"], or ["@"] for all')
    # ["@", "!guest"] is not meant to let guests in.
    return roles - {EVERYONE} if any(role.startswith(NOBODY) for role in roles) else roles
