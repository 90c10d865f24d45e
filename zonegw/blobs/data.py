"""Image data that can be read, wherever they are."""

from collections.abc import AsyncGenerator, Callable
from dataclasses import dataclass
from functools import partial
from typing import Protocol

from zonegw.blobs.dedup.manifest import Manifest
from zonegw.stores.disk import File
from zonegw.stores.interface import Sparse


class Readable(Protocol):
    """The part of a `DataStore` that reads."""

    def read(self, key: str, start: int, end: int) -> AsyncGenerator[bytes]: ...


async def _everything(start: int, end: int) -> AsyncGenerator[tuple[int, int]]:
    if start < end:
        yield start, end


@dataclass(frozen=True, slots=True)
class Data:
    """`read(start, end, chunk_bytes)` gives a range. A `file` of this machine can be sent without copying.
    `extents(start, end)` gives the parts of a range outside of which it is known to be zeros."""

    size: int
    read: Callable[[int, int, int], AsyncGenerator[bytes]]
    file: File | None = None
    extents: Callable[[int, int], AsyncGenerator[tuple[int, int]]] = _everything
    chunked: Manifest | None = None

    @classmethod
    def in_file(cls, file: File, size: int) -> "Data":
        return cls(size, file.read, file, file.extents)

    @classmethod
    def in_store(cls, store: Readable, name: str, size: int) -> "Data":
        extents = partial(store.extents, name) if isinstance(store, Sparse) else _everything
        return cls(size, lambda start, end, _chunk_bytes: store.read(name, start, end), extents=extents)

    @classmethod
    def in_chunks(cls, manifest: Manifest) -> "Data":
        return cls(manifest.size, manifest.read, chunked=manifest)

    def whole(self, chunk_bytes: int) -> AsyncGenerator[bytes]:
        return self.read(0, self.size, chunk_bytes)
