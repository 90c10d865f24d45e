"""The product with one defect built in: `python -m tests.chaos.defects DEFECT MODULE ARGUMENT...`.

Each defect removes exactly one mechanism that a guarantee depends on. The suite must find every one.
"""

from __future__ import annotations

import asyncio
import itertools
import runpy
import sys
from collections.abc import Callable
from typing import Any

# Delay of the commit after the acknowledgement.
LATE_S = 2.0
# One in this many changes is skipped.
SKIPPED_EVERY = 40


def reads_without_read_index() -> None:
    """Linearizable reads return the local state without confirming the leader."""
    from raftreg.peer import reads

    async def barrier(self: Any, consistency: str, max_staleness_s: float | None = None) -> None:
        return None

    reads.Reads.barrier = barrier  # type: ignore[method-assign]


def keys_forgotten() -> None:
    """A repeated request is executed again."""
    from raftreg.state import machine
    from raftreg.state.context import run_handler

    def once(ctx: Any, command: Any, action: Callable[..., Any]) -> Any:
        return run_handler(action, ctx, command)

    machine.run_once = once  # type: ignore[attr-defined]


def feed_skips() -> None:
    """Some changes are not delivered to a consumer."""
    from raftreg.api import changefeed

    genuine, count = changefeed._Change.part, itertools.count(1)

    def part(self: Any, wanted: Any) -> bytes:
        return b"" if next(count) % SKIPPED_EVERY == 0 else genuine(self, wanted)

    changefeed._Change.part = part  # type: ignore[method-assign]


def overlay_dropped_at_ack() -> None:
    """A zone drops its pending write once the registry has acknowledged it, before the changefeed delivers it."""
    from zonegw.database import overlay

    genuine = overlay.acknowledge

    def acknowledge(row: Any, *arguments: Any) -> None:
        genuine(row, *arguments)
        row |= {"base": None, "acked": 0}

    overlay.acknowledge = acknowledge  # type: ignore[assignment]


def queue_not_synced() -> None:
    """A gateway acknowledges a write before it commits it, so a crash loses acknowledged writes."""
    from zonegw.database.local_store import LocalStore

    genuine = LocalStore._schedule
    waiting: set[int] = set()

    def schedule(self: Any) -> None:
        try:
            loop = asyncio.get_running_loop()
        except RuntimeError:
            genuine(self)
            return
        if id(self) not in waiting:
            waiting.add(id(self))
            loop.call_later(LATE_S, commit, self)

    def commit(self: Any) -> None:
        waiting.discard(id(self))
        self.commit()

    def durable(self: Any) -> asyncio.Future[None]:
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        done.set_result(None)
        return done

    LocalStore._schedule, LocalStore.durable = schedule, durable  # type: ignore[method-assign]


def blocks_not_fenced() -> None:
    """A gateway whose disk was replaced keeps using its block; the registry seals no block and accepts IDs from blocks
    of other senders.
    """
    from raftreg.state.ids import allocator
    from raftreg.state.zones import sessions
    from zonegw.database.id_pool import IdPool

    IdPool.seal = lambda self, txn, reason: 0  # type: ignore[method-assign]
    sessions.seal_all = lambda ctx, session: 0  # type: ignore[attr-defined]
    allocator._holds = lambda block, command, session: True


def last_copies_not_kept() -> None:
    """The registry lets the copy of a rotated backup go, although its successor has not arrived."""
    from raftreg.state.servers import standing

    # A lost record alone would not do: the zone retains a copy until it is given a reason to delete it.
    standing.has_moved = lambda newer, zone: True


DEFECTS = {
    defect.__name__.replace("_", "-"): defect
    for defect in (
        reads_without_read_index,
        keys_forgotten,
        feed_skips,
        overlay_dropped_at_ack,
        queue_not_synced,
        blocks_not_fenced,
        last_copies_not_kept,
    )
}


if __name__ == "__main__":
    _, name, module, *arguments = sys.argv
    DEFECTS[name]()
    sys.argv = [module, *arguments]
    runpy.run_module(module, run_name="__main__", alter_sys=True)
