"""How a server process searches for unreachable cycles of objects. Nothing else runs meanwhile."""

from __future__ import annotations

import asyncio
import ctypes
import gc
import time

# Growth in objects that starts a search. With Python's 700 or 2,000, every wave of connections and every large page
# starts one, which takes up to 20 ms and finds nothing.
_GROWTH_OBJECTS = 50_000
# Searches through the youngest objects before one through older ones. All are searched after a growth of two million.
_SEARCHES_BEFORE_OLDER = 3
# Python counts objects, not their size. But the few of an upload that was cut off, or of a format inspector, are cycles
# that keep megabytes. So all objects are searched after this much data.
TAKEN_MAX_BYTES = 256 << 20
# A closed TLS connection is such a cycle too, with 256 KiB of buffers. A quiet process would keep them for hours, so
# all objects are also searched periodically. The period grows with their number, to bound the share of CPU time.
_PERIOD_MIN_S = 30.0
_CPU_SHARE_MAX = 0.001

_taken_bytes = 0


def spare_long_lived() -> None:
    """Call it when everything is loaded: these objects stay, and a search through them would take 0.1 s."""
    gc.freeze()
    gc.set_threshold(_GROWTH_OBJECTS, _SEARCHES_BEFORE_OLDER)


def collect_periodically(delay_s: float = _PERIOD_MIN_S) -> None:
    """Collect all garbage after `delay_s`, and from then on regularly, for as long as the event loop runs."""

    def collect() -> None:
        began = time.thread_time()
        gc.collect()
        _release_free_memory()
        took_s = time.thread_time() - began
        collect_periodically(max(_PERIOD_MIN_S, took_s / _CPU_SHARE_MAX))

    asyncio.get_running_loop().call_later(delay_s, collect)


def _release_free_memory() -> None:
    """Return the free pages of glibc's heap to the operating system. Does nothing with another C library.

    On its own, glibc releases only the end of the heap. Long-lived objects, such as log entries, lie between the freed
    buffers of connections, so a process with many reconnects would keep growing.
    """
    if trim := getattr(ctypes.CDLL(None), "malloc_trim", None):
        trim(ctypes.c_size_t(0))


def note_taken(size_bytes: int) -> None:
    """The process has taken so much data into its memory, which a cycle may keep."""
    global _taken_bytes  # the garbage belongs to the whole process too
    _taken_bytes += size_bytes
    if _taken_bytes >= TAKEN_MAX_BYTES:
        _taken_bytes = 0
        gc.collect()
