"""What a sweep knows of a store: its objects, and which slots are live. It is on the disk, since it grows with both."""

from collections.abc import AsyncGenerator
from contextlib import aclosing
from pathlib import Path
from typing import NamedTuple

from zonegw.blobs.dedup import layout
from zonegw.blobs.dedup.layout import Slots
from zonegw.blobs.dedup.pack_store import Place
from zonegw.blobs.dedup.scratch import Tables, on_disk
from zonegw.stores.interface import is_container

_AT_ONCE = 256
# `kept` lasts from sweep to sweep: how many slots of a pack were live when it was last found worth keeping.
_SCHEMA = """
CREATE TABLE objects (id BLOB, name TEXT, size INTEGER, PRIMARY KEY (id, name)) WITHOUT ROWID;
CREATE TABLE manifests (id BLOB PRIMARY KEY) WITHOUT ROWID;
CREATE TABLE packs (id BLOB PRIMARY KEY, live TEXT DEFAULT '0') WITHOUT ROWID;
CREATE TABLE kept (id BLOB PRIMARY KEY, slots INTEGER) WITHOUT ROWID;
"""


class Counted(NamedTuple):
    """A container that the store has listed, or that should be there. `sizes` are by name, in their order."""

    id: bytes
    sizes: dict[str, int]
    live: Slots
    is_unchanged: bool


class Census:
    def __init__(self, directory: Path) -> None:
        self._tables = Tables(directory, _SCHEMA)

    def close(self) -> None:
        self._tables.close()

    async def clear(self) -> None:
        await on_disk(self._tables.run, "DELETE FROM kept WHERE id NOT IN (SELECT id FROM packs)")
        for table in ("objects", "manifests", "packs"):
            await on_disk(self._tables.run, f"DELETE FROM {table}")

    async def take(self, place: Place) -> None:
        """Add what the place lists."""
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
        """Add a container that the store may not have listed."""
        await on_disk(self._expect, container)

    def _expect(self, container: bytes) -> None:
        table = "packs" if layout.is_pack(container) else "manifests"
        self._tables.run(f"INSERT OR IGNORE INTO {table} (id) VALUES (?)", container)

    async def mark(self, page: bytes) -> None:
        """What this page of a manifest refers to is live."""
        await on_disk(self._mark, page)

    def _mark(self, page: bytes) -> None:
        for pack, slots in layout.used_by(page).items():
            if slots & ~(live := self._live(pack)):
                self._tables.run("REPLACE INTO packs VALUES (?, ?)", pack, f"{live | slots:x}")

    def _live(self, pack: bytes) -> Slots:
        return sum(int(live, 16) for (live,) in self._tables.run("SELECT live FROM packs WHERE id = ?", pack))

    async def keep(self, pack: Counted) -> None:
        """The pack `is_unchanged` until more of it dies."""
        await on_disk(self._tables.run, "REPLACE INTO kept VALUES (?, ?)", pack.id, pack.live.bit_count())

    def manifests(self) -> AsyncGenerator[Counted]:
        return self._all("manifests")

    def packs(self) -> AsyncGenerator[Counted]:
        return self._all("packs")

    async def _all(self, table: str) -> AsyncGenerator[Counted]:
        after = b""
        while page := await on_disk(self._page, table, after):
            after = page[-1].id
            for counted in page:
                yield counted

    def _page(self, table: str, after: bytes) -> list[Counted]:
        run, page = self._tables.run, []
        for (container,) in run(f"SELECT id FROM {table} WHERE id > ? ORDER BY id LIMIT ?", after, _AT_ONCE):
            sizes = dict(run("SELECT name, size FROM objects WHERE id = ? ORDER BY name", container))
            live, kept = self._live(container), run("SELECT slots FROM kept WHERE id = ?", container)
            page.append(Counted(container, sizes, live, kept == [(live.bit_count(),)]))
        return page
