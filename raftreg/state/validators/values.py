"""Validators of single values, from which `raftreg.state.commands` builds the validation of commands."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from itertools import islice
from typing import Any

NUMBER_MAX = 2**53 - 1
"""The largest integer in a command. JSON readers that use doubles still represent it exactly."""
# Zone and gateway names are parts of keys and of URLs.
IDENTIFIER_CHARS_MAX = 63


class Invalid(Exception):
    """A command is malformed or exceeds a limit; the message names the problem."""


Check = Callable[[Any, str], None]
_PLAIN = frozenset((str, int, bool, type(None)))
_UUID = re.compile(r"[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}").fullmatch
_IDENTIFIER = re.compile(rf"[A-Za-z0-9][A-Za-z0-9._-]{{0,{IDENTIFIER_CHARS_MAX - 1}}}").fullmatch


SHOWN_CHARS_MAX = 60


def short_repr(value: Any) -> str:
    """Return a truncated `repr` of the value for an error message. The result is the same on all peers.

    Non-ASCII characters are always escaped, since `repr` treats them differently between releases of Python. Values of
    msgpack's extension types are hidden, since their notation depends on the library.

    Lists and maps are pruned first, since `repr` fails at a nesting depth that depends on the caller's stack. Only
    parts beyond the truncation point are pruned.
    """
    return ascii(_beginning(value, SHOWN_CHARS_MAX))[:SHOWN_CHARS_MAX]


def _beginning(value: Any, chars: int) -> Any:
    if type(value) is list:
        return [_beginning(item, chars - 1) for item in value[:chars]]
    if type(value) is dict:
        return {key: _beginning(item, chars - 1) for key, item in islice(value.items(), chars)}
    return value if value is None or type(value) in (str, bytes, int, float, bool) else "<extension type>"


def text(chars_max: int, *, empty: bool = True, nul: bool = False) -> Check:
    def check(value: Any, name: str) -> None:
        if type(value) is not str:
            raise Invalid(f"{name} must be a string, not {short_repr(value)}")
        if len(value) > chars_max or not (value or empty):
            raise Invalid(f"{name} has {len(value)} characters; {0 if empty else 1} to {chars_max} are allowed")
        if not value.isascii():
            check_unicode(value, name)
        if "\x00" in value and not nul:
            raise Invalid(f"{name} contains the character U+0000; remove it")

    return check


def check_unicode(value: str, name: str) -> None:
    try:
        value.encode()
    except UnicodeEncodeError:
        raise Invalid(f"{name} contains half a surrogate pair; send valid Unicode") from None


def integer(least: int, most: int = NUMBER_MAX) -> Check:
    def check(value: Any, name: str) -> None:
        if type(value) is not int:
            raise Invalid(f"{name} must be a whole number, not {short_repr(value)}")
        if not least <= value <= most:
            raise Invalid(f"{name} must be {least} to {most}, not {value}")

    return check


def boolean(value: Any, name: str) -> None:
    if type(value) is not bool:
        raise Invalid(f"{name} must be true or false, not {short_repr(value)}")


def one_of(values: frozenset[str] | tuple[str, ...]) -> Check:
    def check(value: Any, name: str) -> None:
        if type(value) is not str or value not in values:
            raise Invalid(f"{name} must be one of {', '.join(sorted(values))}, not {short_repr(value)}")

    return check


def or_null(check: Check) -> Check:
    def checked(value: Any, name: str) -> None:
        if value is not None:
            check(value, name)

    return checked


def uuid(value: Any, name: str) -> None:
    if type(value) is not str or not _UUID(value):
        raise Invalid(f"{name} must be a UUID in lower case with hyphens, not {short_repr(value)}")


def identifier(value: Any, name: str) -> None:
    if type(value) is not str or not _IDENTIFIER(value):
        raise Invalid(
            f"{name} must be 1 to {IDENTIFIER_CHARS_MAX} of A-Z a-z 0-9 . _ - and start with a letter or digit, "
            f"not {short_repr(value)}"
        )


def octets(least: int, most: int) -> Check:
    def check(value: Any, name: str) -> None:
        if type(value) is not bytes:
            raise Invalid(f"{name} must be bytes, not {short_repr(value)}")
        if not least <= len(value) <= most:
            raise Invalid(f"{name} has {len(value)} bytes; {least} to {most} are allowed")

    return check


def hexadecimal(digits: int) -> Check:
    matches = re.compile(rf"[0-9a-f]{{{digits}}}").fullmatch

    def check(value: Any, name: str) -> None:
        if type(value) is not str or not matches(value):
            raise Invalid(f"{name} must be {digits} hexadecimal digits in lower case, not {short_repr(value)}")

    return check


def check_map(value: Any, name: str) -> None:
    if type(value) is not dict:
        raise Invalid(f"{name} must be a map, not {short_repr(value)}")


def check_list(value: Any, name: str, items_max: int) -> None:
    if type(value) is not list:
        raise Invalid(f"{name} must be a list, not {short_repr(value)}")
    if len(value) > items_max:
        raise Invalid(f"{name} has {len(value)} items; at most {items_max} are allowed")


def check_fields(value: Any, name: str, checks: Mapping[str, Check], required: tuple[str, ...]) -> None:
    map_of(checks, required)(value, name)


def map_of(
    checks: Mapping[str, Check], required: tuple[str, ...] = (), *, noun: str = "field", nulls: bool = False
) -> Check:
    """Return a validator for a map with the fields in `checks`. With `nulls`, each field may be null.

    Commands repeat most values of the previous command. So the validator remembers the last valid scalar of each field,
    and accepts it again without a check.
    """
    passed: dict[str, object] = {}
    last_passed = passed.get

    def check_all(value: Any, name: str) -> None:
        if type(value) is not dict:
            check_map(value, name)
        for field, item in value.items():
            last = last_passed(field, passed)
            # Equality is enough only for strings: 1 equals True and 1.0.
            if last is item or (last == item and type(item) is str):
                continue
            if field not in checks:
                raise Invalid(f"{name} has the unknown {noun} {short_repr(field)}; known are {', '.join(checks)}")
            if item is not None or not nulls:
                checks[field](item, field)
            if type(item) in _PLAIN:
                passed[field] = item
        for field in required:
            if field not in value:
                raise Invalid(f"{name} needs {field}")

    return check_all
