"""How a server process searches for unreachable cycles of objects. Nothing else runs meanwhile."""

from __future__ import annotations

import gc

# Growth in objects that starts a search. With Python's 700 or 2,000, every wave of connections and every large page
# starts one, which takes up to 20 ms and finds nothing.
_GROWTH_OBJECTS = 50_000
# Searches through the youngest objects before one through older ones. All are searched after a growth of two million.
_SEARCHES_BEFORE_OLDER = 3
# Python counts objects, not their size. But the few of an upload that was cut off, or of a format inspector, are cycles
# that keep megabytes. So all objects are searched after this much data.
TAKEN_MAX_BYTES = 256 << 20

_taken_bytes = 0


def spare_long_lived() -> None:
    """Call it when everything is loaded: these objects stay, and a search through them would take 0.1 s."""
    gc.freeze()
    gc.set_threshold(_GROWTH_OBJECTS, _SEARCHES_BEFORE_OLDER)


def note_taken(size_bytes: int) -> None:
    """The process has taken so much data into its memory, which a cycle may keep."""
    global _taken_bytes  # the garbage belongs to the whole process too
    _taken_bytes += size_bytes
    if _taken_bytes >= TAKEN_MAX_BYTES:
        _taken_bytes = 0
        gc.collect()
