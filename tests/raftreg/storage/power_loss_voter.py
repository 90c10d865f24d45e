"""The programs of test_power_cuts: a voter whose disk is recorded, and the check of what a power loss leaves of it.

    python -m tests.raftreg.storage.power_loss_voter live DIRECTORY [DEFECT]
    python -m tests.raftreg.storage.power_loss_voter check DIRECTORY SEED

Whenever the voter B votes, acknowledges or ends a tick, it marks the record and notes its term, vote and log. The check
cuts the power after each write and sync. B must then start with what it had at the last mark, or at the next one.
"""

from __future__ import annotations

import ctypes
import json
import logging
import random
import shutil
import sys
from contextlib import closing
from pathlib import Path

from chaos.power_loss.rebuild import FILES, Disk, Kept, notes
from chaos.simulation import voters
from chaos.simulation.voters import A_HEARTBEAT_LATER, LONG_AFTER, Cluster, applied_index
from raftreg.raft.journal import Journal
from raftreg.raft.node import RaftNode
from raftreg.storage import write_ahead
from raftreg.storage.store import Store
from tests.harness.raft.voters import write

MAP_BYTES = 1 << 26
DEFECTS = {
    "no sync": lambda: setattr(write_ahead, "_sync_data", lambda _handle: None),
    "truncation without checkpoint": lambda: setattr(Store, "delete_log", Store.compact_log),
}


class Recorded(Cluster):
    """Three voters, of which B syncs its disk."""

    def __init__(self, directory):
        self.phase = "first start"
        self.marks = []
        super().__init__(directory, "ABC")

    def start(self, name):
        if name != "B":
            return super().start(name)
        if not self.marks:
            shutil.copytree(self.directory / "B" / "store", self.directory / "base")
            self.mark({"term": 0, "vote": None, "log": []})
        store = Store(self.directory / name, map_size_bytes=MAP_BYTES, peer=name, peers=self.names)
        node = self.run(name, RaftNode, store, sys.exit)
        self.mark()
        return node

    def tick(self, name, *, after=0.0):
        super().tick(name, after=after)
        if name == "B":
            self.mark()

    def mark(self, state=None):
        self.marks.append({"phase": self.phase, **(state or state_of(self.nodes["B"].journal))})
        ctypes.CDLL(None).power_loss_mark(ctypes.c_uint64(len(self.marks) - 1))


def state_of(journal):
    log = [[index, term, command.hex()] for command, index, term in journal[:]]
    return {"term": journal.getCurrentTerm(), "vote": journal.getVotedForNodeId(), "log": log}


def live(directory: Path, defect: str | None = None) -> None:
    write_ahead.FILE_BYTES = 32 << 10  # so that it is often full
    if defect:
        DEFECTS[defect]()
    send = voters._Port.send

    def send_marked(port, peer, message):
        if port._name == "B" and message["type"] in ("request_vote", "response_vote", "next_node_idx"):
            cluster.mark()
        send(port, peer, message)

    cluster = Recorded(directory)
    voters._Port.send = send_marked
    cluster.phase = "vote"
    cluster.elect("A")
    cluster.phase = "append"
    for number in range(12):
        write(cluster, "A", [f"{number} " * (900 if number % 3 else 1)])
        cluster.pump(rounds=2)
    cluster.phase = "checkpoint"
    cluster.settle()

    cluster.phase = "lead"
    cluster.elect("B", after=LONG_AFTER)
    write(cluster, "B", ["of B"])
    cluster.settle()
    cluster.isolate("B")
    write(cluster, "B", ["lost " * 300, "lost too"])
    cluster.tick("B")
    cluster.elect("A", "AC", after=LONG_AFTER)
    cluster.phase = "truncation"
    cluster.heal("B")
    cluster.settle()
    assert not any("lost" in bytes.fromhex(entry[2]).decode() for entry in cluster.marks[-1]["log"])

    cluster.phase = "restart"
    write(cluster, "A", ["before the crash " * 100])
    cluster.pump(rounds=2)
    cluster.crash("B")
    cluster.start("B")

    write(cluster, "A", [f"missed {number}" for number in range(12)])
    cluster.pump("AC", rounds=8, step=A_HEARTBEAT_LATER)
    cluster.phase = "snapshot"
    cluster.heal("B")
    cluster.settle(times=3)
    assert cluster.nodes["B"].snapshots.installed == 1

    cluster.phase = "stop"
    write(cluster, "A", ["last"])
    cluster.pump(rounds=3, step=A_HEARTBEAT_LATER)
    cluster.nodes["B"].save_applied()
    cluster.mark()
    (directory / "marks.json").write_text(json.dumps({"marks": cluster.marks, "values": cluster.values("A")}))


def found_after_start(directory: Path, contents: dict[str, bytes]):
    """Start on these files; returns B's term, vote and log, and the values in its state."""
    shutil.rmtree(directory, ignore_errors=True)
    (directory / "store").mkdir(parents=True)
    for name, content in contents.items():
        (directory / "store" / name).write_bytes(content)
    with closing(Store(directory, map_size_bytes=MAP_BYTES, peer="B", sync=False)) as store:
        assert store.loss is None, store.loss
        journal = Journal(store)
        store.check_log(journal[:], applied_index)
        return state_of(journal), [bytes(value).decode() for _, value in store.view().scan(b"value:", b"value;")]


def is_same(found, marked) -> bool:
    """Compaction may be undone or go on, so the logs may begin at different entries."""
    common = min(len(found["log"]), len(marked["log"]))
    if not common:
        return found["log"] == marked["log"]
    same_log = found["log"][-common:] == marked["log"][-common:]
    return same_log and (found["term"], found["vote"]) == (marked["term"], marked["vote"])


def check(directory: Path, seed: str) -> None:
    """Print the number of cuts by phase and file. Raises at the first power loss that loses something."""
    logging.disable()
    chance = random.Random(seed)
    lived = json.loads((directory / "marks.json").read_text())
    bases = {name: directory / "base" / name for name in FILES}
    disks = {name: Disk(base.read_bytes() if base.exists() else b"") for name, base in bases.items()}
    events = list(notes(directory / "record"))
    first_mark = next(position for position, note in enumerate(events) if note.kind == "N")
    cuts: dict[str, int] = {}
    found = None
    for position, note in enumerate(events[first_mark:], first_mark):
        if note.kind == "N":
            allowed = lived["marks"][note.sequence : note.sequence + 2]
            if found and not any(disk.pending_writes for disk in disks.values()):
                assert is_same(found, allowed[0]), f"B has promised mark {note.sequence} before it was durable"
                continue
        else:
            disks[note.file].take(note)
            where = f"{allowed[-1]['phase']}: {note.file}"
            cuts[where] = cuts.get(where, 0) + 1
        is_settled = not any(disk.pending_writes for disk in disks.values())
        for kept in [Kept.NOTHING] if is_settled else [*Kept, Kept.SECTORS]:
            contents = {name: disk.after_power_loss(kept, chance) for name, disk in disks.items()}
            what = f"after event {position} of the phase {allowed[-1]['phase']}, with {kept} kept"
            try:
                found, values = found_after_start(directory / "found", contents)
            except Exception as error:
                raise AssertionError(f"B does not start {what}: {error!r}") from error
            may_be = allowed[:1] if note.kind == "N" else allowed
            assert any(is_same(found, marked) for marked in may_be), f"B has lost or invented something {what}"
            assert values == lived["values"][: len(values)], f"B's state is wrong {what}"
    print(json.dumps(cuts))


if __name__ == "__main__":
    {"live": live, "check": check}[sys.argv[1]](Path(sys.argv[2]), *sys.argv[3:])
