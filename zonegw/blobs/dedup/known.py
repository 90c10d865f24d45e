"""An index of the chunks that one new image can reuse: those of earlier images (its *parents*), and its own."""

import logging
from bisect import bisect_left, bisect_right
from collections.abc import AsyncIterator, Awaitable, Callable, Container, Iterable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import NamedTuple

from zonegw.blobs.dedup import layout, packs
from zonegw.blobs.dedup.chunks import Entry, in_thread
from zonegw.blobs.dedup.fragments import Fragments
from zonegw.blobs.dedup.layout import ROW, Index, Slots, Span
from zonegw.blobs.dedup.manifest import PAGES_AT_ONCE, Manifest, chunks_of
from zonegw.blobs.dedup.matching import Entries, Part, Source, parts_of
from zonegw.blobs.dedup.pack_store import PackStore, gather_all, in_groups
from zonegw.blobs.dedup.samples import SAMPLE_BYTES, split
from zonegw.blobs.dedup.scratch import Tables, on_disk
from zonegw.blobs.dedup.trust import Trust
from zonegw.blobs.ledger import series
from zonegw.errors import DataUnavailable

logger = logging.getLogger(__name__)

# Parents are indexed as the image arrives, up to twice its position plus this, so no client waits for a large parent.
_AHEAD_BYTES = 2 << 30
# Parents are read, and their fragments are chosen, in regions of this size.
_REGION_BYTES = 1 << 30
# For this many packs, remember which slots are already indexed, since parents share most of their packs.
_REMEMBERED_MAX = 2048
# The most related images that one image tries to add as parents. Each costs the reading of its indexes.
_ADOPTIONS_MAX = 8
_NUMBER_BYTES = 2
# The rows of a span fit into one page of the table.
_SPAN_SLOTS = 96
# The table is keyed by this many bytes of a digest. The span that it points to has the whole digest.
_PREFIX_BYTES = 8
_PLACES = ", ".join(f"({slot * ROW.size + 1})" for slot in range(_SPAN_SLOTS))
_SCHEMA = (
    "CREATE TABLE spans (number INTEGER PRIMARY KEY, pack BLOB, first INTEGER, rows BLOB); "
    "CREATE TABLE chunks (prefix BLOB PRIMARY KEY, span INTEGER) WITHOUT ROWID; "
    f"CREATE TABLE places (at INTEGER PRIMARY KEY); INSERT INTO places VALUES {_PLACES}; "
    "CREATE TABLE relatives (number BLOB PRIMARY KEY, entry TEXT) WITHOUT ROWID; "
    "CREATE TABLE samples (sample BLOB PRIMARY KEY, number BLOB) WITHOUT ROWID"
)
# Records go in and out as one string, because each row would wait for the interpreter's lock.
_EACH = "WITH RECURSIVE each(at) AS (SELECT 1 UNION ALL SELECT at + ?2 FROM each WHERE at + ?2 <= length(?1)) "
# Sorted records touch each page of the table once.
_ADD = (
    f"INSERT OR {{}} INTO chunks SELECT substr(rows, at, {_PREFIX_BYTES}), number FROM spans CROSS JOIN places"
    " WHERE number > ? AND at <= length(rows) ORDER BY 1"
)
_FIND = (
    _EACH + "SELECT pack, first, rows FROM spans WHERE number IN"
    " (SELECT span FROM each CROSS JOIN chunks ON prefix = substr(?1, at, ?2))"
)
_ADD_SAMPLES = _EACH + "INSERT OR IGNORE INTO samples SELECT substr(?1, at, ?3), substr(?1, at + ?3, ?2 - ?3) FROM each"
_CLOSEST = (
    _EACH + "SELECT number, entry FROM each CROSS JOIN samples ON sample = substr(?1, at, ?2)"
    " CROSS JOIN relatives USING (number) GROUP BY number ORDER BY count(*) DESC, number LIMIT 1"
)

Candidates = Iterable[list[tuple[str, bytes]]] | Callable[[list[bytes], Container[str]], tuple[str, str] | None]
"""A source of images that may share chunks with a new one.

For a server's image, it is batches of `ledger.series` entries with their samples. For other images, it is the lookup
function `parents.latest_build`.
"""


class Relatives(NamedTuple):
    """Stored images whose chunks a new image may reuse, if it turns out to contain some of their sampled digests.

    `admit(uuid, key)` returns whether the new image may use that image's chunks from now on.
    """

    candidates: Candidates
    admit: Callable[[str, str], Awaitable[bool]]


class ChunkIndex:
    """An on-disk index of the stored chunks that one new image can reuse. Only one task may use it at a time.

    Unreadable parts of earlier images are left out. Packs that `trust` doesn't cover are verified before their reuse.
    `fragments` is shown each region of a parent before the region's chunks can be found.
    """

    def __init__(
        self,
        pack_store: PackStore,
        tables: Tables,
        relatives: Relatives | None,
        trust: Trust | None,
        fragments: Fragments | None,
    ) -> None:
        self._fragments = fragments
        self._pack_store = pack_store
        self._tables = tables
        self._relatives = relatives
        self._trust = trust
        self._next_pages: dict[Manifest, int] = {}
        # The position in the new image at which each manifest became a parent.
        self._since: dict[Manifest, int] = {}
        self._trusted: set[Manifest] = set()
        # The keys of the parents, and of the relatives that were refused.
        self._tried: set[str] = set()
        self._relatives_count = 0
        self._adoptions_left = 0
        self._listed: dict[bytes, Slots] = {}
        # For each pack that is not trusted, the slots that can be read; None until the pack is verified.
        self._readable: dict[bytes, Slots | None] = {}
        self._position = 0
        self._spans = 0
        self._searchable = 0

    async def add_parent(self, key: str) -> None:
        self._tried.add(key)
        try:
            if (parent := await Manifest.open(self._pack_store, key)) is not None:
                self._next_pages[parent] = bisect_right(parent.description.ends, self._position - _AHEAD_BYTES)
                self._since[parent] = self._position
                if self._trust is not None and self._trust.covers(key):
                    self._trusted.add(parent)
        except DataUnavailable as error:
            _log_skipped_parent(key, error)

    # Relatives.

    async def learn_relatives(self) -> None:
        candidates = self._relatives.candidates if self._relatives else ()
        if callable(candidates):
            self._adoptions_left = _ADOPTIONS_MAX
        else:
            for entries in candidates:
                await on_disk(self._note_samples, entries)

    def _note_samples(self, entries: list[tuple[str, bytes]]) -> None:
        """Index the sampled digests of these candidate images. A sample that several images share points to the
        first.
        """
        records = []
        for entry, samples in entries:
            self._relatives_count += 1
            number = self._relatives_count.to_bytes(_NUMBER_BYTES)
            self._tables.run("INSERT INTO relatives VALUES (?, ?)", number, entry)
            records += [sample + number for sample in split(samples)]
        if records:
            self._tables.run(_ADD_SAMPLES, b"".join(sorted(records)), SAMPLE_BYTES + _NUMBER_BYTES, SAMPLE_BYTES)
            self._adoptions_left = _ADOPTIONS_MAX

    async def _add_closest_relative(self, parts: list[Part]) -> bool:
        """Try to add a stored image as a source of chunks, if its sampled chunk digests match new chunks in `parts`.

        Return whether one was added.
        """
        unknown = [part.digest for part in parts if not isinstance(part, Span)]
        while self._relatives and self._adoptions_left:
            relative = await self._closest(self._relatives, unknown)
            if relative is None:
                break
            self._adoptions_left -= 1
            uuid, key = relative
            self._tried.add(key)
            if await self._relatives.admit(uuid, key):
                await self.add_parent(key)
                await self.advance(0)
                return True
        return False

    async def _closest(self, relatives: Relatives, digests: list[bytes]) -> tuple[str, str] | None:
        if callable(relatives.candidates):
            return relatives.candidates(digests, self._tried)
        return await on_disk(self._take_closest, b"".join(digest[:SAMPLE_BYTES] for digest in digests))

    def _take_closest(self, samples: bytes) -> tuple[str, str] | None:
        for number, entry in self._tables.run(_CLOSEST, samples, SAMPLE_BYTES):
            self._tables.run("DELETE FROM relatives WHERE number = ?", number)
            return series.image_of(entry)
        return None

    # The table.

    async def advance(self, size: int) -> None:
        """Note that `size` more bytes of the new image have arrived, and index the chunks of the earlier images to well
        beyond that offset.
        """
        self._position += size
        # A checkpoint, which has no sha512, comes first: the fragments that it has stored again are reused from it.
        for parent in sorted(self._next_pages, key=lambda manifest: bool(manifest.description.sha512)):
            ends = parent.description.ends
            try:
                while (number := self._next_pages[parent]) < len(ends):
                    if number and ends[number - 1] > 2 * self._position - self._since[parent] + _AHEAD_BYTES:
                        break
                    self._next_pages[parent] = await self._index_region(parent, number)
            except DataUnavailable as error:
                _log_skipped_parent(parent.description.id, error)
                del self._next_pages[parent]

    async def _index_region(self, parent: Manifest, first: int) -> int:
        """Index the parent's pages from number `first` to the end of that region. Return the next page's number."""
        ends = parent.description.ends
        start = ends[first - 1] if first else 0
        last = bisect_left(ends, start - start % _REGION_BYTES + _REGION_BYTES)
        end = min(last + 1, first + PAGES_AT_ONCE, len(ends))
        pages = await parent.pages(*range(first, end))
        if self._fragments is not None:
            await in_thread(self._fragments.choose, parent.description, pages, start)
        await self._index_pages(pages, is_trusted=parent in self._trusted)
        return end

    async def _index_pages(self, pages: bytes, *, is_trusted: bool) -> None:
        used = await in_thread(layout.used_by, pages)
        for group in in_groups(pack for pack, slots in used.items() if slots & ~self._listed.get(pack, 0)):
            # A pack that is missing now must not be built on, whatever this gateway has seen of it before.
            indexes = await gather_all(
                self._pack_store.index(pack, is_fresh=pack not in self._listed) for pack in group
            )
            new = []
            for pack, index in zip(group, indexes, strict=True):
                listed = self._listed.pop(pack, 0)
                self._listed[pack] = -1 if index is None else listed | used[pack]
                if index is not None:
                    new.append((pack, index, used[pack] & ~listed))
                if not is_trusted or (self._trust is not None and self._trust.suspects(pack)):
                    self._readable.setdefault(pack, None)
            await on_disk(self._index_slots, new)
            while len(self._listed) > _REMEMBERED_MAX:
                del self._listed[next(iter(self._listed))]
        await on_disk(self._make_searchable, "IGNORE")

    def _index_slots(self, new: list[tuple[bytes, Index, Slots]]) -> None:
        """Add the chunks in the given slots of each pack to the index.

        The packs' other chunks must not be reused: they may be garbage, or another project's.
        """
        for pack, index, slots in new:
            for first, end in layout.slot_ranges(slots & index.filled):
                self._add_spans(pack, first, index.rows_of(first, end - first))

    def _add_spans(self, pack: bytes, first: int, rows: bytes) -> None:
        size = _SPAN_SLOTS * ROW.size
        for offset in range(0, len(rows), size):
            self._spans += 1
            values = self._spans, pack, first + offset // ROW.size, rows[offset : offset + size]
            self._tables.run("INSERT INTO spans VALUES (?, ?, ?, ?)", *values)

    def _make_searchable(self, on_conflict: str) -> None:
        if self._searchable < self._spans:
            self._tables.run(_ADD.format(on_conflict), self._searchable)
            self._searchable = self._spans

    def add(self, pack: bytes, first: int, rows: bytes) -> None:
        """Index the chunks that this image has just added to `pack`, so that their repetitions are not stored again.

        `rows` are their rows in the pack's index, from slot `first`. It blocks, so call it through `on_disk`.
        """
        self._add_spans(pack, first, rows)
        self._make_searchable("REPLACE")

    def _find(self, digests: set[bytes]) -> dict[bytes, Span]:
        if not self._searchable:
            return {}
        found = {}
        prefixes = b"".join(digest[:_PREFIX_BYTES] for digest in digests)
        for row in self._tables.run(_FIND, prefixes, _PREFIX_BYTES):
            span = Span.of(*row)
            for digest in digests.intersection(span.digests):
                first = span.digests.index(digest)
                end = len(span.digests)
                if (readable := self._readable.get(span.pack)) is not None:
                    end = next(
                        (position for position in range(first, end) if not (readable >> (span.first + position)) & 1),
                        end,
                    )
                if first < end:
                    found[digest] = span.part(first, end)
        return found

    # Searches.

    def parts(self, source: Source) -> list[Part]:
        """Split `source` into runs of stored chunks and new chunks. It blocks, so call it through `on_disk`.

        Write the result to a manifest only if `are_final` is true for it, or after `settle`.
        """
        return parts_of(source, self._find)

    def _unverified(self, parts: list[Part]) -> list[bytes]:
        used = {part.pack for part in parts if isinstance(part, Span)}
        doubted = self._pack_store.doubted
        return sorted(pack for pack in used if self._readable.get(pack, None if pack in doubted else -1) is None)

    def are_final(self, parts: list[Part]) -> bool:
        return not self._adoptions_left and not self._unverified(parts)

    async def settle(self, parts: list[Part], source: Callable[[], Source]) -> list[Part]:
        """Return the final split of the source into stored and new chunks, starting from the preliminary `parts`.

        The match is repeated whenever a related image is added, or a reused chunk turns out to be corrupt.
        """
        while await self._add_closest_relative(parts) or not await self._are_readable(parts):
            parts = await on_disk(self.parts, source())
        return parts

    async def _are_readable(self, parts: list[Part]) -> bool:
        await gather_all(map(self._verify, self._unverified(parts)))
        return not any(
            layout.consecutive(part.first, len(part.sizes)) & ~readable
            for part in parts
            if isinstance(part, Span) and (readable := self._readable.get(part.pack)) is not None
        )

    async def _verify(self, pack: bytes) -> None:
        """Read the pack, and record which of its chunks are intact.

        Without this, corruption could pass from one backup to all later ones, and never be found.
        """
        try:
            index = await self._pack_store.verified_index(pack)
            self._readable[pack] = await packs.readable_of(self._pack_store, pack) if index is None else index.filled
        except DataUnavailable:
            self._readable[pack] = 0

    async def has(self, entries: Sequence[Entry]) -> list[bool]:
        """Return, for each of the image's next chunks, whether it is already stored, and advance past these chunks."""
        await self.advance(sum(entry.size for entry in entries))
        parts = await on_disk(self.parts, Entries(entries))
        while await self._add_closest_relative(parts):
            parts = await on_disk(self.parts, Entries(entries))
        are_known: list[bool] = []
        for part in parts:
            are_known += [True] * len(part.sizes) if isinstance(part, Span) else [False]
        return are_known

    async def read(self, entries: Sequence[Entry]) -> list[bytes | None]:
        """Return the verified data of each chunk, or None for a chunk that is not indexed or can't be read now."""
        parts = await on_disk(self.parts, Entries(entries))
        try:
            stored = await chunks_of(self._pack_store, (part for part in parts if isinstance(part, Span)))
        except DataUnavailable:
            return [None] * len(entries)
        chunks: list[bytes | None] = []
        for part in parts:
            chunks += map(stored[part.pack].get, part.slots) if isinstance(part, Span) else [None]
        return chunks


@asynccontextmanager
async def open_chunk_index(
    pack_store: PackStore,
    directory: Path,
    parents: Iterable[str],
    relatives: Relatives | None = None,
    trust: Trust | None = None,
    fragments: Fragments | None = None,
) -> AsyncIterator[ChunkIndex]:
    """Yield an index of the chunks of the manifests with the keys `parents`. Its temporary file is in `directory`."""
    tables = Tables(directory, _SCHEMA)
    try:
        known = ChunkIndex(pack_store, tables, relatives, trust, fragments)
        for key in parents:
            await known.add_parent(key)
        await known.learn_relatives()
        yield known
    finally:
        await in_thread(tables.close)


def _log_skipped_parent(key: str, error: DataUnavailable) -> None:
    logger.warning("deduplication can't reuse the chunks of data key %s for a new image: %s", key, error)
