"""Writes one image: the packs with its new chunks, then its manifest."""

import asyncio
from collections import deque
from collections.abc import AsyncIterator
from concurrent.futures import Future
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

from blake3 import blake3

from zonegw.blobs.dedup import layout
from zonegw.blobs.dedup.chunks import ZEROS, Chunk, Cutter, compress
from zonegw.blobs.dedup.known import Known, Relatives, known_from
from zonegw.blobs.dedup.layout import HOLE, RUN, Description
from zonegw.blobs.dedup.manifest import Address
from zonegw.blobs.dedup.pack_store import PackStore, together
from zonegw.blobs.dedup.samples import Sampler
from zonegw.blobs.dedup.scratch import Draft, on_disk
from zonegw.database.store import free_bytes
from zonegw.errors import DataUnavailable, StorageFull
from zonegw.stores.filesystem import batches
from zonegw.stores.hashing import Digest, digested

# One request writes a pack to S3, and its index is small enough for each download to have one.
PACK_BYTES, _PACK_SLOTS = 8 << 20, 2048
PAGE_RUNS, _PAGE_BYTES, _RUN_BYTES = 1024, 256 << 20, 64 << 20
# What the uploads of a store have waiting for their digests together, unless each is down to the smallest batch.
_PENDING_BYTES, _BATCH_MIN_BYTES, _BATCH_MAX_BYTES = 16 << 20, 128 << 10, 2 << 20


class Written(NamedTuple):
    """`stored_bytes` is the size of the new objects."""

    size: int
    md5: str
    sha512: str
    stored_bytes: int
    samples: bytes = b""


async def write(
    pack_store: PackStore, directory: Path, description: Description, parents: list[str], body: AsyncIterator[bytes],
    reserve_bytes: int = 0, relatives: Relatives | None = None,
) -> Written:  # fmt: skip
    """Store `body` under the key `description.id`. The manifests with the keys `parents` must stay until this returns.
    Temporary files go to `directory`, whose disk has `reserve_bytes` for the database. What a failure leaves is
    collected. Raises StorageFull, DataUnavailable, and errors of `body`."""
    async with known_from(pack_store, directory, parents, relatives) as known:
        writer = _Writer(pack_store, directory, description, known, reserve_bytes)
        pack_store.writers += 1
        try:
            return await writer.write(body)
        finally:
            pack_store.writers -= 1
            await writer.close()


class _Pages:
    """The pages of a new manifest."""

    def __init__(self, draft: Draft) -> None:
        self.draft = draft
        self.ends: list[int] = []
        self._page = bytearray()
        self._page_start = self._run_start = self._end = 0
        self._pack, self._first, self._slots = HOLE, 0, 0

    def add(self, pack: bytes, slot: int, size: int) -> None:
        if pack != self._pack or slot != self._first + self._slots or self._end - self._run_start >= _RUN_BYTES:
            self.end_run()
            self._pack, self._first, self._slots = pack, slot, 0
        self._slots += pack != HOLE
        self._end += size

    def end_run(self, is_last: bool = False) -> None:
        if self._end > self._run_start:
            self._page += RUN.pack(self._pack, self._first, self._slots, self._end - self._run_start)
            self._run_start = self._end
        is_full = len(self._page) >= PAGE_RUNS * RUN.size or self._end - self._page_start >= _PAGE_BYTES
        if self._page and (is_last or is_full):
            page, self._page, self._page_start = bytes(self._page), bytearray(), self._end
            self.draft.add(blake3(page).digest(), len(page), compress(page))
            self.ends.append(self._end)


class _Writer:
    def __init__(
        self, pack_store: PackStore, directory: Path, description: Description, known: Known, reserve_bytes: int
    ) -> None:
        self._pack_store, self._directory, self._description, self._known = pack_store, directory, description, known
        self._reserve_bytes = reserve_bytes
        self._cutter, self._sampler = Cutter(), Sampler()
        self._pages = _Pages(Draft(directory, bytes.fromhex(description.id)))
        # The last pack is being filled. One more may be on its way to the store.
        self._packs: deque[Draft] = deque()
        self._storing: asyncio.Task[None] | None = None
        self._stored_bytes = 0
        self._is_sound: dict[bytes, bool] = {}
        self._begin_pack()

    async def write(self, body: AsyncIterator[bytes]) -> Written:
        md5, sha512, description = Digest("md5"), Digest("sha512"), self._description
        digesting: deque[tuple[Future[None], Future[None]]] = deque()
        async for batch in batches(body, self._batch_bytes):
            size = sum(map(len, batch))
            digesting.append((sha512.add(batch), md5.add(batch)))
            await self._known.advance(size)
            await self._take(batch)
            while len(digesting) > _PENDING_BYTES // self._pack_store.writers // max(size, self._batch_bytes()):
                await digested(*digesting.popleft())
        await self._take([])
        await self._stored()
        if self._packs[0].slots:
            await self._store_pack(self._packs[0])
        await on_disk(self._pages.end_run, True)
        while digesting:
            await digested(*digesting.popleft())
        description.ends, description.sha512 = self._pages.ends, sha512.hexdigest()
        self._stored_bytes += await self._pages.draft.store(self._pack_store, description)
        samples = self._sampler.samples() if description.server else b""
        return Written(description.size, md5.hexdigest(), description.sha512, self._stored_bytes, samples)

    def _batch_bytes(self) -> int:
        return min(max(_PENDING_BYTES // 4 // self._pack_store.writers, _BATCH_MIN_BYTES), _BATCH_MAX_BYTES)

    async def _take(self, batch: list[bytes]) -> None:
        if waiting := await on_disk(self._cut, batch):
            chunks, found = waiting
            found = await self._known.with_relatives([chunk.digest for chunk in chunks], found)
            await together(map(self._verify, self._unverified(found)))
            await on_disk(self._append, chunks, found)
        while len(self._packs) > 1:
            await self._stored()
            self._storing = asyncio.create_task(self._store_pack(self._packs.popleft()))
            await asyncio.sleep(0)  # a task that has begun closes its pack also when it is cancelled

    def _cut(self, batch: list[bytes]) -> tuple[list[Chunk], dict[bytes, Address]] | None:
        """Append the batch's chunks; or return them with their addresses, if a pack must be verified first, or a
        relative may have them."""
        chunks = self._cutter.take(batch)
        found = self._known.find(chunk.digest for chunk in chunks)
        if self._known.adoptions_left or self._unverified(found):
            return chunks, found
        self._append(chunks, found)
        return None

    def _unverified(self, found: dict[bytes, Address]) -> list[bytes]:
        return sorted({pack for pack, _ in found.values() if pack not in self._is_sound})

    async def _verify(self, pack: bytes) -> None:
        """A pack is read before it is built upon: otherwise damage would pass from one backup to all later ones."""
        try:
            self._is_sound[pack] = await self._pack_store.is_intact(pack)
        except DataUnavailable:
            self._is_sound[pack] = False

    def _append(self, chunks: list[Chunk], found: dict[bytes, Address]) -> None:
        new: dict[bytes, Address] = {}
        pack_bytes = self._pack_bytes()
        found = {digest: at for digest, at in found.items() if self._is_sound[at[0]]} | {ZEROS: (HOLE, 0)}
        for digest, size, data in chunks:
            if digest not in found:
                pack = self._packs[-1]
                found[digest] = new[digest] = pack.id, pack.slots
                pack.add(digest, size, compress(data))
                if pack.size >= pack_bytes or pack.slots >= _PACK_SLOTS:
                    self._begin_pack()
            self._pages.add(*found[digest], size)
            if digest != ZEROS:
                self._sampler.add(found[digest][0], digest)
        for draft in (*self._packs, self._pages.draft):
            draft.flush()
        self._known.add(new)

    def _pack_bytes(self) -> int:
        """Packs get smaller where their drafts would fill the disk. Raises StorageFull."""
        free = free_bytes(self._directory)
        if free < self._reserve_bytes // 2:
            raise StorageFull("this gateway has no room to buffer the upload", cause=f"{self._directory} is full")
        return PACK_BYTES if free > 2 * self._reserve_bytes else PACK_BYTES // 16

    def _begin_pack(self) -> None:
        self._packs.append(Draft(self._directory, layout.new_pack(self._description.id)))
        self._is_sound[self._packs[-1].id] = True

    async def _store_pack(self, pack: Draft) -> None:
        with closing(pack):
            self._stored_bytes += await pack.store(self._pack_store, self._description.for_pack(pack.id))

    async def _stored(self) -> None:
        if self._storing is not None:
            await self._storing

    async def close(self) -> None:
        if self._storing is not None:
            self._storing.cancel()
            await asyncio.gather(self._storing, return_exceptions=True)
        for draft in (*self._packs, self._pages.draft):
            draft.close()
