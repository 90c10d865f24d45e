"""Pages of images, with the filters and sort orders of Images v2 and v1.

A page is read from a listing index (`tables.INDEXES`), or from the images by number or UUID. Of those with the wanted
order, the one that the filters narrow most is used; the other filters are checked image by image. If another filter
matches few images, these are read and sorted instead.

Each call reads a bounded number of rows, so that it does not block the event loop for long.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from raftreg import errors
from raftreg.state.commands import MEMBER_STATUSES
from raftreg.state.queries import get_zone
from raftreg.state.schema import Image, Tombstone
from raftreg.state.tables import (
    IMAGES,
    INDEXES,
    SORTS,
    UUIDS,
    Index,
    View,
    image_key,
    member_scope,
    number_of_index_key,
    scope_value,
    scope_values,
    sort_end,
    tombstone_key,
    u64,
    unpack,
    uuid_bytes,
)

SCAN_ROWS_MAX = 1000
"""The most rows that one call reads, including those that the filters exclude. Also the most images with the same name,
owner, tag or other selective value that are sorted for a page."""

RARE_ROWS_MAX = 100
"""The most images with the same status, format or visibility that are sorted for a page."""

SORT_KEYS = (*SORTS, "uuid", "number")
EQUAL = (
    "name", "member", "member_status", "tag", "owner", "home_zone", "data_zone", "listed_in", "size", "status",
    "container_format", "disk_format", "visibility", "checksum", "os_hash_algo", "os_hash_value", "min_disk", "min_ram",
    "protected", "os_hidden",
)  # fmt: skip
"""Filters by one value, starting with the most selective. Those with an index come first."""
BETWEEN = ("size", "created_at", "updated_at")
"""Filters by a range: NAME_min, NAME_max."""

_SELECTIVE = frozenset(EQUAL[: EQUAL.index("status")])
# Every index key ends in the time of creation and the number.
_END_BYTES = 16
_RANK = {name: rank for rank, name in enumerate(EQUAL)}
_NO_RANK = len(EQUAL)
Matches = Callable[[Image], bool]


@dataclass(frozen=True, slots=True)
class _Path:
    """A way to read images in the wanted order: the rows with `prefix`.

    `place` returns the rest of an image's key. `ranks` are those of the filters that the prefix covers. `is_index` is
    true for a listing index.
    """

    prefix: bytes
    place: Callable[[Image | Tombstone], bytes]
    number: Callable[[bytes, bytes], int]
    ranks: tuple[int, ...] = ()
    start: bytes = b""
    end: bytes = b"\xff"
    is_index: bool = True

    def range(self, marker: bytes | None, descending: bool) -> tuple[bytes, bytes]:
        start, end = self.prefix + self.start, self.prefix + self.end
        if marker is not None and descending:
            end = min(end, self.prefix + marker)
        elif marker is not None:
            start = max(start, self.prefix + marker + b"\x00")
        return start, end


@dataclass(frozen=True, slots=True)
class _Wanted:
    """The filters: (name, value) pairs that must be equal, ranges by name, and a function that checks all of them."""

    equal: tuple[tuple[str, Any], ...]
    between: Mapping[str, tuple[int | None, int | None]]
    matches: Matches


def list_images(
    view: View,
    *,
    sort: str = "created_at",
    descending: bool = False,
    marker: int | Tombstone | None = None,
    limit: int,
    **filters: Any,
) -> tuple[list[Image], int | None]:
    """Return a page of images after `marker`, and the next marker, or None at the end.

    `filters` are:
    - the names in EQUAL. `data_zone` is a zone that has the data; `member` is a project that the image is shared with,
      `member_status` the status of that member; `listed_in` is a zone that lists an image which is not global;
    - NAME_min and NAME_max, inclusive, for the names in BETWEEN;
    - `tags`, a list of tags that the image must have;
    - `properties`, a map of properties that the image must have;
    - `lost`: only active and deactivated images whose data is in no live zone.

    A page may be short, even empty, before the end: one call reads at most SCAN_ROWS_MAX rows. Images with the same
    sort value are ordered by creation, then by number. The marker may be the number of a deleted image, or
    the tombstone of an archived one. Raises BadRequest.
    """
    if sort not in SORT_KEYS:
        raise errors.BadRequest(f"images are not sorted by {sort[:40]!r}; use one of {', '.join(SORT_KEYS)}")
    wanted = _wanted(view, filters)
    after = _row(view, marker) if isinstance(marker, int) else marker
    if limit <= 0:
        return [], None
    path = min(_paths(wanted, sort), key=lambda path: (*path.ranks, _NO_RANK))
    few = _few(view, wanted, path)
    if few is not None:
        return _page_of(few, path, after, descending, limit)
    return _page_along(view, path, wanted, after, descending, limit)


def _row(view: View, marker: int) -> Image | Tombstone:
    value = view.get(image_key(marker)) or view.get(tombstone_key(marker))
    if value is None:
        raise errors.BadRequest(f"marker {marker} is no image number; use the number of the last image of a page")
    row: Image | Tombstone = unpack(value)
    return row


# -- reading a path -----------------------------------------------------------------------------------------------


def _page_along(
    view: View, path: _Path, wanted: _Wanted, after: Image | Tombstone | None, descending: bool, limit: int
) -> tuple[list[Image], int | None]:
    page: list[Image] = []
    number = 0
    lists = _other_lists(path, wanted)
    start, end = path.range(None if after is None else path.place(after), descending)
    for scanned, (key, value) in enumerate(view.scan(start, end, reverse=descending)):
        if len(page) == limit or scanned == SCAN_ROWS_MAX:
            return page, number
        number = path.number(key, value)
        if lists and not _is_in_all(view, lists, key[-_END_BYTES:]):
            continue
        stored = view.get(image_key(number))
        if stored is not None:  # the UUIDs of deleted images stay
            image: Image = unpack(stored)
            if wanted.matches(image):
                page.append(image)
    return page, None


def _other_lists(path: _Path, wanted: _Wanted) -> list[bytes]:
    """Return the index prefixes of the filters that the path does not cover, each ordered by creation.

    Looking up an image there is cheaper than reading and decoding it.
    """
    if not path.is_index:
        return []
    others = [pair for pair in wanted.equal if _RANK[pair[0]] not in path.ranks]
    return [prefix for name, value in others if (prefix := _prefix_of(name, value)) is not None]


def _is_in_all(view: View, lists: list[bytes], end: bytes) -> bool:
    return all(view.get(prefix + end) is not None for prefix in lists)


# -- few images ---------------------------------------------------------------------------------------------------


def _few(view: View, wanted: _Wanted, path: _Path) -> list[Image] | None:
    """Return all matching images if a filter that the path does not cover matches few; otherwise None."""
    best = min(path.ranks, default=_NO_RANK)
    name, value = next(((name, value) for name, value in wanted.equal if _RANK[name] < best), (None, None))
    prefix = None if name is None else _prefix_of(name, value)
    if prefix is None:
        return None
    most = SCAN_ROWS_MAX if name in _SELECTIVE else RARE_ROWS_MAX
    numbers: list[int] = []
    for key, _ in view.scan(prefix, prefix + b"\xff"):
        if len(numbers) == most:
            return None
        numbers.append(number_of_index_key(key))
    images: Iterator[Image] = (
        unpack(value) for number in numbers if (value := view.get(image_key(number))) is not None
    )
    return [image for image in images if wanted.matches(image)]


def _prefix_of(name: str, value: Any) -> bytes | None:
    """Return the prefix of an index that holds all images with this value, in any order."""
    for index in INDEXES:
        if index.scope == name:
            return index.prefix + scope_value(value)
        if index.scope is None and index.sort == name:
            return index.prefix + SORTS[name](value)
    return None


def _page_of(
    images: list[Image], path: _Path, after: Image | Tombstone | None, descending: bool, limit: int
) -> tuple[list[Image], int | None]:
    images.sort(key=path.place, reverse=descending)
    if after is not None:
        place = path.place(after)
        images = [image for image in images if (path.place(image) < place if descending else path.place(image) > place)]
    page = images[:limit]
    return page, page[-1]["number"] if len(images) > limit else None


# -- paths --------------------------------------------------------------------------------------------------------


def _paths(wanted: _Wanted, sort: str) -> Iterator[_Path]:
    """Yield all paths with the wanted order."""
    if sort == "uuid":
        last = b"\xff" * 17  # a UUID may begin with 0xff
        yield _Path(
            UUIDS,
            lambda row: uuid_bytes(row["uuid"]),
            lambda _, value: int.from_bytes(value, "big"),
            end=last,
            is_index=False,
        )
    elif sort == "number":
        yield _Path(IMAGES, lambda row: u64(row["number"]), lambda key, _: number_of_index_key(key), is_index=False)
    else:
        for index in INDEXES:
            yield from _paths_in(index, wanted, sort)


def _paths_in(index: Index, wanted: _Wanted, sort: str) -> Iterator[_Path]:
    prefix, ranks = index.prefix, []
    if index.scope is not None:
        value = dict(wanted.equal).get(index.scope)
        if value is None:
            return
        prefix += scope_value(value)
        ranks.append(_RANK[index.scope])
    only = dict(wanted.equal).get(index.sort)
    if only is not None and sort in (index.sort, "created_at"):
        ranks.append(_RANK[index.sort])
        place = _place("created_at")
        yield _Path(prefix + SORTS[index.sort](only), place, _number, tuple(sorted(ranks)))
    elif index.sort == sort:
        yield _Path(prefix, _place(sort), _number, tuple(ranks), *_bounds(wanted, sort))


def _place(sort: str) -> Callable[[Image | Tombstone], bytes]:
    return lambda row: sort_end(row, sort)


def _number(key: bytes, _value: bytes) -> int:
    return number_of_index_key(key)


def _bounds(wanted: _Wanted, sort: str) -> tuple[bytes, bytes]:
    least, most = wanted.between.get(sort, (None, None))
    if (least, most) == (None, None):
        return b"", b"\xff"
    return SORTS[sort](least or 0), b"\xff" if most is None else SORTS[sort](most) + b"\xff"


# -- filters ------------------------------------------------------------------------------------------------------


def _wanted(view: View, filters: dict[str, Any]) -> _Wanted:
    given = dict(filters)
    reach = Reach(view) if given.pop("lost", False) else None
    tags, properties = list(given.pop("tags", ())), dict(given.pop("properties", {}))
    between = {name: (given.pop(f"{name}_min", None), given.pop(f"{name}_max", None)) for name in BETWEEN}
    if "member_status" in given:
        given["member_status"] = _membership(given.pop("member", None), given["member_status"])
    for name in given:
        if name not in _RANK:
            raise errors.BadRequest(f"images cannot be filtered by {name[:40]!r}; use one of {', '.join(EQUAL)}")
    equal = [*given.items(), *(("tag", tag) for tag in tags)]
    equal.sort(key=lambda pair: _RANK[pair[0]])
    limits = [(name, least, most) for name, (least, most) in between.items() if (least, most) != (None, None)]

    def matches(image: Image) -> bool:
        fields: Mapping[str, Any] = image
        return (
            all(value in scope_values(image, name) for name, value in equal)
            and all(_lies_between(fields[name], least, most) for name, least, most in limits)
            and all(image["properties"].get(name) == value for name, value in properties.items())
            and not (reach is not None and reach.has_data(image))
        )

    return _Wanted(tuple(equal), between, matches)


class Reach:
    """Whether data is in a live zone. Each zone is read once."""

    def __init__(self, view: View) -> None:
        self._view = view
        self._live: dict[str | None, bool] = {None: True}

    def has_data(self, image: Image) -> bool:
        """Whether an image's data is available, or it has no data yet.

        A location without zone is in a store that clients reach without a gateway.
        """
        if image["status"] not in ("active", "deactivated"):
            return True
        return any(
            location["status"] == "active" and self._is_live(location["zone"]) for location in image["locations"]
        )

    def _is_live(self, zone: str | None) -> bool:
        if zone not in self._live:
            row = get_zone(self._view, str(zone))
            self._live[zone] = row is not None and row["live"]
        return self._live[zone]


def _lies_between(value: int | None, least: int | None, most: int | None) -> bool:
    return value is not None and (least is None or value >= least) and (most is None or value <= most)


def _membership(member: str | None, status: str) -> str:
    if member is None:
        raise errors.BadRequest("member_status says something of a project's membership only: name the `member` too")
    if status not in MEMBER_STATUSES:
        raise errors.BadRequest(f"member_status must be one of {', '.join(MEMBER_STATUSES)}, not {status[:40]!r}")
    return member_scope(member, status)
