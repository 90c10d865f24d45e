"""Fuzzes the verification of registry backups, with corrupt files and with forged files whose checksums are valid."""

from __future__ import annotations

import contextlib
import random
import zlib
from io import BytesIO
from pathlib import Path
from tempfile import TemporaryDirectory

import msgpack

from chaos.fuzz.apply import Fuzzer
from chaos.fuzz.findings import Findings
from chaos.fuzz.values import Values
from chaos.simulation.state import START_US
from raftreg.backup.create import create_at, verify
from raftreg.backup.file import BackupError
from raftreg.config import Limits
from raftreg.raft.journal import Journal
from raftreg.state import machine
from raftreg.state.encoding.tables import pack
from raftreg.storage.identity import initialise
from raftreg.storage.store import Store

_MAGIC_BYTES = 16
_FOOTER_BYTES = 28
_SHOWN_BYTES_MAX = 2000
_ENTRIES = 100
_LIMITS = Limits(map_size_bytes=1 << 26, db_soft_limit_bytes=1 << 25, snapshot_chunk_bytes=5000)


def check(chance: random.Random, count: int, findings: Findings) -> None:
    """Verify `count` mutated copies of a registry backup.

    Each must be refused with BackupError, or have the original content. Only a copy with forged checksums may be
    accepted with other content.
    """
    with TemporaryDirectory() as directory:
        backup = _backup(Path(directory), chance)
        values = Values(chance)
        original = backup.read_bytes()
        expected = verify(backup)
        changed = backup.with_name("changed")
        for _ in range(count):
            forged = chance.random() < 0.5
            data = _forged(original, values) if forged else values.corrupt(original)
            changed.write_bytes(data)
            try:
                found = verify(changed)
            except BackupError:
                continue
            except Exception as error:
                offset = next((i for i, (old, new) in enumerate(zip(original, data, strict=False)) if old != new), 0)
                shown = data[offset : offset + _SHOWN_BYTES_MAX]
                kind = type(error).__name__
                findings.report(f"backup {kind}", f"backup: {kind} {error}; byte {offset}: {shown!r}")
                continue
            if found != expected and not forged:
                findings.report(
                    "backup accepted", f"backup: a corrupt file was accepted as {found[0]}, {found[1]} rows"
                )


def _backup(directory: Path, chance: random.Random) -> Path:
    """Create a backup of a peer that has applied some commands and has more in its log. Return the file's path."""
    peer = directory / "a"
    file = directory / "backup"
    initialise(peer, cluster_id="fuzz", peer="a", peers=("a",))
    store = Store(peer, map_size_bytes=_LIMITS.map_size_bytes, sync=False)
    fuzzer = Fuzzer(chance)
    journal = Journal(store)
    with contextlib.closing(store):
        journal.add(b"\0", 1, 0)  # as every log begins
        for index in range(2, _ENTRIES):
            entry = pack([1, START_US, [fuzzer.step()]])
            journal.add(entry, index, 1)
            if index < _ENTRIES * 0.8:
                machine.apply(store.view(), index, entry)
        journal.flush()
        store.commit()
    create_at(peer, "a", _LIMITS, file, now_us=START_US)
    return file


def _forged(original: bytes, values: Values) -> bytes:
    """Return the backup with one chunk or its label mutated, and with the checksums recomputed."""
    label_at = int.from_bytes(original[-12:-4], "big")
    frames = []
    file = BytesIO(original[_MAGIC_BYTES:label_at])
    while prefix := file.read(4):
        frames.append(file.read(int.from_bytes(prefix, "big")))
    label = original[label_at:-_FOOTER_BYTES]
    chosen = values.chance.randrange(len(frames) + 1)
    if chosen == len(frames):
        label = values.encoded(values.mutate(msgpack.unpackb(label)), as_msgpack=True)
    else:
        identity, sequence, _, body = msgpack.unpackb(frames[chosen])
        body = values.encoded(values.mutate(msgpack.unpackb(body)), as_msgpack=True)
        whole_chunk = [identity, sequence, zlib.crc32(body), body]
        frames[chosen] = values.encoded(
            values.mutate(whole_chunk) if values.chance.random() < 0.2 else whole_chunk, as_msgpack=True
        )
    chunks = original[:_MAGIC_BYTES] + b"".join(len(frame).to_bytes(4, "big") + frame for frame in frames)
    facts = original[-_FOOTER_BYTES:-12] + len(chunks).to_bytes(8, "big")
    return chunks + label + facts + zlib.crc32(label + facts).to_bytes(4, "big")
