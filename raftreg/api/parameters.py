"""Parses and validates the query parameters of API requests."""

from collections.abc import Collection, Mapping
from typing import Any

from raftreg import errors

_BOOLEANS = {"true": True, "1": True, "false": False, "0": False}


def refuse_unknown(query: Mapping[str, str], known: Collection[str], besides: str = "") -> None:
    """Reject unknown query parameters with BadRequest, since a misspelt filter would return everything."""
    unknown = next((name for name in query if name not in known), None)
    if unknown is not None:
        raise errors.BadRequest(f"unknown parameter {unknown[:80]!r}; known are {', '.join(sorted(known))}{besides}")


def flag_parameter(query: Mapping[str, str], name: str) -> bool:
    """Return a boolean query parameter, false by default. Raises BadRequest."""
    text = query.get(name, "false").lower()
    if text not in _BOOLEANS:
        raise errors.BadRequest(f"{name}={text[:40]!r} must be true or false")
    return _BOOLEANS[text]


def number_parameter(query: Mapping[str, str], name: str, kind: type[int] | type[float] = int) -> Any:
    """Return a query parameter that is a number of 0 or more, or None if it is missing. Raises BadRequest."""
    text = query.get(name)
    if text is None:
        return None
    try:
        value = kind(text)
    except ValueError:
        value = -1
    if not 0 <= value <= 2**53 - 1:
        raise errors.BadRequest(f"{name}={text[:40]!r} must be a {'whole ' if kind is int else ''}number of 0 or more")
    return value
