"""Chooses the part of the catalogue's indexes from which a page of a list is read.

A *source* is a set of index ranges that contains every image of the list. The list's scopes are always a source. Each
filter with an index gives another, such as the images with one name, one tag or a recent update. A source is *ordered*
if it has the order of the list. An image's *place* is its position in that order.

The planner has no statistics. It begins with the ordered source that is usually the smallest. If several candidates
don't match, it reads a *sample* of each source's next keys, which cost far less than images:

- If a sample reaches the end of its source, the smallest such source wins. If that source is not ordered, its images
  are read and sorted.
- Otherwise the ordered source wins whose sample got furthest, since it has the fewest images on the way.

If the winner then yields many images that don't match, the planner chooses again, from larger samples. So a page costs
a small multiple of what the best source would have cost.
"""

import heapq
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator
from functools import partial
from itertools import chain, islice
from operator import itemgetter
from typing import NamedTuple

from raftreg.listeners import time_slices
from zonegw.access import visibility
from zonegw.access.identity import Identity
from zonegw.database import listing, repair, schema, terms, withdrawals
from zonegw.database.catalogue import key_of
from zonegw.database.listing import Entry, Range, SortKey
from zonegw.database.store import Txn, pages, u64, uuid_text
from zonegw.database.table import NumberKey
from zonegw.images import substitutes
from zonegw.images.images import Images
from zonegw.images.query import ListKey, ListQuery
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

Listed = tuple[Image, Image]
"""An image of a list: as it is stored, and as clients see it."""


class _Source(NamedTuple):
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

    The reader iterates over `candidates`, and calls `revise` whenever `is_due`.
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
        first = next(source for source in self._sources if source.order == sort and source.is_exact)
        # None once all remaining candidates are in `_loaded`.
        self._source: _Source | None = first
        # The places of the candidates that were read in advance, by UUID. They replace the source's entries.
        self._loaded: dict[str, bytes] = {}
        self._ordered: list[Entry] = []
        self._sample_keys = SAMPLE_KEYS_MIN
        self._misses_left = SAMPLE_KEYS_MIN // _SAMPLE_GROWTH

    def place(self, image: Image) -> bytes:
        """Return the image's position in the order of the list."""
        return u64(image["number"] or 0) if self._sort == "number" else listing.sort_position(image, self._sort)

    # Reading.

    def candidates(self, txn: Txn, after: bytes | None) -> Iterator[tuple[bytes, str, Listed | None]]:
        """Yield the place and UUID of each candidate after the place `after`, and its image if that is in the list."""
        source = self._source
        may_be_stale = repair.is_due(txn)
        is_scoped = source is not None and source.is_scoped and not self._loaded and not may_be_stale
        read = reader(self._images, txn, self._who, self._query, None if is_scoped else self._scopes)
        for place, uuid in self._entries(txn, after):
            found = read(uuid)
            if found is None or (may_be_stale and self.place(found[0]) != place):
                self._misses_left -= 1
                found = None
            yield place, uuid, found

    def _entries(self, txn: Txn, after: bytes | None) -> Iterator[Entry]:
        entries = iter(()) if self._source is None else self._walk(txn, self._source, after)
        if self._loaded:
            others = (entry for entry in entries if entry[1] not in self._loaded)
            entries = iter(heapq.merge(others, self._loaded_after(after), reverse=self._reverse))
        return substitutes.merged(entries, self._query, self.place, reverse=self._reverse, after=after)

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

    async def revise(self, after: bytes | None) -> None:
        """Choose the source of the candidates after the place `after`. This may give way to other requests."""
        smallest: tuple[_Source, list[Entry]] | None = None
        reaches: dict[bytes, _Source] = {}
        for source in self._sources:
            keys_max = self._sample_keys if smallest is None else len(smallest[1])
            is_ordered = source.order == self._sort
            sample = await self._sample(source, after if is_ordered else None, keys_max)
            if len(sample) < keys_max:
                smallest = source, sample
            elif is_ordered and sample:
                reaches.setdefault(sample[-1][0], source)
        self._misses_left = self._sample_keys
        self._sample_keys = min(_SAMPLE_GROWTH * self._sample_keys, _SAMPLE_KEYS_MAX)
        if smallest is None:
            await self._use(reaches[min(reaches) if self._reverse else max(reaches)], [])
        else:
            await self._use(*smallest)
            self._sources = []

    async def _sample(self, source: _Source, after: bytes | None, keys_max: int) -> list[Entry]:
        sample: list[Entry] = []
        while (wanted := min(keys_max - len(sample), _ROWS_AT_ONCE)) > 0:
            part = list(islice(self._walk(self._images.store.committed(), source, after), wanted))
            sample += part
            if time_slices.is_over():
                await time_slices.give_way()
            if len(part) < wanted:
                break
            after = part[-1][0]
        return sample

    async def _use(self, source: _Source, entries: list[Entry]) -> None:
        """Read from `source` from now on. Unless it is ordered, `entries` must be all of its entries."""
        if source is self._source:
            return
        uuids = set() if source.is_exact else await _changed_for_clients(self._images)
        self._source = source if source.order == self._sort else None
        if self._source is None:
            uuids.update(uuid for _, uuid in entries)
        self._loaded = {}
        await time_slices.apply(self._load, uuids)
        self._ordered = sorted((place, uuid) for uuid, place in self._loaded.items())

    def _load(self, uuid: str) -> None:
        txn = self._images.store.committed()
        found = reader(self._images, txn, self._who, self._query, self._scopes)(uuid)
        if found is None:
            return
        place = self.place(found[0])
        # Of two images with one number, only the one that the number leads to has a place.
        if self._sort != "number" or txn.get(schema.NUMBERS, NumberKey(place)) == key_of(uuid):
            self._loaded[uuid] = place


def reader(
    images: Images, txn: Txn, who: Identity, query: ListQuery, scopes: list[bytes] | None
) -> Callable[[str], Listed | None]:
    """Return a function that reads the image with a UUID from `txn`, and returns None unless it belongs in the list.

    Pass the list's `scopes` if the UUIDs are not found by walking them, so that they are checked too.
    """
    get = partial(substitutes.read, images, txn, query)
    if not query.substitutes:
        get = partial(images.catalogue.get_cached, txn)
    present = images.activity.present_committed
    is_allowed = images.policy.allows_each("get_image", who)

    def read(uuid: str) -> Listed | None:
        image = get(uuid)
        if image is None:
            return None
        shown = present(image)
        if not (query.matches(shown) and visibility.may_see(who, image) and is_allowed(image)):
            return None
        return (image, shown) if scopes is None or listing.is_in(image, scopes, images.zone) else None

    return read


async def _changed_for_clients(images: Images) -> set[str]:
    """Return the images whose status, size, owner or visibility may differ between the index and what clients see.

    The causes are uploads and imports, withdrawals, and access caps.
    """
    store = images.store
    uuids = {*images.activity.incomplete_committed(), *withdrawals.uuids(store.committed())}
    for rows in pages(store.committed, schema.ACCESS_CAPS, _ROWS_AT_ONCE):
        txn = store.committed()
        uuids.update(uuid_text(key) for key, row in rows if "epoch" in txn.decode(schema.ACCESS_CAPS, key, row))
        if time_slices.is_over():
            await time_slices.give_way()
    return uuids


def _sources(images: Images, who: Identity, query: ListQuery, scopes: list[bytes], sort: ListKey) -> list[_Source]:
    """Return the sources of a list. Those that are usually small come first. The last is ordered and exact."""
    index: SortKey = "created_at" if sort == "number" else sort
    whole = _Source(listing.whole(scopes, index), index)
    complete = [whole, _Source(None, "number", is_scoped=False)] if sort == "number" else [whole]
    if not query.has_filters():
        return complete
    narrower = chain(
        _by_values(query, scopes, sort, ["name"]),
        _by_terms(images, who, query),
        _by_bounds(query, scopes),
        _by_scopes(query, scopes, index),
        _by_values(query, scopes, sort, ["disk_format", "container_format", "status"]),
    )
    usable = (source for source in narrower if len(source.ranges or ()) <= _RANGES_MAX)
    return [*islice(usable, _SOURCES_MAX), *complete]


def _by_values(query: ListQuery, scopes: list[bytes], sort: ListKey, keys: list[SortKey]) -> Iterator[_Source]:
    """Yield a source for each filter that names values of one of `keys`, such as `name=in:a,b`."""
    for key in keys:
        values = query.values.get(key)
        if values is not None and len(values) <= _RANGES_MAX:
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
    readable = {name: value for name, value in query.properties if images.protections.allows("read", who, name)}
    filters = [[scope] for scope in terms.of_properties(readable)] + query.terms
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
