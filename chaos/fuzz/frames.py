"""Fuzzes the Raft link between voters with corrupt frames and mutated messages."""

from __future__ import annotations

import asyncio
from contextlib import closing
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

from chaos.fuzz.findings import Findings
from chaos.fuzz.values import Values
from chaos.simulation.voters import Cluster
from raftreg.links.frames import FrameProtocol
from raftreg.raft.messages import LENGTH, Message, is_well_formed
from raftreg.raft.node import RaftNode
from raftreg.storage.records import LogEntry

_FRAME_BYTES_MAX = 1 << 20
_SHOWN_BYTES_MAX = 1500
# Raft must trust entries, acknowledgements and votes: a voter that forges them can make others commit what no majority
# has. So these message types are made malformed, by clearing the field named here.
_TRUSTED = {"append_entries": "entries", "next_node_idx": "success", "response_vote": "term"}
# Inputs between two writes, which must still succeed.
_WRITE_EVERY = 500


def check(chance: Random, count: int, findings: Findings) -> None:
    """Send `count` mutated frames from voter B to the leader A or to C. None may crash a voter or truncate its log."""
    asyncio.run(_check(chance, count, findings))


async def _check(chance: Random, count: int, findings: Findings) -> None:
    with (
        TemporaryDirectory() as directory,
        closing(Cluster(Path(directory), "ABC", seed=chance.getrandbits(32), compares_clocks=True)) as cluster,
    ):
        cluster.elect("A")
        cluster.settle()
        sender = _Sender(cluster, Values(chance))
        for number in range(1, count + 1):
            target = chance.choice("AC")
            frame = sender.frame(cluster.nodes[target])
            last = cluster.nodes[target].journal[-1]
            sender.send(target, frame)
            cluster.tick(target)
            if cluster.dead:
                findings.report(
                    "frames ended",
                    f"frames: voters crashed: {cluster.dead} after the frame {frame[:_SHOWN_BYTES_MAX].hex()}",
                )
                return
            if cluster.nodes[target].journal.entry(last.log_index) != last:
                findings.report(
                    "frames log",
                    f"frames: {target} lost the log entry {last} after the frame {frame[:_SHOWN_BYTES_MAX].hex()}",
                )
            if number % _WRITE_EVERY == 0 or number == count:
                _write(cluster, str(number))
                if not cluster.nodes["A"].is_leader:
                    cluster.elect("A")  # B must not lead, because voters trust a leader's messages


def _write(cluster: Cluster, value: str) -> None:
    """Reconnect the voters, wait for a leader, and assert that a write reaches all of them."""
    for name in "ABC":
        cluster.isolate(name)
    cluster.connect_all()
    acknowledged: list[str] = []
    for _ in range(20):
        cluster.settle()
        leaders = [name for name, node in cluster.nodes.items() if node.is_leader]
        if leaders and not acknowledged:
            cluster.propose(leaders[0], value, acknowledged)
        elif acknowledged:
            break
    assert acknowledged, "no write succeeds any more"
    assert {name: cluster.values(name)[-1] for name in "ABC"} == dict.fromkeys("ABC", value)


class _Sender:
    """The generator and sender of mutated frames, which reach the other voters as if they came from voter B."""

    def __init__(self, cluster: Cluster, values: Values) -> None:
        self._cluster = cluster
        self._values = values
        self._links: dict[str, FrameProtocol] = {}

    def frame(self, target: RaftNode) -> bytes:
        """Return a frame with a mutated Raft message.

        Appends, their acknowledgements and votes are always made malformed, because Raft does not tolerate well-formed
        forgeries of them.
        """
        valid = messages(target.term, target.journal[-1], target.store.identity.store_id)
        message = self._values.mutate_repeatedly(self._values.chance.choice(valid))
        needed = _TRUSTED.get(str(message.get("type"))) if isinstance(message, dict) else None
        if needed is not None and is_well_formed(message):
            message[needed] = None
        body = self._values.encoded(message, as_msgpack=True)
        frame = LENGTH.pack(len(body)) + body
        return self._values.corrupt(frame) if self._values.chance.random() < 0.05 else frame

    def send(self, target: str, frame: bytes) -> None:
        """Feed bytes to the target's frame parser, on a new connection if the previous one was closed."""
        link = self._links.get(target)
        if link is None or link.closed.done():

            def deliver(_link: FrameProtocol, message: Message) -> None:
                self._cluster.nodes[target].receive("B", message)

            link = FrameProtocol(_FRAME_BYTES_MAX, deliver, "B")
            self._links[target] = link
        link.data_received(frame)
        if len(frame) != LENGTH.size + LENGTH.unpack_from(frame.ljust(LENGTH.size))[0]:
            link.abort()  # it would wait for the rest, and take the next frames for it


def messages(term: int, last: LogEntry, store_id: str) -> list[Message]:
    """Return valid sample Raft messages for a peer with this term, last log entry and store ID."""
    index = last.log_index
    position = [term, index, store_id]
    append = {"type": "append_entries", "term": term, "commit_index": index, "_round": 1, "_age": 0.1, "_clock": 1.0}
    return [
        {**append, "prevLogIdx": index - 1, "prevLogTerm": last.term, "entries": [[*last]]},
        {**append, "serialized": [[b"12345678", 0, 0, b"x"], True, False]},
        {
            "type": "next_node_idx",
            "next_node_idx": index + 1,
            "reset": False,
            "success": True,
            "_term": term,
            "_round": 1,
            "_clock": 1.0,
            "_recovering": False,
            "_snapshot": [b"12345678", 1],
        },
        {"type": "request_vote", "term": term + 1, "last_log_index": index, "last_log_term": term},
        {"type": "response_vote", "term": term},
        {"type": "timeout_now", "term": term},
        {"type": "pre_vote", "term": term + 1, "last_log_index": index, "last_log_term": term},
        {"type": "pre_vote_granted", "term": term + 1},
        {"type": "term", "term": term},
        {"type": "read_index", "id": 1},
        {"type": "read_index_reply", "id": 1, "index": index},
        {"type": "chunks_wanted", "receiver": "O", "snapshot_id": b"12345678", "sequence": 1},
        {
            "type": "chunks",
            "receiver": "O",
            "snapshot_id": b"12345678",
            "sequence": 1,
            "index": index,
            "chunks": [[b"12345678", 1, 0, b"x"]],
            "has_last": False,
        },
        {"type": "keep_log", "index": index},
        {"type": "positions", "positions": {"A": position, "C": position}},
        {"type": "caught_up", "term": term, "index": index},
        {"type": "storage", "refusal": "full", "free_bytes": 0},
        {"type": "pace", "slowest_s": 0.1, "recovering": False, "blocked_share": 0.0, "has_resigned": False},
        {"type": "clock", "asked_at": 1.0},
        {"type": "clock_reply", "asked_at": 1.0, "time_us": 1_700_000_000_000_000},
        {"type": "digest_wanted", "term": term, "index": index, "version": 1},
        {"type": "digest", "term": term, "index": index, "version": 1, "digest": "x"},
        {"type": "digest_verdict", "term": term, "index": index, "version": 1, "digests": {"A": "x"}},
        {"type": "damage", "term": term, "index": index, "reason": "x"},
        {"type": "damage_stop", "term": term},
        {"type": "ping"},
    ]
