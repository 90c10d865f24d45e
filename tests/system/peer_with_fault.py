"""A registry peer with one fault built in: `python -m tests.system.peer_with_fault CONFIG FAULT`.

FAULT is triggered by `allocate_ids` with a count of 13: `handler-error` (its handler raises), `fatal-handler-error`
(the same in an early release, which any exception stopped), `undecodable-entry` (the proposer writes an entry of a
version that no release can read) or `hanging-turn` (the peer's thread blocks, as on a disk that no longer answers; the
watchdog's limit is then `HANGING_S`).
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

from raftreg import main
from raftreg.config import load
from raftreg.peer import proposer
from raftreg.state import machine
from raftreg.state.commands import COMMANDS

UNLUCKY = 13
HANGING_S = 4.0


def break_handler(fault: Callable[[], object]) -> None:
    allocate = COMMANDS["allocate_ids"]

    def handler(ctx: Any, command: dict[str, Any]) -> Any:
        if command["count"] == UNLUCKY:
            fault()
        return allocate.handler(ctx, command)

    COMMANDS["allocate_ids"] = replace(allocate, handler=handler)


def fail() -> None:
    raise ZeroDivisionError("a bug in a command handler")


def stop_at_any_exception() -> None:
    machine._stops_peer = lambda error: error is not None


def break_entries() -> None:
    genuine = proposer.Proposer._payload

    def payload(self: proposer.Proposer, batch: Any) -> bytes:
        entry = genuine(self, batch)
        unlucky = b"\xa5count\x0d"
        return b"\x93\xcc\xff" + entry[2:] if unlucky in entry else entry

    proposer.Proposer._payload = payload  # type: ignore[method-assign]


if __name__ == "__main__":
    if sys.argv[2] == "undecodable-entry":
        break_entries()
    else:
        if sys.argv[2] == "fatal-handler-error":
            stop_at_any_exception()
        faults: dict[str, Callable[[], object]] = {
            "handler-error": fail,
            "fatal-handler-error": fail,
            "hanging-turn": threading.Event().wait,
        }
        break_handler(faults[sys.argv[2]])
    config = load(Path(sys.argv[1]))
    if sys.argv[2] == "hanging-turn":
        config = replace(config, timing=replace(config.timing, turn_max_s=HANGING_S))
    raise SystemExit(main.run(config))
