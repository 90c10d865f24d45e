"""A common interface for reading image data from a file, an object store, deduplicated chunks or a stream."""

from collections.abc import AsyncGenerator, Callable
from dataclasses import dataclass
from typing import Protocol

from zonegw.blobs.dedup.manifest import Manifest
from zonegw.stores.disk import File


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

    `file` is set for a local file, which can be sent without copying. `chunked` is the manifest of deduplicated data.
    """

    size: int
    read: Callable[[int, int, int], AsyncGenerator[bytes]]
    file: File | None = None
    chunked: Manifest | None = None

    @classmethod
    def in_file(cls, file: File, size: int) -> "Data":
        return cls(size, file.read, file)

    @classmethod
    def in_store(cls, store: Readable, name: str, size: int) -> "Data":
        return cls(size, lambda start, end, _chunk_bytes: store.read(name, start, end))

    @classmethod
    def in_chunks(cls, manifest: Manifest) -> "Data":
        return cls(manifest.size, manifest.read, chunked=manifest)

    def whole(self, chunk_bytes: int) -> AsyncGenerator[bytes]:
        return self.read(0, self.size, chunk_bytes)
