"""Fuzzes the installation of Raft snapshots, by sending corrupt and forged snapshots to a lagging voter."""

from __future__ import annotations

import zlib
from contextlib import closing
from io import BytesIO
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Any

import msgpack

from chaos.fuzz.findings import Findings
from chaos.fuzz.values import Values
from chaos.simulation.voters import A_HEARTBEAT_LATER, Cluster
from raftreg.storage.snapshot_file import ChunkWriter, read_chunk, write_snapshot

_ENTRIES = 5
_CHUNK_BYTES = 200
# Inputs per cluster are limited, because each installed snapshot makes the next one larger.
_INPUTS_MAX = 300
_SHOWN_BYTES_MAX = 1500


def check(chance: Random, count: int, findings: Findings) -> None:
    """Send `count` snapshots, most of them mutated, to a lagging voter.

    The voter must not crash, and must either keep its state or reach the leader's. It must install an intact snapshot.
    """
    for left in range(count, 0, -_INPUTS_MAX):
        with (
            TemporaryDirectory() as directory,
            closing(Cluster(Path(directory), "ABC", seed=chance.getrandbits(32))) as cluster,
        ):
            _check(cluster, Values(chance), min(left, _INPUTS_MAX), findings)


def _check(cluster: Cluster, values: Values, count: int, findings: Findings) -> None:
    cluster.elect("A")
    cluster.settle()
    cluster.isolate("C")
    chunks = _newer_snapshot(cluster)
    before = cluster.values("C")
    for left in reversed(range(count)):
        changed = _mutate(chunks, values) if left else chunks
        _send(cluster, changed)
        if not cluster.dead and cluster.values("C") == before and left:
            continue
        if cluster.dead or cluster.values("C") != cluster.values("A"):
            shown = msgpack.packb(changed)[:_SHOWN_BYTES_MAX].hex()
            findings.report(
                "snapshots", f"snapshots: voter C has a wrong state or crashed: {cluster.dead} after {shown}"
            )
            return
        chunks = _newer_snapshot(cluster)
        before = cluster.values("C")


def _newer_snapshot(cluster: Cluster) -> list[Any]:
    """Commit more entries without the isolated voter C, and return the chunks of the leader's new snapshot."""
    for number in range(_ENTRIES):
        cluster.propose("A", f"value {number}", [])
    cluster.pump("AB", rounds=3, step=A_HEARTBEAT_LATER)
    return _snapshot(cluster)


def _snapshot(cluster: Cluster) -> list[Any]:
    """Return a snapshot of the leader A in the form in which it is sent: a list of [chunk, is first, is last]."""
    node = cluster.nodes["A"]
    node.commits.commit(checkpoint=True)
    file = BytesIO()
    with closing(node.store.begin_read()) as reader:
        write_snapshot(reader, node.applied, ChunkWriter(file, _CHUNK_BYTES), lambda _rows: None)
    file.seek(0)
    chunks = []
    while (chunk := read_chunk(file)) is not None:
        chunks.append([*chunk])
    return [[chunk, number == 0, number == len(chunks) - 1] for number, chunk in enumerate(chunks)]


def _send(cluster: Cluster, chunks: list[Any]) -> None:
    """Deliver snapshot chunks from the leader A to voter C, one in each tick."""
    term = cluster.nodes["A"].term
    index = cluster.nodes["A"].commit_index
    for chunk in chunks:
        if "C" in cluster.nodes:
            message = {"type": "append_entries", "term": term, "commit_index": index, "serialized": chunk}
            cluster.nodes["C"].receive("A", msgpack.unpackb(msgpack.packb(message)))
            cluster.tick("C")


def _mutate(chunks: list[Any], values: Values) -> list[Any]:
    """Return the chunks with one of them mutated, removed or duplicated."""
    chance = values.chance
    mutated = list(chunks)
    index = chance.randrange(len(mutated))
    kind = chance.random()
    if kind < 0.1:
        del mutated[index]
    elif kind < 0.2:
        mutated.insert(chance.randrange(len(mutated)), mutated[index])
    elif kind < 0.4:
        mutated[index] = values.mutate(mutated[index])
    else:
        (identity, sequence, checksum, body), first, last = mutated[index]
        if kind < 0.6:
            body = values.corrupt(body)
        else:
            body = values.encoded(values.mutate(msgpack.unpackb(body)), as_msgpack=True)
            checksum = zlib.crc32(body)
        mutated[index] = [[identity, sequence, checksum, body], first, last]
    return mutated
