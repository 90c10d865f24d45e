"""Chooses the voter whose store is migrated: one whose log has every acknowledged write.

An acknowledged write is on a majority of the voters. So, as in an election, the most advanced log of any majority has
it. For example, the leader a has acknowledged index 9, which b has too, while c ends at 7. Of b and c alone, b is
chosen. c alone is no majority.

Every voter must be accounted for, so that the choice is the same on whichever machine it is made.
"""

from __future__ import annotations

import re
import zlib
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from raftreg.storage.errors import StoreError

LOST = "lost"
"""The position of a voter whose store is gone, or may lack writes that it has acknowledged."""


class LogEnd(NamedTuple):
    """The position of a voter's last log entry. Positions compare as Raft compares logs."""

    epoch: int
    term: int
    log_index: int


def position_text(name: str, end: LogEnd | None) -> str:
    """Return a voter's position as operators copy it. It ends with a checksum: a mistyped one could lose writes."""
    if end is None:
        return f"{name}={LOST}"
    text = f"{name}={end.epoch}/{end.term}/{end.log_index}"
    return f"{text}/{zlib.crc32(text.encode()):08x}"


def parse_position(text: str) -> tuple[str, LogEnd | None]:
    """Return the voter and the end of its log from a `position_text`. Raises StoreError."""
    if match := re.fullmatch(rf"([^=]+)=(?:{LOST}|(\d+)/(\d+)/(\d+)/\w+)", text, re.ASCII):
        name, *numbers = match.groups()
        end = None if numbers[0] is None else LogEnd(*map(int, numbers))
        if position_text(name, end) == text:
            return name, end
    raise StoreError(f"--position {text!r} is mistyped: copy it as `raftreg migrate` prints it on that voter's machine")


def as_options(positions: Mapping[str, LogEnd | None]) -> str:
    return " ".join(f"--position {position_text(name, end)}" for name, end in sorted(positions.items()))


def choose(voters: Sequence[str], positions: Mapping[str, LogEnd | None]) -> str:
    """Return the voter with the most advanced log, or raise StoreError if that may lack an acknowledged write."""
    if strangers := sorted(positions.keys() - voters):
        raise StoreError(f"{strangers[0]} is not one of the voters, which are {', '.join(voters)}")
    if missing := [name for name in voters if name not in positions]:
        raise StoreError(
            f"nothing was changed: the migration needs the end of each voter's log. Run the command on the machines of "
            f"{', '.join(missing)} too, and then again with all positions that it has printed. For a voter that is "
            f"gone, give --position NAME={LOST}. Known so far:\n  {as_options(positions)}"
        )
    known = {name: end for name, end in sorted(positions.items()) if end is not None}
    if 2 * len(known) <= len(voters):
        raise StoreError(
            f"only {len(known)} of {len(voters)} voters have an intact log, so acknowledged writes may be lost. To "
            "go on without them, run `raftreg recover --from-survivor DIR`, which also migrates"
        )
    return max(known, key=known.__getitem__)
