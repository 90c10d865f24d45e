"""The inventory for a full garbage collection pass: a store's objects, and which of their chunks are in use.

It is kept in a temporary SQLite file, because it grows with the store.
"""

from collections.abc import AsyncGenerator
from contextlib import aclosing
from pathlib import Path

from zonegw.blobs.dedup import layout
from zonegw.blobs.dedup.layout import Slots
from zonegw.blobs.dedup.pack_store import Place
from zonegw.blobs.dedup.packs import Counted
from zonegw.blobs.dedup.scratch import Tables, on_disk
from zonegw.stores.interface import is_container

_AT_ONCE = 256
_SCHEMA = """
CREATE TABLE objects (id BLOB, name TEXT, size INTEGER, PRIMARY KEY (id, name)) WITHOUT ROWID;
CREATE TABLE manifests (id BLOB PRIMARY KEY) WITHOUT ROWID;
CREATE TABLE packs (id BLOB PRIMARY KEY, live TEXT DEFAULT '0') WITHOUT ROWID;
"""


class Census:
    def __init__(self, directory: Path) -> None:
        self._tables = Tables(directory, _SCHEMA)

    def close(self) -> None:
        self._tables.close()

    async def take(self, place: Place) -> None:
        """List the backend `place`, and add its packs and manifests to the inventory."""
        listed: list[tuple[str, int]] = []
        async with aclosing(place.names()) as names:
            async for name, size, _ in names:
                listed.append((name, size))
                if len(listed) >= _AT_ONCE:
                    await on_disk(self._add, listed)
                    listed = []
        await on_disk(self._add, listed)

    def _add(self, listed: list[tuple[str, int]]) -> None:
        for name, size in listed:
            if is_container(name):
                container = layout.id_of(name)
                self._tables.run("REPLACE INTO objects VALUES (?, ?, ?)", container, name, size)
                self._expect(container)

    async def expect(self, container: bytes) -> None:
        """Add the ID of a pack or manifest to the inventory, even if the store's listing lacked it."""
        await on_disk(self._expect, container)

    def _expect(self, container: bytes) -> None:
        table = "packs" if layout.is_pack(container) else "manifests"
        self._tables.run(f"INSERT OR IGNORE INTO {table} (id) VALUES (?)", container)

    async def mark(self, used: dict[bytes, Slots]) -> None:
        """Record that these chunk slots, given by pack ID, are in use."""
        await on_disk(self._mark, used)

    def _mark(self, used: dict[bytes, Slots]) -> None:
        for pack, slots in used.items():
            live = self._live(pack)
            if slots & ~live:
                self._tables.run("REPLACE INTO packs VALUES (?, ?)", pack, f"{live | slots:x}")

    def _live(self, pack: bytes) -> Slots:
        return sum(int(live, 16) for (live,) in self._tables.run("SELECT live FROM packs WHERE id = ?", pack))

    async def has_packs_of(self, upload: bytes) -> bool:
        """Return whether the inventory has a pack that the upload with this key has written."""
        query = "SELECT 1 FROM packs WHERE id BETWEEN ? AND ? LIMIT 1"
        return bool(await on_disk(self._tables.run, query, upload, upload.ljust(len(layout.HOLE), b"\xff")))

    def manifests(self) -> AsyncGenerator[list[Counted]]:
        return self._all("manifests")

    def packs(self) -> AsyncGenerator[list[Counted]]:
        return self._all("packs")

    async def _all(self, table: str) -> AsyncGenerator[list[Counted]]:
        after = b""
        while page := await on_disk(self._page, table, after):
            after = page[-1].id
            yield page

    def _page(self, table: str, after: bytes) -> list[Counted]:
        run = self._tables.run
        page = []
        for (container,) in run(f"SELECT id FROM {table} WHERE id > ? ORDER BY id LIMIT ?", after, _AT_ONCE):
            sizes = dict(run("SELECT name, size FROM objects WHERE id = ? ORDER BY name", container))
            page.append(Counted(container, sizes, self._live(container)))
        return page
