"""Writes one image: the packs with its new chunks, then its manifest."""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Sequence
from concurrent.futures import Future
from contextlib import aclosing, closing
from functools import partial
from pathlib import Path
from typing import NamedTuple, cast

import msgspec

from zonegw.blobs.dedup import layout
from zonegw.blobs.dedup.assembly import Assembly, NotAsListed
from zonegw.blobs.dedup.chunks import CHUNK_MAX_BYTES, ZEROS, Entry, compress
from zonegw.blobs.dedup.fragments import Fragments
from zonegw.blobs.dedup.known import ChunkIndex, Relatives, open_chunk_index
from zonegw.blobs.dedup.layout import Description, Span
from zonegw.blobs.dedup.manifest import chunks_of
from zonegw.blobs.dedup.matching import Bytes, Entries, Part, size_of
from zonegw.blobs.dedup.pack_store import PackStore
from zonegw.blobs.dedup.pages import Pages
from zonegw.blobs.dedup.samples import BuildSampler, Sampler
from zonegw.blobs.dedup.scratch import Draft, on_disk
from zonegw.blobs.dedup.trust import Trust
from zonegw.database.store import free_bytes
from zonegw.errors import StorageFull
from zonegw.stores.filesystem import batches
from zonegw.stores.hashing import Digest, digested
from zonegw.stores.interface import mint_key

# One request writes a pack to S3, and its index is small enough for each download to have one.
PACK_BYTES = 8 << 20
_PACK_SLOTS = 2048
# A copy writes a checkpoint whenever it has stored this many more bytes.
CHECKPOINT_BYTES = 128 << 20
# The budget for data that wait to be hashed, for all uploads to a store. Each upload gets at least the smallest batch.
_PENDING_BYTES = 16 << 20
_BATCH_MIN_BYTES = 128 << 10
_BATCH_MAX_BYTES = 4 << 20
# Up to this many uploads to a store keep their two packs in memory. With more, all use temporary files.
_IN_MEMORY_WRITERS_MAX = 2
# A shared buffer of zeros. It is never written, so it takes no memory.
_EMPTY = bytes(2 * _BATCH_MAX_BYTES)


class Written(NamedTuple):
    """The result of writing a deduplicated image.

    `stored_bytes` is the size of the new objects. `uploads` are the keys of the uploads whose packs the image uses.
    """

    size: int
    md5: str
    sha512: str
    stored_bytes: int
    samples: bytes
    uploads: list[bytes]


class ChunkListSource(NamedTuple):
    """An image in another zone that is copied by its chunk lists, so that only missing chunks are transferred.

    `chunks(offset)` returns the next list, and `read(ranges)` streams bytes, as in `Pull`. `md5` and `sha512` are
    trusted without hashing the data, if the digest of the lists equals `chunks_blake3`.
    """

    size: int
    md5: str
    sha512: str
    chunks_blake3: str
    chunks: Callable[[int], Awaitable[list[Entry]]]
    read: Callable[[Sequence[tuple[int, int]]], AsyncGenerator[bytes]]


class Options(NamedTuple):
    """Options for writing a deduplicated image.

    `reserve_bytes` is the database's reserve on the disk of the temporary files. `note_checkpoint` is called with the
    key of a manifest of the data stored so far, and with the keys of the uploads whose packs it uses.
    """

    reserve_bytes: int = 0
    relatives: Relatives | None = None
    trust: Trust | None = None
    note_checkpoint: Callable[[str, list[bytes]], Awaitable[None]] | None = None


_PLAIN = Options()


async def write(
    pack_store: PackStore,
    directory: Path,
    description: Description,
    parents: list[str],
    body: AsyncIterator[bytes] | ChunkListSource,
    options: Options = _PLAIN,
) -> Written:
    """Store `body` as a deduplicated image under the key `description.id`, reusing the chunks of `parents`.

    These manifests must be kept until this returns. Temporary files go to `directory`. Garbage collection removes what
    a failure leaves. Raises StorageFull, DataUnavailable, NotAsListed, and errors of `body`.
    """
    fragments = Fragments(description, PACK_BYTES)
    async with open_chunk_index(pack_store, directory, parents, options.relatives, options.trust, fragments) as known:
        writer = _Writer(pack_store, directory, description, known, fragments, options)
        pack_store.writers += 1
        try:
            return await (writer.assemble(body) if isinstance(body, ChunkListSource) else writer.write(body))
        finally:
            pack_store.writers -= 1
            await writer.close()


def _zeros(size: int) -> bytes:
    return cast("bytes", memoryview(_EMPTY)[:size])


async def _sharing_zeros(body: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    """Yield `body` with all-zero pieces replaced by views of one buffer, which stays in the CPU cache for hashing."""
    async for piece in body:
        yield _zeros(len(piece)) if _EMPTY.startswith(piece) else piece


class _Writer:
    def __init__(
        self,
        pack_store: PackStore,
        directory: Path,
        description: Description,
        known: ChunkIndex,
        fragments: Fragments,
        options: Options,
    ) -> None:
        self._pack_store = pack_store
        self._directory = directory
        self._description = description
        self._known = known
        self._fragments = fragments
        self._options = options
        self._sampler = Sampler()
        self._build_sampler = None if description.server else BuildSampler(description)
        self._pages = Pages(Draft(directory, bytes.fromhex(description.id)))
        # The last pack is being filled. One more may be on its way to the store.
        self._packs: deque[Draft] = deque()
        self._storing: asyncio.Task[None] | None = None
        self._stored_bytes = 0
        self._checkpoint_bytes = 0
        self._tail = b""
        self._begin_pack()

    # From bytes.

    async def write(self, body: AsyncIterator[bytes]) -> Written:
        md5 = Digest("md5")
        sha512 = Digest("sha512")
        digesting: deque[tuple[Future[None], Future[None]]] = deque()
        async for batch in batches(_sharing_zeros(body), self._batch_bytes):
            size = sum(map(len, batch))
            is_empty = size <= len(_EMPTY) and all(getattr(piece, "obj", None) is _EMPTY for piece in batch)
            pieces = [_zeros(size)] if is_empty else batch
            digesting.append((sha512.add(pieces), md5.add(pieces)))
            await self._known.advance(size)
            if is_empty and _EMPTY.startswith(self._tail):
                self._take_zeros(size)
            else:
                await self._take(pieces)
            while len(digesting) > _PENDING_BYTES // self._pack_store.writers // max(size, self._batch_bytes()):
                await digested(*digesting.popleft())
        await self._take([])
        await self._end()
        while digesting:
            await digested(*digesting.popleft())
        return await self._complete(md5.hexdigest(), sha512.hexdigest())

    def _batch_bytes(self) -> int:
        return min(max(_PENDING_BYTES // 4 // self._pack_store.writers, _BATCH_MIN_BYTES), _BATCH_MAX_BYTES)

    async def _take(self, batch: list[bytes]) -> None:
        """Deduplicate and append the next batch of data, and store the packs that are full. An empty batch ends the
        image.
        """
        if waiting := await on_disk(self._match, batch):
            data, parts = waiting
            parts = await self._known.settle(parts, partial(Bytes, data, is_last=not batch))
            await on_disk(self._consume, data, parts)
        await self._send_full()

    def _take_zeros(self, size: int) -> None:
        """Append `size` zeros as a hole, without running the chunker.

        It leaves the same remainder as the chunker would, so that later chunks don't depend on how the data arrive.
        """
        size += len(self._tail)
        self._tail = bytes(size % CHUNK_MAX_BYTES)
        self._pages.add_hole(size - len(self._tail))

    def _match(self, batch: list[bytes]) -> tuple[bytes, list[Part]] | None:
        """Match the batch against the stored chunks, append it, and return None.

        If the match must first be finalized by `ChunkIndex.settle`, append nothing, and return the data and their
        parts.
        """
        data = b"".join([self._tail, *batch])
        parts = self._known.parts(Bytes(data, is_last=not batch))
        if not self._known.are_final(parts):
            return data, parts
        self._consume(data, parts)
        return None

    def _consume(self, data: bytes, parts: list[Part]) -> None:
        self._tail = data[sum(map(size_of, parts)) :]
        parts, _ = self._fragments.as_new(parts, data)
        self._append(parts, {})

    # From lists.

    async def assemble(self, image: ChunkListSource) -> Written:
        offset = 0
        while offset < image.size:
            if not (entries := await image.chunks(offset)):
                raise NotAsListed("no zone can send a chunk list for the rest of the image")
            size = sum(entry.size for entry in entries)
            await self._known.advance(size)
            parts = await on_disk(self._known.parts, Entries(entries))
            await self._fetch(image, offset, await self._known.settle(parts, partial(Entries, entries)))
            offset += size
        await self._end()
        if (self._description.size, self._description.chunks_blake3) != (image.size, image.chunks_blake3):
            raise NotAsListed("the received chunk list doesn't match the digest recorded at the upload")
        return await self._complete(image.md5, image.sha512)

    async def _fetch(self, image: ChunkListSource, offset: int, parts: list[Part]) -> None:
        """Append `parts`, which start at `offset` in the image, and fetch each new chunk once from the other zone.

        The fragments that are stored again are read from this zone's store instead.
        """
        parts, places = await on_disk(self._fragments.as_new, parts)
        assembly = Assembly(parts, offset, places)
        new = dict[bytes, Span]()
        async with aclosing(image.read(assembly.remote_ranges)) as body:
            received = batches(body, self._batch_bytes)
            while not assembly.is_complete:
                if fragments := assembly.next_fragments(_PENDING_BYTES // self._pack_store.writers):
                    assembly.add_fragments(fragments, await chunks_of(self._pack_store, fragments))
                elif assembly.waits_for_remote():
                    assembly.add_remote(await anext(received, []))
                await on_disk(self._append_ready, assembly, new)
                await self._send_full()
            await anext(received, None)  # finish the response, so that its connection can be reused

    def _append_ready(self, assembly: Assembly, new: dict[bytes, Span]) -> None:
        self._append(assembly.take_ready(), new)

    # Packs and manifest.

    def _append(self, parts: list[Part], new: dict[bytes, Span]) -> None:
        """Add `parts` to the manifest, and their new chunks to the current pack.

        `new` maps digests to the chunks that were added since the parts were looked up, and is updated.
        """
        pack_bytes = self._pack_bytes()
        before = {pack.id: pack.slots for pack in self._packs}
        for part in parts:
            if isinstance(part, Span):
                span = part
            elif part.digest == ZEROS:
                self._pages.add_hole(part.size)
                continue
            elif part.digest in new:
                span = new[part.digest]
            else:
                pack = self._packs[-1]
                span = new[part.digest] = Span(pack.id, pack.slots, (part.digest,), (part.size,))
                pack.add(part.digest, part.size, compress(part.data))
                if pack.size >= pack_bytes or pack.slots >= _PACK_SLOTS:
                    self._begin_pack()
            self._pages.add(span)
            self._sampler.add(span.pack, *span.digests)
            if self._build_sampler:
                self._build_sampler.add(span)
        self._pages.draft.flush()
        for pack in self._packs:
            if added := pack.slots - before.get(pack.id, 0):
                pack.flush(in_memory=self._pack_store.writers <= _IN_MEMORY_WRITERS_MAX)
                self._known.add(pack.id, pack.slots - added, pack.last_rows(added))

    def _pack_bytes(self) -> int:
        """Return the target size of a pack, which is smaller if the temporary disk is low on space. Raises
        StorageFull.
        """
        free = free_bytes(self._directory)
        reserve_bytes = self._options.reserve_bytes
        if free < reserve_bytes // 2:
            raise StorageFull("this gateway has no free space to buffer the upload", cause=f"{self._directory} is full")
        return PACK_BYTES if free > 2 * reserve_bytes else PACK_BYTES // 16

    def _begin_pack(self) -> None:
        self._packs.append(Draft(self._directory, layout.new_pack(self._description.id)))

    async def _send_full(self) -> None:
        while len(self._packs) > 1:
            await self._wait_for_pack_write()
            self._storing = asyncio.create_task(self._store_pack(self._packs.popleft()))
            await asyncio.sleep(0)  # a task that has begun closes its pack also when it is cancelled
        if self._options.note_checkpoint and self._stored_bytes - self._checkpoint_bytes >= CHECKPOINT_BYTES:
            await self._options.note_checkpoint(await self._checkpoint(), self._sampler.uploads())

    async def _send_all(self) -> None:
        await self._wait_for_pack_write()
        if self._packs[0].slots:
            self._begin_pack()
            await self._store_pack(self._packs.popleft())

    async def _store_pack(self, pack: Draft) -> None:
        with closing(pack):
            size = await pack.store(self._pack_store, self._description.for_pack(pack.id))
        self._stored_bytes += size

    async def _wait_for_pack_write(self) -> None:
        if self._storing is not None:
            await self._storing

    async def _checkpoint(self) -> str:
        """Store the pending packs and a manifest of the data so far, from which a copy can resume. Return its key."""
        await self._send_all()
        await on_disk(self._pages.end_run, True)
        key = mint_key()
        self._checkpoint_bytes = self._stored_bytes
        with closing(Draft(self._directory, bytes.fromhex(key))) as draft:
            await on_disk(self._pages.draft.copy_to, draft)
            await draft.store(
                self._pack_store, msgspec.structs.replace(self._description, id=key, ends=self._pages.ends)
            )
        return key

    async def _end(self) -> None:
        await self._send_all()
        self._description.chunks_blake3 = await on_disk(self._pages.end)
        self._description.ends = self._pages.ends

    async def _complete(self, md5: str, sha512: str) -> Written:
        description = self._description
        description.sha512 = sha512
        self._stored_bytes += await self._pages.draft.store(self._pack_store, description)
        samples = (self._build_sampler or self._sampler).samples()
        return Written(description.size, md5, sha512, self._stored_bytes, samples, self._sampler.uploads())

    async def close(self) -> None:
        if self._storing is not None:
            self._storing.cancel()
            await asyncio.gather(self._storing, return_exceptions=True)
        for draft in (*self._packs, self._pages.draft):
            draft.close()
