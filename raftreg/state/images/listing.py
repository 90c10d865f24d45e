"""Lists images in pages, with the filters and sort orders of the Images API v2 and v1.

A page is read from a listing index (`index_definitions.INDEXES`), or from the table of images or of UUIDs. Among the
sources with the requested order, the one that covers the most selective filter is used, and the other filters are
checked image by image. If a more selective filter matches few images, these are read and sorted in memory instead.

Each page reads a bounded number of rows, all from one version of the state (`scans`).
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from raftreg import errors
from raftreg.state.encoding import indexes
from raftreg.state.encoding.image_rows import read_image, unpack_image
from raftreg.state.encoding.index_definitions import INDEXES, SORTS, Index, member_scope, scope_values
from raftreg.state.encoding.indexes import LISTED, Run
from raftreg.state.encoding.tables import IMAGES, UUIDS, View, image_key, tombstone_key, u64, unpack, uuid_bytes
from raftreg.state.images.scans import Candidate, Matches, Scan
from raftreg.state.queries import get_zone
from raftreg.state.schema import Image, Tombstone
from raftreg.state.steps import Steps, finish
from raftreg.state.validators.image_rules import MEMBER_STATUSES

SCAN_ROWS_MAX = 1000
"""The most candidate images that one page with filters examines, including those that the filters exclude.

It also limits how many images with the same name, owner, tag or other selective value are sorted in memory for a page.
"""

RARE_ROWS_MAX = 100
"""The most matches of a filter on status, format or visibility for which a listing sorts them in memory, instead of
scanning in the requested order.
"""

SORT_KEYS = (*SORTS, "uuid", "number")
EQUAL = (
    "name",
    "member",
    "member_status",
    "tag",
    "owner",
    "home_zone",
    "data_zone",
    "listed_in",
    "size",
    "status",
    "container_format",
    "disk_format",
    "visibility",
    "checksum",
    "os_hash_algo",
    "os_hash_value",
    "min_disk",
    "min_ram",
    "protected",
    "os_hidden",
)
"""The names of the equality filters, starting with the most selective. Filters with an index come first."""
BETWEEN = ("size", "created_at", "updated_at")
"""The attributes that have the range filters NAME_min and NAME_max."""

_SELECTIVE = frozenset(EQUAL[: EQUAL.index("status")])
# Looking an image up under more prefixes takes longer than reading it.
_LOOKUPS_MAX = 8
# Holds SCAN_ROWS_MAX images with 4 KiB of properties each.
_SORTED_BYTES_MAX = 4 << 20
_RANK = {name: rank for rank, name in enumerate(EQUAL)}
_NO_RANK = len(EQUAL)


@dataclass(frozen=True, slots=True)
class _Path:
    """An access path: a range of keys from which images can be read in the requested order.

    `source` is a listing index, or the prefix of a table. `place` returns an image's position in the source. `ranks`
    identify the equality filters that the path covers, by their order in the tuple `EQUAL`.
    """

    source: Index | bytes
    place: Callable[[Image | Tombstone], bytes]
    ranks: tuple[int, ...] = ()
    start: bytes = b""
    end: bytes = b"\xff"

    def range(self, marker: bytes | None, descending: bool) -> tuple[bytes, bytes]:
        if marker is None:
            return self.start, self.end
        if descending:
            return self.start, min(self.end, marker)
        return max(self.start, marker + b"\x00"), self.end


@dataclass(frozen=True, slots=True)
class _Filters:
    """The parsed filters of a listing: equality filters, ranges by name, and a predicate that checks all filters,
    unless there are none.
    """

    equal: tuple[tuple[str, Any], ...]
    between: Mapping[str, tuple[int | None, int | None]]
    matches: Matches | None


def list_images(view: View, *, limit: int, **arguments: Any) -> tuple[list[Image], int | None]:
    """Return a page of images, and the next marker, or None at the end. The `arguments` are those of `open_scan`."""
    return finish(open_scan(lambda: view, limit=limit, **arguments)).page(limit)


def open_scan(
    view: Callable[[], View],
    *,
    sort: str = "created_at",
    descending: bool = False,
    marker: int | Image | Tombstone | None = None,
    limit: int,
    **filters: Any,
) -> Steps[Scan]:
    """Return the scan for a page of up to `limit` images after `marker`.

    `filters` are:
    - the names in EQUAL. `data_zone` is a zone that has the data; `member` is a project that the image is shared with,
      `member_status` the status of that member; `listed_in` is a zone that lists an image which is not global;
    - NAME_min and NAME_max, inclusive, for the names in BETWEEN;
    - `tags`, a list of tags that the image must have;
    - `properties`, a map of properties that the image must have;
    - `lost`: only active and deactivated images whose data is in no live zone.

    A page may be short, even empty, before the end: its filters check at most SCAN_ROWS_MAX images. Images with the
    same sort value are ordered by creation, then by number. The marker may be the number of a deleted image, or
    the tombstone of an archived one. Raises BadRequest.
    """
    if sort not in SORT_KEYS:
        raise errors.BadRequest(f"images cannot be sorted by {sort[:40]!r}; use one of {', '.join(SORT_KEYS)}")
    wanted = _parse_filters(view, filters)
    after = _marker_row(view(), marker) if isinstance(marker, int) else marker
    if limit <= 0:
        return Scan(iter(()), limit, None)
    path = min(_paths(wanted, sort), key=lambda path: (*path.ranks, _NO_RANK))
    start, end = path.range(None if after is None else path.place(after), descending)
    few = _read_few_rows(view(), wanted, path)
    if few is None:
        is_exact = wanted.matches is None and path.source is not UUIDS
        candidates = _candidates_along(view(), path, wanted, start, end, descending)
        return Scan(candidates, limit if is_exact else SCAN_ROWS_MAX, wanted.matches)
    assert wanted.matches is not None
    placed = []
    for row in few:
        image = unpack_image(row)
        if wanted.matches(image) and start <= (place := path.place(image)) < end:
            placed.append((place, image["number"], row))
        yield
    placed.sort(reverse=descending)
    return Scan(((number, row) for _, number, row in placed), limit, None)


def _marker_row(view: View, marker: int) -> Image | Tombstone:
    if (image := read_image(view, marker)) is not None:
        return image
    value = view.get(tombstone_key(marker))
    if value is None:
        raise errors.BadRequest(f"marker {marker} is not a known image; use the number of the last image of a page")
    row: Image | Tombstone = unpack(value)
    return row


# -- reading a path -----------------------------------------------------------------------------------------------


def _candidates_along(
    view: View, path: _Path, wanted: _Filters, start: bytes, end: bytes, descending: bool
) -> Iterator[Candidate]:
    number_of: Callable[[bytes], int]
    if isinstance(path.source, Index):
        runs = indexes.runs(view, path.source, dict(wanted.equal))
        lists = _other_lists(view, path, wanted)
        number_of = indexes.number_in_key
    else:
        runs = [Run(path.source)]
        lists = []
        number_of = int.from_bytes
    rows = heapq.merge(*(_scan_run(view, run, start, end, descending) for run in runs), reverse=descending)
    for place, value in rows:
        number = number_of(value if path.source is UUIDS else place)
        if lists and not _is_in_all(view, lists, indexes.end_of_key(place)):
            yield number, None
        else:
            yield number, view.get(image_key(number))  # the UUIDs of deleted images stay


def _scan_run(view: View, run: Run, start: bytes, end: bytes, descending: bool) -> Iterator[tuple[bytes, bytes]]:
    """Yield the sort position and value of each row in `run` whose position is at least `start` and below `end`."""
    prefix, lead = run

    def key_at(place: bytes) -> bytes:
        if place.startswith(lead):
            return prefix + place[len(lead) :]
        return prefix if place < lead else prefix + b"\xff"

    for key, value in view.scan(key_at(start), key_at(end), reverse=descending):
        yield lead + key[len(prefix) :], value


def _other_lists(view: View, path: _Path, wanted: _Filters) -> list[list[bytes]]:
    """Return the index prefixes of the filters that `path` does not cover, as far as they have an index with few
    prefixes.

    Looking up an image there is cheaper than reading and decoding it.
    """
    others = [(name, value) for name, value in wanted.equal if name in LISTED and _RANK[name] not in path.ranks]
    return [
        prefixes for name, value in others if len(prefixes := indexes.value_prefixes(view, name, value)) <= _LOOKUPS_MAX
    ]


def _is_in_all(view: View, lists: list[list[bytes]], end: bytes) -> bool:
    for prefixes in lists:
        for prefix in prefixes:
            if view.get(prefix + end) is not None:
                break
        else:
            return False
    return True


# -- few images ---------------------------------------------------------------------------------------------------


def _read_few_rows(view: View, wanted: _Filters, path: _Path) -> list[bytes] | None:
    """Return the rows of all images that pass the most selective filter, if `path` does not cover it, and they are few
    enough to sort in memory. Otherwise return None.
    """
    best = min(path.ranks, default=_NO_RANK)
    name, value = next(((name, value) for name, value in wanted.equal if _RANK[name] < best), ("", None))
    if name not in LISTED:
        return None
    rows_max = SCAN_ROWS_MAX if name in _SELECTIVE else RARE_ROWS_MAX
    keys: list[bytes] = []
    for prefix in indexes.value_prefixes(view, name, value):
        for key, _ in view.scan(prefix, prefix + b"\xff"):
            if len(keys) == rows_max:
                return None
            keys.append(key)
    rows = []
    size = 0
    for key in keys:
        if row := view.get(image_key(indexes.number_in_key(key))):
            rows.append(row)
            size += len(row)
        if size > _SORTED_BYTES_MAX:
            return None
    return rows


# -- paths --------------------------------------------------------------------------------------------------------


def _paths(wanted: _Filters, sort: str) -> Iterator[_Path]:
    """Yield each access path that reads images in the order `sort` and can be used with these filters."""
    if sort == "uuid":
        yield _Path(UUIDS, lambda row: uuid_bytes(row["uuid"]), end=b"\xff" * 17)  # a UUID may begin with 0xff
        return
    if sort == "number":
        yield _Path(IMAGES, lambda row: u64(row["number"]))
        return
    equal = dict(wanted.equal)
    for index in INDEXES:
        if index.scope is not None and index.scope not in equal:
            continue
        ranks = () if index.scope is None else (_RANK[index.scope],)
        if index.sort in equal and sort in (index.sort, "created_at"):
            yield _Path(
                index, lambda row: indexes.sort_position(row, "created_at"), tuple(sorted((*ranks, _RANK[index.sort])))
            )
        elif index.sort == sort:
            yield _Path(index, lambda row: indexes.sort_position(row, sort), ranks, *_bounds(wanted, sort))


def _bounds(wanted: _Filters, sort: str) -> tuple[bytes, bytes]:
    least, most = wanted.between.get(sort, (None, None))
    if (least, most) == (None, None):
        return b"", b"\xff"
    encode = indexes.SORT_VALUES[sort]
    start = encode(least or 0)
    end = b"\xff" if most is None else encode(most) + b"\xff"
    return start, end


# -- filters ------------------------------------------------------------------------------------------------------


def _parse_filters(view: Callable[[], View], filters: dict[str, Any]) -> _Filters:
    given = dict(filters)
    reach = DataAvailability(view) if given.pop("lost", False) else None
    tags = list(given.pop("tags", ()))
    properties = dict(given.pop("properties", {}))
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
        for name, value in equal:
            if value not in scope_values(image, name):
                return False
        return (
            (not limits or all(_lies_between(fields[name], least, most) for name, least, most in limits))
            and properties.items() <= image["properties"].items()
            and not (reach is not None and reach.has_data(image))
        )

    has_filters = equal or limits or properties or reach
    return _Filters(tuple(equal), between, matches if has_filters else None)


class DataAvailability:
    """Checks whether the data of images are in a live zone, and caches the liveness of each zone."""

    def __init__(self, view: Callable[[], View]) -> None:
        self._view = view
        self._live: dict[str | None, bool] = {None: True}

    def has_data(self, image: Image) -> bool:
        """Return whether an image has an available copy of its data, or is not expected to have data yet.

        A location without zone is in a store that clients reach without a gateway.
        """
        if image["status"] not in ("active", "deactivated"):
            return True
        return any(
            location["status"] == "active" and self._is_live(location["zone"]) for location in image["locations"]
        )

    def _is_live(self, zone: str | None) -> bool:
        if zone not in self._live:
            row = get_zone(self._view(), str(zone))
            self._live[zone] = row is not None and row["live"]
        return self._live[zone]


def _lies_between(value: int | None, least: int | None, most: int | None) -> bool:
    return value is not None and (least is None or value >= least) and (most is None or value <= most)


def _membership(member: str | None, status: str) -> str:
    if member is None:
        raise errors.BadRequest("the filter member_status applies to one project: name the `member` too")
    if status not in MEMBER_STATUSES:
        raise errors.BadRequest(f"member_status must be one of {', '.join(MEMBER_STATUSES)}, not {status[:40]!r}")
    return member_scope(member, status)
