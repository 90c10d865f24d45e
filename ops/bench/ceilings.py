"""`make bench ARGS=ceilings`: the most that a change of the state machine could save.

It applies the same entries of creates to an empty state in several ways, in turns, in one process and without a disk's
syncs. All ways but the first leave work out, so nothing that replaces that work can be quicker.
"""

from __future__ import annotations

import statistics
import tempfile
import time
from collections.abc import Callable
from typing import Any

import lmdb
import msgspec

from chaos.checkout import commit
from chaos.simulation.patches import replaced
from ops.bench import registry, report
from ops.bench.load import BATCH, new_uuid
from raftreg.state import images, machine, tables
from raftreg.storage.view import View

ENTRIES, TURNS = 30, 7
_ACTOR = {"certificate": "operator operator", "admin": True, "request_id": f"req-{new_uuid().decode()}"}
_MAP_BYTES = 1 << 30
_NO_INDEXES = "without any listing index"

Rows = list[tuple[bytes, bytes]]
_decode_rows = msgspec.msgpack.Decoder(Rows).decode
Apply = Callable[[View, int], object]
"""Applies the entry with this index."""


def _entry(index: int) -> bytes:
    create = {"op": "create_image", "actor": _ACTOR, **registry.IMAGE}
    commands = [create | {"uuid": new_uuid().decode()} for _ in range(BATCH)]
    return tables.pack([machine.ENTRY_VERSION, 1_800_000_000_000_000 + index, commands])


def _rows(view: View) -> Rows:
    return list(view.scan(b"", b"\xff"))


def _run(entries: int, apply: Apply) -> tuple[float, Rows]:
    """Processor seconds for all entries, each with its commit, and the rows that they leave."""
    with (
        tempfile.TemporaryDirectory(prefix="bench-") as directory,
        lmdb.open(directory, map_size=_MAP_BYTES, sync=False, meminit=False) as env,
    ):
        database, began = env.open_db(), time.process_time()
        for index in range(1, entries + 1):
            with env.begin(write=True) as txn:
                apply(View(txn, database, env=env), index)
        seconds = time.process_time() - began
        with env.begin() as txn:
            return seconds, _rows(View(txn, database))


def _as_ready_rows(entries: int, apply: Apply) -> Apply:
    """What a follower would do if the leader sent it the rows of each entry."""
    state: dict[bytes, bytes] = {}
    packed: list[bytes] = []

    def noting(view: View, index: int) -> None:
        apply(view, index)
        rows = [(key, value) for key, value in _rows(view) if state.get(key) != value]
        state.update(rows)
        packed.append(tables.pack(rows))

    def put(view: View, index: int) -> None:
        view.txn.cursor(view.db).putmulti(_decode_rows(packed[index - 1]))

    _run(entries, noting)
    return put


def measure(entries: int = ENTRIES, turns: int = TURNS) -> dict[str, float]:
    """Processor µs for a create at one peer, by way: the median of the turns. Raises RuntimeError if a way that
    should leave the usual state does not."""
    payloads = [_entry(index) for index in range(entries)]

    def apply(view: View, index: int) -> None:
        if not all("ok" in result for result in machine.apply(view, index, payloads[index - 1])):
            raise RuntimeError("a create was refused")

    ways: dict[str, tuple[Apply, list[tuple[Any, str, Any]]]] = {
        "as it is": (apply, []),
        "without validation": (apply, [(machine, "validate", lambda _command, _level: None)]),
        _NO_INDEXES: (apply, [(images, "index_keys", lambda _image: [])]),
        "only putting rows that the leader has computed": (_as_ready_rows(entries, apply), []),
    }
    _, usual = _run(entries, apply)
    seconds: dict[str, list[float]] = {name: [] for name in ways}
    for _ in range(turns):
        for name, (way, patches) in ways.items():
            with replaced(patches):
                took_s, rows = _run(entries, way)
            if (rows == usual) == (name == _NO_INDEXES):
                raise RuntimeError(f"the way {name!r} does not leave the rows that it should")
            seconds[name].append(took_s)
    return {name: 1e6 * statistics.median(taken) / (entries * BATCH) for name, taken in seconds.items()}


def main() -> None:
    print(f"commit {commit()}; {report.machine()}\n")
    figures = measure()
    whole_us = figures["as it is"]
    print("| a create at one peer | CPU µs | share |\n| --- | ---: | ---: |")
    for name, us in figures.items():
        print(f"| {name} | {us:.0f} | {us / whole_us:.0%} |")
    print(f"\nceilings: the cheapest way takes {min(figures.values()) / whole_us:.0%} of the time, no errors: PASS")


if __name__ == "__main__":
    main()
