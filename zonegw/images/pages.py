"""Lists: one page of the images that a client may see.

The indexes of the catalogue give candidates in order. A page ends when it is full or `list_scan_max` rows were read,
and says where the next one starts. After each chunk of rows other requests can run, so each chunk is read from a new
view of the catalogue.
"""

from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass, replace
from operator import itemgetter

from zonegw.access import visibility
from zonegw.access.identity import Identity
from zonegw.config.limits import Limits
from zonegw.database import listing, markers
from zonegw.database.listing import SortKey
from zonegw.database.store import Txn, u64
from zonegw.errors import BadRequest
from zonegw.images import substitutes
from zonegw.images.images import Images, is_uuid
from zonegw.images.query import ListKey, ListQuery
from zonegw.images.turns import Turn
from zonegw.records import Image

# Appended to a value: sorts after every place with this value, since creation time and UUID are shorter.
_AFTER_ALL = b"\xff" * 25
# Images that are read from one view before they are looked at.
_READ_AHEAD = 32
_READS_MAX = 3
_TOO_FEW = "too few images match: filter by name or owner, or sort by another key"


@dataclass(frozen=True, slots=True)
class Page:
    """Images in order. `next_marker` is None after the last image; `end` is its place, if the page was read from an
    index in its order. `size` is about the bytes of the images."""

    images: list[Image]
    next_marker: str | None
    end: bytes | None = None
    size: int = 0


async def read_page(images: Images, who: Identity, query: ListQuery) -> Page:
    """One page, which can be shorter than the limit; call it in a block of `Turns.listing`. Raises BadRequest if the
    marker is not an image that `who` sees, or saw until it was deleted."""
    images.policy.require("get_images", who)
    images.require_catalogue(images.store.committed())
    if not all(images.protections.allows("read", who, name) for name, _ in query.properties):
        # For this client no image has the property. The search is the same, so that its duration tells nothing.
        query = replace(query, predicates=[*query.predicates, lambda image: False])
    if query.visibility is None:
        # Otherwise anybody could put an image of any name into an administrator's list.
        project = who.project
        mine = lambda image: image["visibility"] != "community" or image["owner"] == project  # noqa: E731
        query = replace(query, predicates=[*query.predicates, mine])
    async with images.turns.reading(who.project) as turn:
        # A page spans several views. A name that has moved between them would be missing, or lead to no data.
        for _ in range(_READS_MAX):
            query.substitutes = substitutes.substitutes_for(images, who, query, scopes_for(who, query))
            stand_ins = images.predecessors.stand_ins(who)
            found = await _collect(images, who, query, turn)
            if stand_ins == images.predecessors.stand_ins(who):
                break
        if images.protections.reads_all(who):
            return found
        shown = await turn.apply(lambda image: images.readable(who, image), found.images)
    return Page(shown, found.next_marker, found.end, found.size)


async def read_full_page(images: Images, who: Identity, query: ListQuery) -> list[Image]:
    """A page that is shorter than the limit only if it is the last one, as clients of v1 expect. Raises BadRequest if
    this takes reading too many images."""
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
        marker = part.next_marker if part.end is None else None
        query = replace(query, marker=marker, marker_number=None, after=part.end)
    raise BadRequest(_TOO_FEW)


async def _collect(images: Images, who: Identity, query: ListQuery, turn: Turn) -> Page:
    if query.limit == 0:
        return Page([], None)
    if query.number is not None:
        return _numbered_page(images, who, query)
    scopes = scopes_for(who, query)
    if query.uuids is not None:
        return await _named_page(images, who, query, scopes, turn)
    index = index_for(query)
    if index is None:
        return await _sorted_page(images, who, query, scopes, turn)
    return await _walked_page(images, who, query, scopes, turn, *index)


def _numbered_page(images: Images, who: Identity, query: ListQuery) -> Page:
    """The image with the number, if the query matches it."""
    txn = images.store.committed()
    image = images.catalogue.by_number(txn, query.number or 0)
    found = None if image is None else _listed(images, txn, who, query, image["uuid"], scopes_for(who, query))
    return Page([found] if found and found["uuid"] != query.marker else [], None)


async def _named_page(images: Images, who: Identity, query: ListQuery, scopes: list[bytes], turn: Turn) -> Page:
    """A page of the images that the query names by UUID, as `openstack server list` does."""
    best = _Candidates(query, _marked(images, images.store.committed(), who, query), images.limits)
    for uuid in filter(is_uuid, query.uuids or ()):
        txn = images.store.committed()
        if (shown := _listed(images, txn, who, query, uuid, scopes)) is not None:
            await best.add(substitutes.read(images, txn, query, uuid) or shown, shown, turn)
        if turn.is_over():
            await turn.give_way()
    found = await best.page(turn)
    return Page(found, found[-1]["uuid"] if best.fill_a_page() else None, size=best.size)


def index_for(query: ListQuery) -> tuple[ListKey, bytes, bool] | None:
    """(sort key, first value, descending) of the index in the order of the query; None if there is none.

    Images with equal values are in the order of creation time and ID. So an index also serves orders by its key and
    these two, and the one by name serves a filter by name in the order of creation.
    """
    keys = [key for key, _ in query.sort]
    descending = query.sort[0][1]
    if keys[0] == "number":
        return "number", b"", descending
    if any(backwards != descending for _, backwards in query.sort):
        return None
    value = b""
    if query.name is not None:
        keys = ["name", *(key for key in keys if key != "name")]
        value = listing.text_value(query.name)
    order = list(dict.fromkeys([keys[0], "created_at", "id"]))
    if keys != order[: len(keys)]:
        return None
    return keys[0], value, descending


def scopes_for(who: Identity, query: ListQuery) -> list[bytes]:
    """Scopes that contain every image that may be listed."""
    scopes = _scopes_here(who, query)
    return listing.of_all_zones(scopes) if query.all_zones else scopes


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


def _marked(images: Images, txn: Txn, who: Identity, query: ListQuery) -> Image | None:
    if query.marker_number is not None:
        image = images.catalogue.by_number(txn, query.marker_number) or markers.find(txn, query.marker_number)
    elif query.marker is not None:
        image = query.substitutes.get(query.marker) or images.catalogue.get(txn, query.marker)
        image = image or markers.find(txn, query.marker)
    else:
        return None
    if image is None or not visibility.may_see(who, image):
        raise BadRequest(f"Marker {query.marker or query.marker_number} is not the ID of an image that you can see")
    return query.substitutes.get(image["uuid"]) or image


async def _walked_page(
    images: Images,
    who: Identity,
    query: ListQuery,
    scopes: list[bytes],
    turn: Turn,
    sort: ListKey,
    value: bytes,
    reverse: bool,
) -> Page:
    """A page that is read from the index in its order."""
    txn = images.store.committed()
    limits = images.limits
    mark = _marked(images, txn, who, query)
    after = _place(mark, sort) if mark else query.after
    found: list[Image] = []
    scanned = size = 0
    while True:
        walker = _walk(images, txn, query, scopes, sort, reverse=reverse, after=after, value=value)
        for place, uuid in walker:
            after = place
            scanned += 1
            image = _listed(images, txn, who, query, uuid, scopes if sort == "number" else None)
            if image is not None:
                found.append(image)
                size += _size(image)
            is_full = len(found) >= query.limit or size >= limits.page_max_bytes
            if is_full or (scanned >= limits.list_scan_max and _is_long(found, scanned, limits)):
                return Page(found, uuid, place, size)
            if turn.is_over():
                break
        else:
            return Page(found, None, size=size)
        del walker
        await turn.give_way()
        txn = images.store.committed()


def _is_long(found: list[Image], scanned: int, limits: Limits) -> bool:
    """Whether a page ends because so many images were read. Some clients take an empty one for the end of the list, so
    that an empty page goes on. Raises BadRequest if that takes too long."""
    if not found and scanned >= limits.list_scan_max * limits.list_full_scans_max:
        raise BadRequest(_TOO_FEW)
    return bool(found) and scanned >= limits.list_scan_max


def _size(image: Image) -> int:
    """About what the image takes in memory and in an answer. All but properties and tags is small."""
    properties = image["properties"]
    return 1024 + sum(map(len, [*properties, *properties.values(), *image["tags"]]))


def _walk(
    images: Images,
    txn: Txn,
    query: ListQuery,
    scopes: list[bytes],
    sort: ListKey,
    *,
    reverse: bool,
    after: bytes | None,
    value: bytes,
) -> Iterator[tuple[bytes, str]]:
    """(place, UUID) in order. The table of numbers has no scopes."""
    if sort == "number":
        entries = images.catalogue.walk_numbers(txn, reverse=reverse, after=after)
    else:
        entries = images.catalogue.walk(txn, scopes, sort, reverse=reverse, after=after, value=value)
    return substitutes.merged(entries, query, lambda image: _place(image, sort), reverse=reverse, after=after)


def _place(image: Image, sort: ListKey) -> bytes:
    return u64(image["number"] or 0) if sort == "number" else listing.place(image, sort)


def _listed(
    images: Images, txn: Txn, who: Identity, query: ListQuery, uuid: str, scopes: list[bytes] | None
) -> Image | None:
    """The image with its present status, if it belongs into the list. `scopes` are those of the list, if the image was
    not found in them."""
    image = substitutes.read(images, txn, query, uuid)
    if (
        image is None
        or not query.matches(shown := images.activity.present_committed(image))
        or not images.lists(who, image)
    ):
        return None
    return shown if scopes is None or set(scopes) & set(listing.image_scopes(image, images.zone)) else None


async def _sorted_page(images: Images, who: Identity, query: ListQuery, scopes: list[bytes], turn: Turn) -> Page:
    """A page in an order that no index has. Images are read in the order of the first key, until the page is full and
    no further image has the same first value. Only those that can still be on the page stay in memory."""
    limits = images.limits
    (sort, _) = _first_key(query)
    mark = _marked(images, images.store.committed(), who, query)
    best = _Candidates(query, mark, limits)
    scanned = 0
    current = None
    async for image, shown in _by_first_key(images, turn, query, scopes, mark):
        value = listing.sort_value(image, sort)
        if value != current and (best.fill_a_page() or scanned >= limits.list_scan_max):
            found = await best.page(turn)
            if best.fill_a_page() or _is_long(found, scanned, limits):
                return Page(found, found[-1]["uuid"], size=best.size)
        scanned = scanned + 1
        current = value
        if scanned > limits.list_scan_max * limits.list_full_scans_max:
            raise BadRequest(f"this order needs {scanned} or more images for one page: sort by another key first")
        if query.matches(shown) and images.lists(who, image):
            await best.add(image, shown, turn)
    found = await best.page(turn)
    return Page(found, found[-1]["uuid"] if best.fill_a_page() else None, size=best.size)


class _Candidates:
    """The images that can be on the page after `mark`, each as it is stored and as it is shown."""

    def __init__(self, query: ListQuery, mark: Image | None, limits: Limits) -> None:
        self._query = query
        self._mark = mark
        self._limits = limits
        self._images: dict[str, tuple[Image, Image]] = {}
        self.size = 0

    def fill_a_page(self) -> bool:
        return len(self._images) >= self._query.limit or self.size >= self._limits.page_max_bytes

    async def add(self, image: Image, shown: Image, turn: Turn) -> None:
        if self._mark is None or image["uuid"] != self._mark["uuid"]:
            self._images[image["uuid"]] = image, shown
            self.size += _size(image)
        # At least two pages, so that each sort halves them.
        count_max = max(self._limits.list_group_max, 2 * self._query.limit)
        size_max = max(self._limits.list_group_max_bytes, 2 * self._limits.page_max_bytes)
        if len(self._images) >= count_max or self.size >= size_max:
            await self.page(turn)

    async def page(self, turn: Turn) -> list[Image]:
        """The first page of them; the others are dropped."""
        known = self._images
        marks = [self._mark] if self._mark else []
        ordered = await sort_images([*marks, *(image for image, _ in known.values())], self._query.sort, turn)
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
    images: Images, turn: Turn, query: ListQuery, scopes: list[bytes], mark: Image | None
) -> AsyncIterator[tuple[Image, Image]]:
    """The images from the first sort value of `mark` on. Each comes also with the status that it had when it was read:
    its upload may end before the page is complete."""
    sort, reverse = _first_key(query)
    after = _before_group_of(mark, query) if mark else None
    while True:
        txn = images.store.committed()
        start = after
        read = []
        for place, uuid in _walk(images, txn, query, scopes, sort, reverse=reverse, after=start, value=b""):
            after = place
            if (image := substitutes.read(images, txn, query, uuid)) is not None:
                read.append((image, images.present(image)))
            if len(read) >= _READ_AHEAD or turn.is_over():
                break
        if after == start:
            return
        for pair in read:
            yield pair
        if turn.is_over():
            await turn.give_way()


def _first_key(query: ListQuery) -> tuple[SortKey, bool]:
    sort, reverse = query.sort[0]
    if sort == "number":
        raise AssertionError("image numbers have an index")
    return sort, reverse


def _before_group_of(image: Image, query: ListQuery) -> bytes:
    """The place before all images with the same first sort value, in the direction of the list."""
    sort, reverse = _first_key(query)
    value = listing.sort_value(image, sort)
    return value + _AFTER_ALL if reverse else value


async def sort_images(group: list[Image], sort: list[tuple[ListKey, bool]], turn: Turn) -> list[Image]:
    """Sort by several keys, each with its direction, and then by creation time and ID in the direction of the last.

    Not in a thread: it would hold the interpreter for milliseconds whenever the event loop reads a row or a socket.
    """
    descending = sort[-1][1]
    ties: list[tuple[ListKey, bool]] = [(key, descending) for key in ("created_at", "id") if key not in dict(sort)]
    for key, backwards in reversed([*sort, *ties]):
        group = _sorted_by(group, key, descending=backwards)
        if turn.is_over():
            await turn.give_way()
    return group


def _sorted_by(group: list[Image], key: ListKey, *, descending: bool) -> list[Image]:
    """Images without a value come before all others."""
    value_of = itemgetter("uuid" if key == "id" else key)
    missing = [image for image in group if value_of(image) is None]
    known = [image for image in group if value_of(image) is not None] if missing else list(group)
    known.sort(key=value_of, reverse=descending)
    return known + missing if descending else missing + known
