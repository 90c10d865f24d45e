"""Chooses the part of the catalogue's indexes from which a page of a list is read.

A *source* is a set of index ranges that contains every image of the list. The list's scopes are always a source. Each
filter with an index gives another, such as the images with one name, one tag or a recent update. A source is *ordered*
if it has the order of the list. An image's *place* is its position in that order.

The planner has no statistics. It reads a *sample* of each source's next keys, which cost far less than images:

- If a sample reaches the end of its source, the smallest such source wins. If that source is not ordered, its images
  are read and sorted.
- Otherwise the ordered source wins whose sample got furthest, since it has the fewest images on the way.

If the winner then yields many images that don't match, the planner chooses again, from larger samples. So a page costs
a small multiple of what the best source would have cost.
"""

import heapq
from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import chain, islice
from operator import itemgetter

from zonegw.access.identity import Identity
from zonegw.database import listing, repair, schema, terms, withdrawals
from zonegw.database.catalogue import key_of
from zonegw.database.listing import Entry, Range, SortKey
from zonegw.database.store import Txn, pages, u64, uuid_text
from zonegw.database.table import NumberKey
from zonegw.images import substitutes
from zonegw.images.images import Images
from zonegw.images.query import ListKey, ListQuery
from zonegw.images.turns import Turn
from zonegw.records import Image

# The keys in the first sample of a source, and the factor by which samples grow.
SAMPLE_KEYS_MIN = 32
_SAMPLE_GROWTH = 4
# This bounds the memory of a plan, at about 2 MiB.
_SAMPLE_KEYS_MAX = 8192
# So many rows take a fraction of a time slice.
_ROWS_AT_ONCE = 128
# Each range costs a search in every time slice. A filter with more values is no source, nor are further filters.
_RANGES_MAX = 64
_SOURCES_MAX = 8
# An image that clients see with one of these statuses is stored with it.
_STORED_STATUSES = frozenset({"active", "queued"})


@dataclass(frozen=True, slots=True)
class _Source:
    """Ranges of the indexes that contain all images of a list. `ranges` is None for the table of image numbers.

    `order` is the sort key by which the ranges are ordered. A source `is_scoped` if it has only images of the list's
    scopes. It `is_exact` unless it can lack images that clients see with other attributes than the stored ones.
    """

    ranges: list[Range] | None
    order: ListKey
    is_scoped: bool = True
    is_exact: bool = True


class Plan:
    """Yields the candidates for one page of a list, in the order of `sort`, from the cheapest source known so far.

    The reader calls `revise` whenever `is_due`, reads `entries`, and passes each UUID to `read`.
    """

    def __init__(
        self, images: Images, who: Identity, query: ListQuery, scopes: list[bytes], sort: ListKey, *, reverse: bool
    ) -> None:
        self._images = images
        self._who = who
        self._query = query
        self._scopes = scopes
        self._sort = sort
        self._reverse = reverse
        self._sources = _sources(images, who, query, scopes, sort)
        # None once all remaining candidates are in `_loaded`.
        self._source: _Source | None = self._sources[-1]
        # The places of the candidates that were read in advance, by UUID. They replace the source's entries.
        self._loaded: dict[str, bytes] = {}
        self._ordered: list[Entry] = []
        self._checks_scopes = False
        self._checks_places = False
        self._sample_keys = SAMPLE_KEYS_MIN
        self._misses_left = 0

    def place(self, image: Image) -> bytes:
        """Return the image's position in the order of the list."""
        return u64(image["number"] or 0) if self._sort == "number" else listing.sort_position(image, self._sort)

    # Reading.

    def entries(self, txn: Txn, after: bytes | None) -> Iterator[Entry]:
        """Iterate over (place, UUID) of the candidates after the place `after`."""
        source = self._source
        self._checks_places = repair.is_due(txn)  # the index may have stale entries
        self._checks_scopes = self._checks_places or source is None or not source.is_scoped or bool(self._loaded)
        entries = iter(()) if source is None else self._walk(txn, source, after)
        if self._loaded:
            others = (entry for entry in entries if entry[1] not in self._loaded)
            entries = iter(heapq.merge(others, self._loaded_after(after), reverse=self._reverse))
        return substitutes.merged(entries, self._query, self.place, reverse=self._reverse, after=after)

    def read(self, txn: Txn, place: bytes, uuid: str) -> tuple[Image, Image] | None:
        """Return a candidate as it is stored and as clients see it, or None if it doesn't belong in the list."""
        found = read_if_listed(
            self._images, txn, self._who, self._query, uuid, self._scopes if self._checks_scopes else None
        )
        if found is None or (self._checks_places and self.place(found[0]) != place):
            self._misses_left -= 1
            return None
        return found

    def is_marker(self, txn: Txn, uuid: str) -> bool:
        """Return whether the client may name this candidate as a marker, although it may not be in the list."""
        image = substitutes.read(self._images, txn, self._query, uuid)
        return image is not None and listing.is_in(image, self._scopes, self._images.zone)

    def _walk(self, txn: Txn, source: _Source, after: bytes | None) -> Iterator[Entry]:
        # Ascending where the order is free, so that an update between two time slices can't hide an image.
        reverse = self._reverse and source.order == self._sort
        if source.ranges is None:
            return self._images.catalogue.walk_numbers(txn, reverse=reverse, after=after)
        return listing.merge(txn, source.ranges, reverse=reverse, after=after)

    def _loaded_after(self, after: bytes | None) -> Iterator[Entry]:
        ordered = self._ordered
        if self._reverse:
            end = len(ordered) if after is None else bisect_left(ordered, after, key=itemgetter(0))
            return reversed(ordered[:end])
        return iter(ordered[0 if after is None else bisect_right(ordered, after, key=itemgetter(0)) :])

    # Choosing.

    def is_due(self) -> bool:
        """Return whether another source may be cheaper than the present one."""
        return self._misses_left <= 0 and len(self._sources) > 1

    async def revise(self, after: bytes | None, turn: Turn) -> None:
        """Choose the source of the candidates after the place `after`. This may give way to other requests."""
        smallest: tuple[_Source, list[Entry]] | None = None
        reaches: dict[bytes, _Source] = {}
        for source in self._sources:
            keys_max = self._sample_keys if smallest is None else len(smallest[1])
            is_ordered = source.order == self._sort
            sample = await self._sample(source, after if is_ordered else None, keys_max, turn)
            if len(sample) < keys_max:
                smallest = source, sample
            elif is_ordered and sample:
                reaches.setdefault(sample[-1][0], source)
        self._misses_left = self._sample_keys
        self._sample_keys = min(_SAMPLE_GROWTH * self._sample_keys, _SAMPLE_KEYS_MAX)
        if smallest is None:
            await self._use(reaches[min(reaches) if self._reverse else max(reaches)], [], turn)
        else:
            await self._use(*smallest, turn)
            self._sources = []

    async def _sample(self, source: _Source, after: bytes | None, keys_max: int, turn: Turn) -> list[Entry]:
        sample: list[Entry] = []
        while (wanted := min(keys_max - len(sample), _ROWS_AT_ONCE)) > 0:
            part = list(islice(self._walk(self._images.store.committed(), source, after), wanted))
            sample += part
            if turn.is_over():
                await turn.give_way()
            if len(part) < wanted:
                break
            after = part[-1][0]
        return sample

    async def _use(self, source: _Source, entries: list[Entry], turn: Turn) -> None:
        """Read from `source` from now on. Unless it is ordered, `entries` must be all of its entries."""
        if source is self._source:
            return
        uuids = set() if source.is_exact else await _changed_for_clients(self._images, turn)
        self._source = source if source.order == self._sort else None
        if self._source is None:
            uuids.update(uuid for _, uuid in entries)
        self._loaded = {}
        await turn.apply(self._load, uuids)
        self._ordered = sorted((place, uuid) for uuid, place in self._loaded.items())

    def _load(self, uuid: str) -> None:
        txn = self._images.store.committed()
        found = read_if_listed(self._images, txn, self._who, self._query, uuid, self._scopes)
        if found is None:
            return
        place = self.place(found[0])
        # Of two images with one number, only the one that the number leads to has a place.
        if self._sort != "number" or txn.get(schema.NUMBERS, NumberKey(place)) == key_of(uuid):
            self._loaded[uuid] = place


def read_if_listed(
    images: Images, txn: Txn, who: Identity, query: ListQuery, uuid: str, scopes: list[bytes] | None
) -> tuple[Image, Image] | None:
    """Return the image as it is stored and as clients see it if it belongs in the list, and otherwise None.

    Pass the list's `scopes` if the image was not found by walking them, so that they are checked too.
    """
    image = substitutes.read(images, txn, query, uuid)
    if image is None:
        return None
    shown = images.activity.present_committed(image)
    if not query.matches(shown) or not images.may_list(who, image):
        return None
    return (image, shown) if scopes is None or listing.is_in(image, scopes, images.zone) else None


async def _changed_for_clients(images: Images, turn: Turn) -> set[str]:
    """Return the images whose status, size, owner or visibility may differ between the index and what clients see.

    The causes are uploads and imports, withdrawals, and access caps.
    """
    store = images.store
    uuids = {*images.activity.incomplete_committed(), *withdrawals.uuids(store.committed())}
    for rows in pages(store.committed, schema.ACCESS_CAPS, _ROWS_AT_ONCE):
        txn = store.committed()
        uuids.update(uuid_text(key) for key, row in rows if "epoch" in txn.decode(schema.ACCESS_CAPS, key, row))
        if turn.is_over():
            await turn.give_way()
    return uuids


def _sources(images: Images, who: Identity, query: ListQuery, scopes: list[bytes], sort: ListKey) -> list[_Source]:
    """Return the sources of a list. Those that are usually small come first. The last is ordered and exact."""
    index: SortKey = "created_at" if sort == "number" else sort
    whole = _Source(listing.whole(scopes, index), index)
    narrower = chain(
        _by_values(query, scopes, sort),
        _by_terms(images, who, query),
        _by_bounds(query, scopes),
        _by_scopes(query, scopes, index),
    )
    usable = (source for source in narrower if len(source.ranges or ()) <= _RANGES_MAX)
    sources = [*islice(usable, _SOURCES_MAX), whole]
    return [*sources, _Source(None, "number", is_scoped=False)] if sort == "number" else sources


def _by_values(query: ListQuery, scopes: list[bytes], sort: ListKey) -> Iterator[_Source]:
    """Yield a source for each filter that names values of a sort key, such as `name=in:a,b`."""
    for key, values in query.values.items():
        if len(values) <= _RANGES_MAX:
            order = key if key == sort else "created_at"
            is_exact = key != "status" or values <= _STORED_STATUSES
            yield _Source(listing.with_values(scopes, key, values, order), order, is_exact=is_exact)


def _by_bounds(query: ListQuery, scopes: list[bytes]) -> Iterator[_Source]:
    """Yield a source for each sort key of which the filters give bounds, such as `updated_at=gt:TIME`."""
    for key, (low, high) in query.bounds.items():
        yield _Source(listing.between(scopes, key, low, high), key, is_exact=key != "size")


def _by_terms(images: Images, who: Identity, query: ListQuery) -> Iterator[_Source]:
    """Yield a source for each filter by a term.

    A property that the client may not read gives none, because the duration of the list would reveal its values.
    """
    readable = (pair for pair in query.properties if images.protections.allows("read", who, pair[0]))
    filters = [[terms.scope(name, value)] for name, value in readable if name in terms.PROPERTIES] + query.terms
    by_visibility = terms.BY_VISIBILITY.get(query.visibility or "")
    if by_visibility is not None:
        filters.append([by_visibility])
    if filters and terms.is_complete(images.store.committed()):
        for scopes in filters:
            ranges = listing.of_terms(_in_zones(scopes, query))
            yield _Source(ranges, "created_at", is_scoped=False, is_exact=scopes != [by_visibility])


def _by_scopes(query: ListQuery, scopes: list[bytes], index: SortKey) -> Iterator[_Source]:
    """Yield a source for each filter that has a scope of its own, unless that is the list's only scope."""
    others = {"public": [listing.PUBLIC], "community": [listing.COMMUNITY]}.get(query.visibility or "", [])
    if query.owner is not None:
        others.append(listing.owner_scope(query.owner))
    for scope in others:
        if (narrower := _in_zones([scope], query)) != scopes:
            yield _Source(listing.whole(narrower, index), index, is_scoped=False, is_exact=scope == listing.PUBLIC)


def _in_zones(scopes: list[bytes], query: ListQuery) -> list[bytes]:
    return listing.with_unlisted(scopes) if query.all_zones else scopes
