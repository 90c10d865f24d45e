"""Selects faults and workloads by the names given on the command line."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TypeVar

T = TypeVar("T")


class UnknownName(ValueError):
    """No fault or workload has this name. The message lists the existing ones."""


def select_by_name(kind: str, known: Mapping[str, T], names: Iterable[str]) -> list[T]:
    """Return the named items in the order of `known`; all of them for no names. Raises UnknownName.

    A name that is not in `known` is treated as a prefix: "partition" selects "partition-*".
    """
    wanted: set[str] = set()
    for name in names:
        matching = {name} & known.keys() or {candidate for candidate in known if candidate.startswith(f"{name}-")}
        if not matching:
            raise UnknownName(f"there is no {kind} {name!r}; there are: {', '.join(known)}")
        wanted |= matching
    return [item for name, item in known.items() if name in wanted or not wanted]
