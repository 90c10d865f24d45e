"""Temporary files for data that grow with an image or a store. They are unnamed, and vanish with the process."""

import errno
import os
import shutil
import sqlite3
import tempfile
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from blake3 import blake3

from zonegw.blobs.dedup import layout
from zonegw.blobs.dedup.chunks import Arguments, Result, in_thread
from zonegw.blobs.dedup.pack_store import PackStore
from zonegw.errors import DataUnavailable, StorageFull

_CACHE_KIB = 64
_SPOOLED_BYTES = 16 << 10
_PIECE_BYTES = 1 << 20


async def on_disk(work: Callable[[*Arguments], Result], *arguments: *Arguments) -> Result:
    """Run blocking `work` on temporary files in a thread. Disk errors become StorageFull or DataUnavailable."""
    try:
        return await in_thread(work, *arguments)
    except (OSError, sqlite3.OperationalError) as error:
        code = error.errno if isinstance(error, OSError) else error.sqlite_errorname
        kind = StorageFull if code in (errno.ENOSPC, errno.EDQUOT, "SQLITE_FULL") else DataUnavailable
        raise kind("this gateway can't write temporary files to its data_dir", cause=error) from error


class Tables:
    """A temporary SQLite database, created on first use. Only one thread may use it at a time."""

    def __init__(self, directory: Path, schema: str) -> None:
        self._directory = directory
        self._schema = schema
        self._connection: sqlite3.Connection | None = None

    def run(self, statement: str, *values: object) -> list[Any]:
        if self._connection is None:
            handle, path = tempfile.mkstemp(dir=self._directory, prefix="chunks-")
            try:
                os.close(handle)
                self._connection = sqlite3.connect(path, isolation_level=None, check_same_thread=False)
                self._connection.executescript(
                    f"PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF; PRAGMA cache_size = -{_CACHE_KIB}; "
                    f"PRAGMA temp_store = MEMORY; BEGIN; {self._schema}"
                )
            finally:
                os.unlink(path)
        return self._connection.execute(statement, values).fetchall()

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()


class Draft:
    """A pack or manifest under construction, buffered in memory or in a temporary file until `store` writes it."""

    def __init__(self, directory: Path, container: bytes) -> None:
        self.id = container
        self.slots = 0
        self.size = 0
        self._file = tempfile.SpooledTemporaryFile(_SPOOLED_BYTES, dir=str(directory))  # noqa: SIM115
        self._rows = bytearray()
        self._payloads: list[bytes | memoryview] = []
        # Data in memory that follow the content of the file.
        self._held: deque[bytes] = deque()
        self._digest = blake3()

    def add(self, digest: bytes, size: int, payload: bytes | memoryview) -> None:
        """Append a chunk in the next slot. Its payload stays in memory until `flush`."""
        self._payloads.append(payload)
        self._rows += layout.ROW.pack(digest, size, len(payload))
        self.slots += 1
        self.size += len(payload)

    def flush(self, *, in_memory: bool = False) -> None:
        """Hash the added payloads and, unless `in_memory`, write them to the temporary file.

        It blocks, so call it through `on_disk`.
        """
        if payloads := b"".join(self._payloads):
            self._held.append(payloads)
            self._digest.update(payloads)
        self._payloads.clear()
        while self._held and not in_memory:
            self._file.write(self._held.popleft())

    def last_rows(self, count: int) -> bytes:
        return bytes(self._rows[len(self._rows) - count * layout.ROW.size :])

    def copy_to(self, other: "Draft") -> None:
        """Copy this draft's chunks into the empty draft `other`. It blocks, so call it through `on_disk`."""
        self.flush()
        self._file.seek(0)
        shutil.copyfileobj(self._file, other._file)
        other.slots = self.slots
        other.size = self.size
        other._rows = self._rows[:]
        other._digest = self._digest.copy()

    async def store(self, pack_store: PackStore, description: layout.Description, generation: int = 0) -> int:
        """Append index and trailer, write the object durably to the store, and return its size."""
        await on_disk(self._complete, description)
        await pack_store.write(layout.names_of(self.id)[generation], self._body(), self.size)
        return self.size

    def _complete(self, description: layout.Description) -> None:
        in_memory = bool(self._held)
        self.flush(in_memory=in_memory)
        description.payloads_blake3 = self._digest.hexdigest()
        tail = layout.tail_of(description, bytes(self._rows))
        self._held.append(tail)
        self.size += len(tail)
        self.flush(in_memory=in_memory)
        self._rows.clear()
        self._file.seek(0)

    async def _body(self) -> AsyncIterator[bytes]:
        for _ in range(0, self.size - sum(map(len, self._held)), _PIECE_BYTES):
            yield await on_disk(self._file.read, _PIECE_BYTES)
        while self._held:
            yield self._held.popleft()

    def close(self) -> None:
        with suppress(OSError):  # closing flushes data that are no longer needed
            self._file.close()
