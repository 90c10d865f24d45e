"""Reads one page of the list of images that a client may see.

A `plans.Plan` yields candidates in order. A page ends when it is full, and may end early if it has an image and
`list_scan_max` rows were read. It then has a marker for the next page. Other requests can run after each batch of rows,
so each batch is read from a new view of the catalogue. An image's *place* is its position in an index. A *scope* is a
section of an index, such as the public images or those of one owner.
"""

from collections.abc import AsyncIterator
from dataclasses import dataclass, replace
from functools import partial
from operator import itemgetter

from raftreg.listeners import responses, time_slices
from zonegw.access import server_records, visibility
from zonegw.access.identity import Identity
from zonegw.config.limits import Limits
from zonegw.database import listing, markers
from zonegw.database.listing import SortKey
from zonegw.database.store import Txn
from zonegw.errors import BadRequest
from zonegw.images import substitutes
from zonegw.images.images import Images
from zonegw.images.plans import Listed, Plan, reader
from zonegw.images.query import ListKey, ListQuery
from zonegw.images.reads import is_uuid
from zonegw.records import Image

# A suffix for a sort value. The result sorts after every place with this value, because the creation time and UUID in a
# place are shorter.
_AFTER_ALL = b"\xff" * (listing.TIE_BREAKER_BYTES + 1)
# How many images are read from one view of the catalogue before they are filtered.
_READ_AHEAD = 32
_READS_MAX = 3
_TOO_FEW = "the list had to scan too many images to fill a page: filter by name or owner, or sort by another key"


@dataclass(frozen=True, slots=True)
class Page:
    """One page of an image list, in the requested order.

    `next_marker` is None if the list is known to end here. Otherwise `end` is the index position at which the page
    ended, if it was read in the order of an index. `size` is the approximate size of the images in bytes.
    """

    images: list[Image]
    next_marker: str | None
    end: bytes | None = None
    size: int = 0


async def read_page(images: Images, who: Identity, query: ListQuery) -> Page:
    """Return one page of the images that match `query`. It can be shorter than the limit even if more images follow.

    A page that grows large waits for memory. Raises BadRequest if the marker is not an image that `who` can see, or
    could see before it was deleted.
    """
    images.policy.require("get_images", who)
    images.require_catalogue(images.store.committed())
    if not all(images.protections.allows("read", who, name) for name, _ in query.properties):
        # No image matches a property that this client may not read. The search still runs, so that its duration reveals
        # nothing.
        query = replace(query, predicates=[*query.predicates, lambda image: False])
    if guarded := [name for name, _ in query.properties if server_records.may_be_hidden(name)]:
        query = replace(query, predicates=[*query.predicates, partial(_shows_all, who, guarded)])
    if query.visibility is None:
        # Otherwise anybody could put an image of any name into an administrator's list.
        project = who.project
        mine = lambda image: image["visibility"] != "community" or image["owner"] == project  # noqa: E731
        query = replace(query, predicates=[*query.predicates, mine])
    scopes = scopes_for(who, query)
    # A page is read from several views. If a name moves to another build in between, the page could lack the name,
    # or show it on an image without data.
    for _ in range(_READS_MAX):
        query.substitutes = substitutes.substitutes_for(images, who, query, scopes)
        stand_ins = images.predecessors.stand_ins(who)
        page = await _collect(images, who, query, scopes)
        if stand_ins == images.predecessors.stand_ins(who):
            break
    if images.protections.reads_all(who) and not server_records.hides_any(who, page.images):
        return page
    shown = await time_slices.apply(lambda image: images.readable(who, image), page.images)
    return Page(shown, page.next_marker, page.end, page.size)


def _shows_all(who: Identity, names: list[str], image: Image) -> bool:
    return not any(server_records.hides(who, image, name) for name in names)


async def read_full_page(images: Images, who: Identity, query: ListQuery) -> list[Image]:
    """Return a page of images that is shorter than the limit only if it is the last page, as v1 clients expect.

    Raises BadRequest if too many images must be scanned, or if the page would be too large.
    """
    found: list[Image] = []
    size = 0
    for _ in range(images.limits.list_full_scans_max):
        part = await read_page(images, who, replace(query, limit=query.limit - len(found)))
        found += part.images
        size += part.size
        if size > images.limits.page_max_bytes:
            raise BadRequest("the images of this page have too many properties: ask for fewer images with limit")
        if part.next_marker is None or len(found) >= query.limit:
            return found
        if size > responses.UNRESERVED_BYTES:
            await responses.reserve(images.limits.page_max_bytes)
        marker = part.next_marker if part.end is None else None
        query = replace(query, marker=marker, marker_number=None, after=part.end)
    raise BadRequest(_TOO_FEW)


async def _collect(images: Images, who: Identity, query: ListQuery, scopes: list[bytes]) -> Page:
    if query.limit == 0:
        return Page([], None)
    if query.number is not None:
        return _page_by_number(images, who, query, scopes)
    if query.uuids is not None:
        return await _page_by_uuids(images, who, query, scopes)
    sort, reverse = query.sort[0]
    plan = Plan(images, who, query, scopes, sort, reverse=reverse)
    read = _page_in_order if _has_index(query) else _sorted_page
    return await read(images, who, query, plan)


def _page_by_number(images: Images, who: Identity, query: ListQuery, scopes: list[bytes]) -> Page:
    """Return a page with the image that has the number `query.number`, or an empty page if that doesn't match."""
    txn = images.store.committed()
    image = images.catalogue.by_number(txn, query.number or 0)
    found = None if image is None else reader(images, txn, who, query, scopes)(image["uuid"])
    return Page([found[1]] if found and found[1]["uuid"] != query.marker else [], None)


async def _page_by_uuids(images: Images, who: Identity, query: ListQuery, scopes: list[bytes]) -> Page:
    """Return a page of the images that the query selects by UUID, as the queries of `openstack server list` do."""
    candidates = _Candidates(query, _marker_image(images, images.store.committed(), who, query), images.limits)
    for uuid in filter(is_uuid, query.uuids or ()):
        txn = images.store.committed()
        if (pair := reader(images, txn, who, query, scopes)(uuid)) is not None:
            await candidates.add(*pair)
        if time_slices.is_over():
            await time_slices.give_way()
    found = await candidates.page()
    return Page(found, found[-1]["uuid"] if candidates.fill_a_page() else None, size=candidates.size)


def _has_index(query: ListQuery) -> bool:
    """Return whether the index of the query's first sort key has the query's whole order.

    An index orders images with equal values by creation time and ID, so it also serves a sort by its key followed by
    those two.
    """
    first, descending = query.sort[0]
    order = [(key, descending) for key in dict.fromkeys([first, "created_at", "id"])]
    return first == "number" or query.sort == order[: len(query.sort)]


def scopes_for(who: Identity, query: ListQuery) -> list[bytes]:
    """Return the scopes (sections of the catalogue's indexes) that contain every image that the query may list."""
    scopes = _scopes_here(who, query)
    return listing.with_unlisted(scopes) if query.all_zones else scopes


def _scopes_here(who: Identity, query: ListQuery) -> list[bytes]:
    if who.is_admin and not query.as_project:
        return [listing.ALL] if query.owner is None else [listing.owner_scope(query.owner)]
    own = listing.owner_scope(who.project)
    if query.owner == who.project:
        return [own]
    shared = [listing.member_scope(who.project, status) for status in query.member_statuses]
    return {
        "public": [listing.PUBLIC],
        "community": [listing.COMMUNITY],
        "private": [own],
        "shared": [own, *shared],
        "all": [listing.PUBLIC, listing.COMMUNITY, own, *shared],
    }.get(query.visibility or "", [listing.PUBLIC, own, *shared])


def _marker_image(images: Images, txn: Txn, who: Identity, query: ListQuery) -> Image | None:
    if query.marker_number is not None:
        image = images.catalogue.by_number(txn, query.marker_number) or markers.find(txn, query.marker_number)
    elif query.marker is not None:
        image = query.substitutes.get(query.marker) or images.catalogue.get_cached(txn, query.marker)
        image = image or markers.find(txn, query.marker)
    else:
        return None
    if image is None or not visibility.may_see(who, image):
        raise BadRequest(f"Marker {query.marker or query.marker_number} is not the ID of an image that you can see")
    return query.substitutes.get(image["uuid"]) or image


async def _page_in_order(images: Images, who: Identity, query: ListQuery, plan: Plan) -> Page:
    """Return a page of a list whose order is that of the plan's candidates."""
    limits = images.limits
    mark = _marker_image(images, images.store.committed(), who, query)
    after = plan.place(mark) if mark else query.after
    found: list[Image] = []
    scanned = size = 0
    pauses_at_bytes = responses.UNRESERVED_BYTES
    while True:
        if size > pauses_at_bytes:
            await responses.reserve(limits.page_max_bytes)
            pauses_at_bytes = limits.page_max_bytes
        if plan.is_due():
            await plan.revise(after)
        txn = images.store.committed()
        candidates = plan.candidates(txn, after)
        for after, uuid, pair in candidates:
            scanned += 1
            if pair is not None:
                found.append(pair[1])
                size += _size(pair[1])
                if len(found) >= query.limit or size >= limits.page_max_bytes:
                    return Page(found, uuid, after, size)
            if scanned >= limits.list_scan_max and _must_end_early(found, scanned, limits):
                return Page(found, uuid if plan.is_marker(txn, uuid) else found[-1]["uuid"], after, size)
            if time_slices.is_over() or size > pauses_at_bytes or (pair is None and plan.is_due()):
                break
        else:
            return Page(found, None, size=size)
        del candidates
        if time_slices.is_over():
            await time_slices.give_way()


def _must_end_early(found: list[Image], scanned: int, limits: Limits) -> bool:
    """Return whether a page must end early because `list_scan_max` images were scanned.

    An empty page never ends early, because some clients take it for the end of the list. Raises BadRequest if the page
    is still empty after `list_full_scans_max` times as many images.
    """
    if not found and scanned >= limits.list_scan_max * limits.list_full_scans_max:
        raise BadRequest(_TOO_FEW)
    return bool(found) and scanned >= limits.list_scan_max


def _size(image: Image) -> int:
    """Estimate the bytes that the image takes in memory and in a response, from its properties and tags."""
    properties = image["properties"]
    return 1024 + len("".join([*properties, *properties.values(), *image["tags"]]))


async def _sorted_page(images: Images, who: Identity, query: ListQuery, plan: Plan) -> Page:
    """Return a page in an order that no index provides, by sorting in memory.

    Images are read in the order of the first sort key, until the page is full and that key's value changes. Only images
    that can still be on the page stay in memory.
    """
    limits = images.limits
    mark = _marker_image(images, images.store.committed(), who, query)
    candidates = _Candidates(query, mark, limits)
    scanned = 0
    current = None
    async for value, pair in _by_first_key(images, query, plan, mark):
        if value != current and (candidates.fill_a_page() or scanned >= limits.list_scan_max):
            found = await candidates.page()
            if candidates.fill_a_page() or _must_end_early(found, scanned, limits):
                return Page(found, found[-1]["uuid"], size=candidates.size)
        scanned += 1
        current = value
        if scanned > limits.list_scan_max * limits.list_full_scans_max:
            raise BadRequest(
                f"this sort order must scan {scanned} or more images for one page: sort by another key first"
            )
        if pair is not None:
            await candidates.add(*pair)
    found = await candidates.page()
    return Page(found, found[-1]["uuid"] if candidates.fill_a_page() else None, size=candidates.size)


class _Candidates:
    """A bounded collection of the images that may belong on the page after the marker image `mark`.

    Each image is kept both as it is stored, for sorting, and as the client sees it.
    """

    def __init__(self, query: ListQuery, mark: Image | None, limits: Limits) -> None:
        self._query = query
        self._mark = mark
        self._limits = limits
        self._images: dict[str, Listed] = {}
        self.size = 0

    def fill_a_page(self) -> bool:
        return len(self._images) >= self._query.limit or self.size >= self._limits.page_max_bytes

    async def add(self, image: Image, shown: Image) -> None:
        if self._mark is None or image["uuid"] != self._mark["uuid"]:
            self._images[image["uuid"]] = image, shown
            self.size += _size(image)
        # Allow at least two pages, so that each sort drops half of the candidates.
        count_max = max(self._limits.list_group_max, 2 * self._query.limit)
        size_max = max(self._limits.list_group_max_bytes, 2 * self._limits.page_max_bytes)
        if self.size > responses.UNRESERVED_BYTES:
            await responses.reserve(size_max)
        if len(self._images) >= count_max or self.size >= size_max:
            await self.page()

    async def page(self) -> list[Image]:
        """Sort the candidates, return the first page after the marker, and drop the other candidates."""
        known = self._images
        marks = [self._mark] if self._mark else []
        ordered = await sort_images([*marks, *(image for image, _ in known.values())], self._query.sort)
        start = next((place + 1 for place, image in enumerate(ordered) if image is self._mark), 0)
        self._images = {}
        self.size = 0
        for image in ordered[start:]:
            if self.fill_a_page():
                break
            self._images[image["uuid"]] = known[image["uuid"]]
            self.size += _size(image)
        return [shown for _, shown in self._images.values()]


async def _by_first_key(
    images: Images, query: ListQuery, plan: Plan, mark: Image | None
) -> AsyncIterator[tuple[bytes, Listed | None]]:
    """Yield the candidates in the order of the first sort key, starting at the value of the marker image `mark`.

    Each item is the encoded value of that key, and the image if it is in the list. The image has the status at the
    time of reading, because an upload may end before the page is complete.
    """
    after = _before_group_of(mark, query) if mark else None
    while True:
        if plan.is_due():
            await plan.revise(after)
        read = []
        for place, _, pair in plan.candidates(images.store.committed(), after):
            after = place
            read.append((place[: -listing.TIE_BREAKER_BYTES], pair))
            if len(read) >= _READ_AHEAD or time_slices.is_over():
                break
        if not read:
            return
        for item in read:
            yield item
        if time_slices.is_over():
            await time_slices.give_way()


def _first_key(query: ListQuery) -> tuple[SortKey, bool]:
    sort, reverse = query.sort[0]
    if sort == "number":
        raise AssertionError("a sort by image number must use its index, and never sorts in memory")
    return sort, reverse


def _before_group_of(image: Image, query: ListQuery) -> bytes:
    """Return the index position at which the list reaches the images that share this image's first sort value."""
    sort, reverse = _first_key(query)
    value = listing.sort_value(image, sort)
    return value + _AFTER_ALL if reverse else value


async def sort_images(group: list[Image], sort: list[tuple[ListKey, bool]]) -> list[Image]:
    """Sort images by several keys, each with its direction. Break ties by creation time and ID, in the last direction.

    This doesn't use a thread, which would hold the GIL for milliseconds whenever the event loop reads a row or a
    socket.
    """
    descending = sort[-1][1]
    ties: list[tuple[ListKey, bool]] = [(key, descending) for key in ("created_at", "id") if key not in dict(sort)]
    for key, backwards in reversed([*sort, *ties]):
        group = _sorted_by(group, key, descending=backwards)
        if time_slices.is_over():
            await time_slices.give_way()
    return group


def _sorted_by(group: list[Image], key: ListKey, *, descending: bool) -> list[Image]:
    """Return the images sorted by one key. A missing value counts as smaller than all others."""
    value_of = itemgetter("uuid" if key == "id" else key)
    missing = [image for image in group if value_of(image) is None]
    known = [image for image in group if value_of(image) is not None] if missing else list(group)
    known.sort(key=value_of, reverse=descending)
    return known + missing if descending else missing + known
