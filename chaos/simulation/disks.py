"""The simulated disk of a Raft peer: the product's LMDB environment and write-ahead file, whose writes may fail."""

from __future__ import annotations

import random
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, Protocol

from raftreg.storage.identity import WRITE_AHEAD, store_path
from raftreg.storage.store import Store
from raftreg.storage.write_ahead import SECTOR_BYTES, WriteAheadFile

if TYPE_CHECKING:
    from chaos.simulation.world import World

DISK_BYTES = 1 << 40
# Eight small records, so that the file is often full and most of its sectors are of earlier rounds.
WRITE_AHEAD_BYTES = 32 << 10


class DiskFailure(Exception):
    """An injected failure of a durable commit. The product must exit its process when it occurs."""


class Disk(Protocol):
    """The interface through which `SimulatedStore` lets a process fail or delay commits, and report a full disk."""

    world: World
    disk_is_full: bool
    commit_fails: Literal["", "before", "after"]

    def commit(self, commit: Callable[[], None]) -> None: ...


class SimulatedStore(Store):
    """The product's `Store`, with commits and free space controlled by a simulated process."""

    def __init__(self, process: Disk, *arguments: Any, **options: Any) -> None:
        self._process = process
        super().__init__(*arguments, **options)

    def commit(self) -> None:
        self._process.commit(super().commit)

    def _create_write_ahead_file(self) -> WriteAheadFile:
        return _TearingFile(self._process, self.path)

    def free_disk_bytes(self) -> int:
        return 0 if self._process.disk_is_full else DISK_BYTES


class _TearingFile(WriteAheadFile):
    """A write-ahead file in which a write that fails before it is durable leaves any subset of its sectors."""

    def __init__(self, process: Disk, directory: Path) -> None:
        self._process = process
        super().__init__(directory, WRITE_AHEAD_BYTES, sync=False)

    def _write(self, data: bytes, offset: int) -> None:
        if self._process.commit_fails == "before":
            for start in range(0, len(data), SECTOR_BYTES):
                if self._process.world.random.random() < 0.5:
                    super()._write(data[start : start + SECTOR_BYTES], offset + start)
        self._process.commit(partial(super()._write, data, offset))


def damage_write_ahead(data_dir: Path, chance: random.Random) -> str:
    """Delete the write-ahead file of a crashed peer, empty it, or flip a bit in its first record. Return what was
    done.
    """
    file = store_path(data_dir) / WRITE_AHEAD
    done = chance.choice(("deleted", "emptied", "corrupted"))
    if done == "deleted":
        file.unlink()
    elif done == "emptied":
        file.write_bytes(b"")
    else:
        content = bytearray(file.read_bytes())
        content[chance.randrange(SECTOR_BYTES)] ^= 1
        file.write_bytes(content)
    return done
