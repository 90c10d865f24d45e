"""Reads deduplicated images from their store alone, and changes nothing there."""

import hashlib
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing
from itertools import islice
from pathlib import Path

from zonegw.blobs.dedup import layout
from zonegw.blobs.dedup.chunks import Damaged
from zonegw.blobs.dedup.manifest import Manifest
from zonegw.blobs.dedup.pack_store import PackStore, together
from zonegw.config.limits import MIB, Limits
from zonegw.errors import Forbidden
from zonegw.stores.disk import Disk, File
from zonegw.stores.interface import is_container

_AT_ONCE = 64


class Directory:
    """The directory of a data store, or one into which a bucket was copied, as a `Place`. A `FilesystemStore` would
    clear away the unfinished uploads of a running gateway."""

    def __init__(self, path: Path) -> None:
        self._path, self._disk = path, Disk(str(path), Limits())

    def _file(self, name: str) -> Path:
        return self._path / name if (self._path / name).exists() else self._path / name[:2] / name

    async def size(self, name: str) -> int | None:
        try:
            return self._file(name).stat().st_size
        except FileNotFoundError:
            return None

    def read(self, name: str, start: int, end: int) -> AsyncGenerator[bytes]:
        return File(self._file(name), self._disk).read(start, end, MIB)

    async def names(self) -> AsyncGenerator[tuple[str, int, float]]:
        for entry in self._path.iterdir():
            for file in entry.iterdir() if len(entry.name) == 2 and entry.is_dir() else [entry]:
                yield file.name, 0, 0.0

    async def write(self, name: str, body: AsyncIterator[bytes], size: int | None) -> None:
        raise Forbidden(f"{self._path} is only read")

    async def delete(self, name: str) -> None:
        raise Forbidden(f"{self._path} is only read")


async def manifests_in(pack_store: PackStore) -> dict[str, Manifest | None]:
    """By key; None for a damaged one. Raises DataUnavailable."""
    keys = set()
    for place in pack_store.places():
        async for name, _, _ in place.names():
            if is_container(name) and not layout.is_pack(container := layout.id_of(name)):
                keys.add(container.hex())
    found: dict[str, Manifest | None] = {}
    rest = iter(sorted(keys))
    while some := list(islice(rest, _AT_ONCE)):
        found.update(zip(some, await together(Manifest.open(pack_store, key) for key in some), strict=True))
    return found


async def verified(manifest: Manifest) -> AsyncGenerator[bytes]:
    """The image's data. Raises Damaged, at the latest after the last piece."""
    digest = hashlib.sha512()
    async with aclosing(manifest.read(0, manifest.size, MIB)) as pieces:
        async for piece in pieces:
            digest.update(piece)
            yield piece
    if digest.hexdigest() != manifest.description.sha512:
        raise Damaged("they have another sha512 than their manifest")
