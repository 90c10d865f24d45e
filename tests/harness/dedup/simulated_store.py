"""A store in memory for deduplicated data, whose changes can be late or lost."""

import asyncio
from contextlib import closing
from itertools import accumulate

from zonegw.blobs.dedup.chunks import ZEROS, Cutter, Entry
from zonegw.blobs.dedup.layout import Span
from zonegw.blobs.dedup.manifest import Manifest
from zonegw.blobs.dedup.pages import Pages
from zonegw.blobs.dedup.scratch import Draft
from zonegw.blobs.dedup.writer import ChunkListSource
from zonegw.errors import DataUnavailable, NotFound

KEY = "ab" * 16


class Disk:
    """A data store in memory that gives only the guarantees that all real stores give.

    A change that was not acknowledged may be applied late, or be undone by a power loss. A listing may omit new
    objects.
    """

    def __init__(self, rng):
        self.rng = rng
        self.objects = {}
        self.late = []
        self.unsynced = []
        self.unlisted = set()

    async def pause(self):
        """Let other tasks run for a random number of event loop iterations."""
        for _ in range(self.rng.choice([0, 0, 0, 1, 2, 12])):
            await asyncio.sleep(0)

    def set(self, name, data):
        """Store an object durably at once, or delete it if `data` is None."""
        self.unsynced = [undo for undo in self.unsynced if undo[0] != name]
        self.objects.pop(name, None)
        if data is not None:
            self.objects[name] = data

    async def change(self, name, data):
        """Do as `set` after a pause. If cancelled, leave the change to be applied late, or apply it without a sync."""
        try:
            await self.pause()
            await asyncio.sleep(0)
        except asyncio.CancelledError:
            if self.rng.random() < 0.5:
                self.late.append((name, data))
            else:
                before = self.objects.get(name)
                self.set(name, data)
                self.unsynced.append((name, before))
            raise
        self.set(name, data)

    async def write(self, name, body, size):
        await self.change(name, b"".join([piece async for piece in body]))

    async def delete(self, name):
        await self.change(name, None)

    async def size(self, name):
        return len(self.objects[name]) if name in self.objects else None

    async def read(self, name, start, end):
        await self.pause()
        if name not in self.objects:
            raise NotFound("gone")
        yield self.objects[name][start:end]

    async def names(self, prefix=""):
        for name, data in sorted(self.objects.items()):
            if name.startswith(prefix) and name not in self.unlisted:
                await self.pause()
                yield name, len(data), 0.0


async def pieces(data, size=30_000, pause=0):
    """Yield `data` in pieces of `size` bytes, each after `pause` iterations of the event loop."""
    for start in range(0, len(data), size):
        for _ in range(pause):
            await asyncio.sleep(0)
        yield data[start : start + size]


def listed(data, directory, pause=0):
    """Return `data` as another zone offers them for a copy, in lists of five chunks."""
    cutter = Cutter()
    entries = [Entry(chunk.digest, chunk.size) for chunk in cutter.take([data]) + cutter.take([])]
    starts = list(accumulate((entry.size for entry in entries), initial=0))
    with closing(Draft(directory, bytes(16))) as draft:
        pages = Pages(draft)
        for digest, size in entries:
            if digest == ZEROS:
                pages.add_hole(size)
            else:
                pages.add(Span(bytes(23) + b"x", 0, (digest,), (size,)))
        chunks_blake3 = pages.end()

    async def chunks(start):
        return entries[starts.index(start) :][:5]

    def read_ranges(ranges):
        return pieces(b"".join(data[start:end] for start, end in ranges), 7000, pause)

    return ChunkListSource(len(data), "md5", "sha512", chunks_blake3, chunks, read_ranges)


async def read(pack_store, key, start=0, end=None):
    """Return a range of the deduplicated data under `key`. Raises DataUnavailable if there is no manifest."""
    manifest = await Manifest.open(pack_store, key)
    if manifest is None:
        raise DataUnavailable("no manifest")
    return b"".join([piece async for piece in manifest.read(start, manifest.size if end is None else end, 50_000)])
