"""A common interface for reading image data from a file, an object store, deduplicated chunks or a stream."""

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from dataclasses import dataclass
from typing import Protocol

from raftreg.service.backoff import Backoff
from zonegw.blobs.dedup.manifest import Manifest
from zonegw.config.limits import Limits
from zonegw.errors import DataUnavailable, GatewaysAway
from zonegw.stores.disk import File, Send
from zonegw.stores.interface import Verifying

Read = Callable[[int, int, int], AsyncGenerator[bytes]]
"""Streams the bytes from a start up to an end, given the preferred size of the pieces."""


class Readable(Protocol):
    """The part of a `DataStore` that reads."""

    def read(self, key: str, start: int, end: int) -> AsyncGenerator[bytes]: ...


class Stream(Protocol):
    """Readable image data that are not a complete local file, such as a running fetch from another zone."""

    @property
    def size(self) -> int: ...

    def read(self, start: int, end: int, chunk_bytes: int) -> AsyncGenerator[bytes]: ...


@dataclass(frozen=True, slots=True)
class Data:
    """A handle for reading one image's data. `read(start, end, chunk_bytes)` streams a byte range.

    `file` is set if `read` reads a local file. `chunked` is the manifest of deduplicated data. `is_local` means that no
    other gateway takes part in a read, and `is_verified` that the store itself detects corrupt bytes.

    `send` is `File.send_verified` with the checksums, if `read` begins with a local file that it verifies.
    """

    size: int
    read: Read
    file: File | None = None
    chunked: Manifest | None = None
    is_local: bool = False
    is_verified: bool = False
    send: Callable[[Send, int, int], AsyncGenerator[bytes]] | None = None

    @classmethod
    def in_file(cls, file: File, size: int) -> "Data":
        return cls(size, file.read, file, is_local=True)

    @classmethod
    def in_store(cls, store: Readable, name: str, size: int, *, is_local: bool = False) -> "Data":
        def read(start: int, end: int, _chunk_bytes: int) -> AsyncGenerator[bytes]:
            return store.read(name, start, end)

        return cls(size, read, is_local=is_local, is_verified=isinstance(store, Verifying))

    @classmethod
    def in_chunks(cls, manifest: Manifest) -> "Data":
        return cls(manifest.size, manifest.read, chunked=manifest, is_verified=True)

    def whole(self, chunk_bytes: int) -> AsyncGenerator[bytes]:
        return self.read(0, self.size, chunk_bytes)


async def read_with_resume(read: Read, start: int, end: int, chunk_bytes: int, limits: Limits) -> AsyncGenerator[bytes]:
    """Yield the image data from `start` to `end`, resuming the read if another gateway of the group supplies them and
    stalls or restarts.

    Like a disk, that gateway gets `limits.file_call_max_s` to recover. After that, GatewaysAway is raised. Data that
    end early raise DataUnavailable.
    """
    clock = asyncio.get_running_loop().time
    deadline = None
    backoff = Backoff(limits.retry_delay_min_s, limits.retry_delay_max_s, jitter=True)
    while start < end:
        try:
            async with aclosing(read(start, end, chunk_bytes)) as pieces:
                async for piece in pieces:
                    start = start + len(piece)
                    deadline = None
                    yield piece
        except GatewaysAway:
            deadline = deadline or clock() + limits.file_call_max_s
            if clock() > deadline:
                raise
            await asyncio.sleep(backoff.next_s())
        else:
            if start < end:
                raise DataUnavailable("the image's data were truncated during the read")
