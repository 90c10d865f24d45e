"""Reads deduplicated images directly from their store, without a gateway's database and without changing the store."""

import asyncio
import hashlib
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing
from pathlib import Path

from zonegw.blobs.dedup import layout
from zonegw.blobs.dedup.chunks import Damaged
from zonegw.blobs.dedup.manifest import Gap, Manifest
from zonegw.blobs.dedup.pack_store import PackStore, gather_all, in_groups
from zonegw.config.limits import MIB, Limits
from zonegw.errors import Forbidden
from zonegw.stores.disk import Disk, File
from zonegw.stores.interface import is_container

_AT_ONCE = 64


class Directory:
    """Read-only access to the packs and manifests in a data store's directory, or in a local copy of a bucket.

    Opening a `FilesystemStore` instead would delete the unfinished uploads of a running gateway.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._disk = Disk(str(path), Limits())

    def _file(self, name: str) -> Path:
        return self._path / name if (self._path / name).exists() else self._path / name[:2] / name

    async def size(self, name: str) -> int | None:
        try:
            return self._file(name).stat().st_size
        except FileNotFoundError:
            return None

    def read(self, name: str, start: int, end: int) -> AsyncGenerator[bytes]:
        return File(self._file(name), self._disk).read(start, end, MIB)

    async def names(self, prefix: str = "") -> AsyncGenerator[tuple[str, int, float]]:
        for entry in self._path.iterdir():
            files = entry.iterdir() if len(entry.name) == 2 and entry.is_dir() else [entry]
            for file in files:
                if file.name.startswith(prefix):
                    yield file.name, 0, 0.0

    async def write(self, name: str, body: AsyncIterator[bytes], size: int | None) -> None:
        raise Forbidden(f"{self._path} is opened read-only")

    async def delete(self, name: str) -> None:
        raise Forbidden(f"{self._path} is opened read-only")


async def manifests_in(pack_store: PackStore) -> dict[str, Manifest | None]:
    """Return the store's manifests by key, with None for a corrupt one. Raises DataUnavailable.

    The checkpoints of unfinished copies are left out.
    """
    keys = set()
    for place in pack_store.places():
        async for name, _, _ in place.names():
            if not is_container(name):
                continue
            container = layout.id_of(name)
            if not layout.is_pack(container):
                keys.add(container.hex())
    manifests: dict[str, Manifest | None] = {}
    for group in in_groups(sorted(keys), _AT_ONCE):
        manifests.update(zip(group, await gather_all(Manifest.open(pack_store, key) for key in group), strict=True))
    return {key: manifest for key, manifest in manifests.items() if manifest is None or manifest.description.sha512}


async def read_with_gaps(manifest: Manifest, gaps: list[Gap]) -> AsyncGenerator[bytes]:
    """Yield the image's data with zeros in place of lost ranges, and append these ranges to `gaps`.

    Raises Damaged after the last piece if nothing was lost, but the sha512 is wrong.
    """
    digest = hashlib.sha512()
    async with aclosing(manifest.ranges([(0, manifest.size)], MIB, gaps)) as pieces:
        async for piece in pieces:
            await asyncio.to_thread(digest.update, piece)
            yield piece
    if not gaps and digest.hexdigest() != manifest.description.sha512:
        raise Damaged("the data don't match the sha512 in their manifest")
