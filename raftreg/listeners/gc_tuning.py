"""Tunes Python's cyclic garbage collector for a server process, which is blocked during each collection."""

from __future__ import annotations

import asyncio
import ctypes
import gc
import time

# Growth in objects that triggers a collection. With Python's 700 or 2,000, every wave of connections and every large
# page triggers a collection, which takes up to 20 ms and finds nothing.
_GROWTH_OBJECTS = 50_000
# Collections of generation 0 per collection of generation 1. A full collection follows a growth of two million.
_YOUNG_COLLECTIONS = 3
# Bytes of received data that trigger a full collection. Python counts objects, not their size, but the few objects of
# an aborted upload or a format inspector form cycles that hold megabytes.
TAKEN_MAX_BYTES = 256 << 20
# A closed TLS connection is such a cycle too, with 256 KiB of buffers. An idle process would keep them for hours, so
# full collections also run periodically. The period grows with their duration, to bound the share of CPU time.
_PERIOD_MIN_S = 30.0
_CPU_SHARE_MAX = 0.001

_taken_bytes = 0


def freeze_loaded_objects() -> None:
    """Exclude all existing objects from Python's garbage collection, and make collections rarer.

    Call it once everything is loaded: these objects stay alive, and scanning them would take 0.1 s.
    """
    gc.freeze()
    gc.set_threshold(_GROWTH_OBJECTS, _YOUNG_COLLECTIONS)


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


def count_bytes(size_bytes: int) -> None:
    """Count bytes read into memory, and run Python's garbage collector after each `TAKEN_MAX_BYTES`.

    Reference cycles could otherwise keep the buffers alive.
    """
    global _taken_bytes  # the garbage collector is process-wide too
    _taken_bytes += size_bytes
    if _taken_bytes >= TAKEN_MAX_BYTES:
        _taken_bytes = 0
        gc.collect()
