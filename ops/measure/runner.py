"""Runs a measurement so that its servers are stopped however it ends."""

from __future__ import annotations

import asyncio
import gc
import signal
from collections.abc import Awaitable, Callable
from typing import TypeVar

import uvloop

from chaos.cluster import environment

T = TypeVar("T")


class EndedEarly(Exception):
    """A measurement has failed or took too long. The message is the reason; those of a cluster name its logs."""


def run(name: str, measure: Callable[[], Awaitable[T]], *, limit_s: float | None = None, fast: bool = False) -> T:
    """Return the result of `measure`, in an event loop of its own: uvloop if the load must be `fast`.

    Raises EndedEarly, and SystemExit after SIGTERM or Ctrl-C.
    """
    environment.clean_own()
    environment.raise_open_files_limit()
    gc.freeze()  # a full collection of all imported modules would appear in the latencies
    try:
        with asyncio.Runner(loop_factory=uvloop.new_event_loop if fast else None) as runner:
            return runner.run(_bounded(measure, limit_s))
    except (asyncio.CancelledError, KeyboardInterrupt):
        print(f"{name}: stopped before its end: FAIL")
        raise SystemExit(1) from None
    finally:
        gc.unfreeze()


async def _bounded(measure: Callable[[], Awaitable[T]], limit_s: float | None) -> T:
    running = asyncio.current_task()
    assert running is not None
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, running.cancel)
    try:
        async with asyncio.timeout(limit_s) as bound:
            return await measure()
    except Exception as error:
        reason = f"not over within {limit_s:g} s" if bound.expired() else f"{type(error).__name__}: {error}"
        raise EndedEarly(reason) from error
