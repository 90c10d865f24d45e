"""Matches request paths against the access rules of Keystone's application credentials.

Any user can write such rules, and a backtracking regular expression could take days. So this simulates a
nondeterministic automaton, whose states are the bits of an integer. The time is linear in the length of the path.
"""

from __future__ import annotations

import re
from functools import lru_cache
from typing import NamedTuple

_PATH_CHARS_MAX = 2048  # no path of the Images API is as long


class _Rule(NamedTuple):
    """The path pattern of an access rule, compiled into bit masks.

    Bit n of a mask is set if the pattern's n-th part is of that kind: a given character, a wildcard for one path
    segment, or a wildcard for anything.
    """

    parts: int
    characters: dict[str, int]
    segments: int
    anything: int


def matches(rule: str, path: str) -> bool:
    """Return whether `path` matches `rule`, in which `*` and {name} stand for one segment and `**` for any number.

    A path longer than `_PATH_CHARS_MAX` matches no rule.
    """
    if len(path) > _PATH_CHARS_MAX:
        return False
    parts, characters, segments, anything = _parsed(rule)
    # Bit n: the first n parts fit what was read.
    fits = 1
    for character in path:
        fits |= (fits & anything) << 1
        after = (fits & characters.get(character, 0)) << 1 | (fits & anything << 1)
        if character != "/":
            after |= (fits & segments) << 1 | (fits & segments << 1)
        fits = after
    fits |= (fits & anything) << 1
    return bool(fits >> parts & 1)


@lru_cache(maxsize=1024)
def _parsed(rule: str) -> _Rule:
    parts = re.findall(r"(?:\*\*)+|\*|\{[^/}]*\}|.", rule, re.DOTALL)
    characters: dict[str, int] = {}
    segments = anything = 0
    for number, part in enumerate(parts):
        if part.startswith("**"):
            anything |= 1 << number
        elif part == "*" or len(part) > 1:
            segments |= 1 << number
        else:
            characters[part] = characters.get(part, 0) | 1 << number
    return _Rule(len(parts), characters, segments, anything)
