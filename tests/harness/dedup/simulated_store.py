"""A store in memory for deduplicated data, whose changes can be late or lost."""

import asyncio

from zonegw.blobs.dedup.manifest import Manifest
from zonegw.errors import DataUnavailable, NotFound

KEY = "ab" * 16


class Disk:
    """Keeps what stores promise, and no more: a change that was not acknowledged may happen late, or be undone by a
    power loss; a list may lack what is new."""

    def __init__(self, rng):
        self.rng, self.objects, self.late, self.unsynced, self.unlisted = rng, {}, [], [], set()

    async def pause(self):
        for _ in range(self.rng.choice([0, 0, 0, 1, 2, 12])):
            await asyncio.sleep(0)

    def set(self, name, data):
        self.unsynced = [undo for undo in self.unsynced if undo[0] != name]
        self.objects.pop(name, None)
        if data is not None:
            self.objects[name] = data

    async def change(self, name, data):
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
    for at in range(0, len(data), size):
        for _ in range(pause):
            await asyncio.sleep(0)
        yield data[at : at + size]


async def read(pack_store, key, start=0, end=None):
    manifest = await Manifest.open(pack_store, key)
    if manifest is None:
        raise DataUnavailable("no manifest")
    return b"".join([piece async for piece in manifest.read(start, manifest.size if end is None else end, 50_000)])
