"""Splits a long list of the projects that can't log in to a zone into pages, each of which fits into one command.

Each project has a *position*, which is a hash of its ID. A page replaces the projects in one range of positions.
"""

import hashlib
from bisect import bisect_left
from collections.abc import Iterable, Iterator
from typing import Annotated, TypedDict

from raftreg.model.api_schema import Schema

POSITION_BYTES = 6
END = 1 << (8 * POSITION_BYTES)
"""The end of the range of all positions."""


class OwnerRange(TypedDict):
    """A range of projects by position. A project's position is the first six bytes of the SHA-256 digest of its ID, as
    a big-endian number.
    """

    first: Annotated[int, Schema(minimum=0, maximum=END)]
    """The lowest position (hash of a project's ID) that this page of missing owners covers."""
    end: Annotated[int, Schema(minimum=0, maximum=END)]
    """The position at which the next page of missing owners begins; this page doesn't cover it."""


def position_of(project: str) -> int:
    return int.from_bytes(hashlib.sha256(project.encode()).digest()[:POSITION_BYTES], "big")


def contains(covered: OwnerRange, position: int) -> bool:
    return covered["first"] <= position < covered["end"]


def split(projects: Iterable[str], page_size: int) -> Iterator[tuple[OwnerRange, list[str]]]:
    """Yield pages of up to `page_size` projects, each with its range. Together, the ranges cover all positions."""
    ranked = sorted((position_of(project), project) for project in projects)
    ends = [position for position, _ in ranked[page_size::page_size]]
    first = 0
    for end in (*ends, END):
        page = ranked[bisect_left(ranked, (first, "")) : bisect_left(ranked, (end, ""))]
        yield OwnerRange(first=first, end=end), [project for _, project in page]
        first = end
