"""The query parameters of a list of images: filters, order and page."""

import csv
import io
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from datetime import UTC, datetime
from operator import itemgetter
from typing import Literal, cast
from uuid import UUID

from oslo_utils.timeutils import parse_isotime

from zonegw.access.visibility import MEMBER_STATUSES
from zonegw.config.limits import Limits
from zonegw.database import terms
from zonegw.database.listing import SORT_CODES, SortKey
from zonegw.errors import BadRequest
from zonegw.records import Image, MemberStatus

Predicate = Callable[[Image], bool]
# Only v1 sorts by the image number.
ListKey = SortKey | Literal["number"]

IN_FILTERS = ("id", "name", "status", "container_format", "disk_format")
VISIBILITIES = ("public", "private", "shared", "community", "all")
# Parameters of which every occurrence applies. For the others only the last occurrence does, as in Glance.
REPEATED = ("sort", "sort_key", "sort_dir", "tag", "created_at", "updated_at")
AMOUNTS = ("size", "virtual_size", "min_disk", "min_ram")
EQUAL = ("checksum", "os_hash_algo", "os_hash_value")
OPERATORS = ("gt", "gte", "lt", "lte", "eq", "neq")
# No size or time of an image is larger.
_AMOUNT_MAX = 2**64 - 2


@dataclass(slots=True)
class ListQuery:
    """A validated query for a list of images.

    `sort` holds (key, descending) pairs; only v1 sorts by `number`. An image must satisfy all `predicates`.
    """

    limit: int
    marker: str | None = None
    # The marker as an image number, instead of `marker`.
    marker_number: int | None = None
    # The marker as a position in the index. Its image need not exist or be visible any more.
    after: bytes | None = None
    sort: list[tuple[ListKey, bool]] = field(default_factory=list)
    visibility: str | None = None
    owner: str | None = None
    number: int | None = None
    # Images shared by other projects are listed if the client's project has one of these member statuses.
    member_statuses: tuple[MemberStatus, ...] = ("accepted",)
    # For an administrator: list what another member of the project would see.
    as_project: bool = False
    # What `predicates` imply, so that `zonegw.images.plans` can use indexes: the values or the inclusive bounds of sort
    # keys, and for each filter by a term, the scopes of which an image must be in one.
    values: dict[SortKey, frozenset[str]] = field(default_factory=dict)
    bounds: dict[SortKey, tuple[int, int]] = field(default_factory=dict)
    terms: list[list[bytes]] = field(default_factory=list)
    # Custom properties with the values that they must have; `zonegw.images.pages` checks who may read them.
    properties: list[tuple[str, str]] = field(default_factory=list)
    predicates: list[Predicate] = field(default_factory=list)
    # Whether to include images that only other zones list.
    all_zones: bool = False
    # Only the images with these UUIDs, whichever zones list them.
    uuids: frozenset[str] | None = None
    # What this list shows in place of the catalogue's images, by UUID (`zonegw.images.substitutes`).
    substitutes: dict[str, Image | None] = field(default_factory=dict)

    def require_one_of(self, key: SortKey, values: frozenset[str]) -> None:
        """Add the filter that the attribute `key` has one of `values`."""
        value_of = itemgetter(key)
        self.predicates.append(lambda image: value_of(image) in values)
        self.values[key] = values

    def require_between(self, key: str, low: int = 0, high: int = _AMOUNT_MAX) -> None:
        """Add the filter that the attribute `key` is a number from `low` to `high`."""
        value_of = itemgetter(key)
        self.predicates.append(lambda image: value_of(image) is not None and low <= value_of(image) <= high)
        if key in SORT_CODES:
            known_low, known_high = self.bounds.get(key, (low, high))
            self.bounds[key] = max(low, known_low), min(high, known_high)

    def has_filters(self) -> bool:
        """Return whether the query has a filter for which there may be an index."""
        return any((self.values, self.bounds, self.terms, self.properties, self.visibility, self.owner))

    def matches(self, image: Image) -> bool:
        for predicate in self.predicates:
            if not predicate(image):
                return False
        return not self.properties or all(image["properties"].get(name) == value for name, value in self.properties)


def parse_query(pairs: Iterable[tuple[str, str]], limits: Limits) -> ListQuery:
    """Parse and validate the query parameters of an image list. Raises BadRequest for an invalid parameter."""
    query = ListQuery(limits.page_images_default)
    sorts: dict[str, list[str]] = {"sort": [], "sort_key": [], "sort_dir": []}
    hidden = False
    pairs = list(pairs)
    if len(pairs) > limits.list_parameters_max:
        raise BadRequest(f"{len(pairs)} query parameters; at most {limits.list_parameters_max} are allowed")
    last = dict(pairs)
    repeated = [pair for pair in pairs if pair[0] in REPEATED]
    single = [pair for pair in last.items() if pair[0] not in REPEATED]
    for name, value in repeated + single:
        if name in sorts:
            sorts[name].append(value.strip())
        elif name == "os_hidden":
            hidden = _parse_boolean(name, value)
        else:
            _PARAMETERS.get(name, _property)(query, name, value, limits)
    query.sort = _parse_sort(sorts)
    if hidden:
        query.terms.append([terms.HIDDEN])
    query.predicates.append(lambda image: image["os_hidden"] == hidden and image["status"] != "killed")
    return query


def _limit(query: ListQuery, name: str, value: str, limits: Limits) -> None:
    # Some clients send the largest integer that they have.
    is_huge = value.isascii() and value.isdigit() and len(value.lstrip("0")) > 9
    query.limit = limits.page_images_max if is_huge else min(parse_whole_number(name, value), limits.page_images_max)


def _marker(query: ListQuery, name: str, value: str, limits: Limits) -> None:
    try:
        query.marker = str(UUID(value))
    except ValueError:
        raise BadRequest(f"marker must be the ID of an image, not {value!r:.60}") from None


def _visibility(query: ListQuery, name: str, value: str, limits: Limits) -> None:
    if value and value not in VISIBILITIES:  # as in Glance, an empty one matches no image
        raise BadRequest(f"Invalid visibility value: {value}; use one of {', '.join(VISIBILITIES)}")
    query.visibility = value
    if value != "all":
        query.predicates.append(lambda image: image["visibility"] == value)


def _member_status(query: ListQuery, name: str, value: str, limits: Limits) -> None:
    statuses = tuple(status for status in MEMBER_STATUSES if value in (status, "all"))
    if not statuses:
        raise BadRequest(f"Invalid member_status value: {value}; use one of {', '.join(MEMBER_STATUSES)}, all")
    query.member_statuses = statuses


def _owner(query: ListQuery, name: str, value: str, limits: Limits) -> None:
    query.owner = value
    query.predicates.append(lambda image: image["owner"] == value)


def _choice(query: ListQuery, name: str, value: str, limits: Limits) -> None:
    """Add a filter to `query`: the attribute `name` must equal `value`, or one of the values after the prefix `in:`."""
    operator, colon, rest = value.partition(":")
    if colon and operator == "in":
        wanted = _parse_values(name, rest)
    elif colon and operator != "eq" and operator in (*OPERATORS, "nin"):
        raise BadRequest(f"Unable to filter by unknown operator '{operator}' on {name}")
    else:
        wanted = frozenset([rest if colon and operator == "eq" else value])
    if name == "id":
        query.uuids = uuids = frozenset(map(str.lower, wanted))
        query.all_zones = True
        query.predicates.append(lambda image: image["uuid"] in uuids)
    else:
        query.require_one_of(cast("SortKey", name), wanted)


def _parse_values(name: str, text: str) -> frozenset[str]:
    """Parse a comma-separated list of filter values, each of which may be in double quotes."""
    escaped = text.replace('\\"', '""')
    if escaped.count('"') % 2 == 0:
        text = escaped
    if text.count('"') % 2:
        raise BadRequest(f"Invalid filter value {text!r} for {name}: close the double quote")
    try:
        rows = list(csv.reader(io.StringIO(text), skipinitialspace=True))
    except csv.Error:
        raise BadRequest(f"Invalid filter value {text!r:.60} for {name}: put it in double quotes") from None
    return frozenset(rows[0] if rows else ())


def _time(query: ListQuery, name: str, value: str, limits: Limits) -> None:
    operator, colon, rest = value.partition(":")
    if not colon or operator not in OPERATORS:
        operator = "eq"
        rest = value
    try:
        moment = _parse_time(rest)
    except ValueError:
        raise BadRequest(f"{name} must be OPERATOR:TIME, like gt:2026-01-31T00:00:00Z, not {value!r:.60}") from None
    wanted = int((moment if moment.tzinfo else moment.replace(tzinfo=UTC)).timestamp())
    first_us = wanted * 1_000_000
    last_us = first_us + 999_999
    if operator == "neq":
        value_of = itemgetter(name)
        query.predicates.append(lambda image: not first_us <= value_of(image) <= last_us)
    else:
        low = {"gt": last_us + 1, "gte": first_us, "eq": first_us}.get(operator, 0)
        high = {"lt": first_us - 1, "lte": last_us, "eq": last_us}.get(operator, _AMOUNT_MAX)
        query.require_between(name, low, high)


def _parse_time(text: str) -> datetime:
    """Parse an ISO 8601 time. Like Glance, also accept `2026-01` and `2026-1-5`. Raises ValueError."""
    try:
        return datetime.fromisoformat(text)
    except ValueError:
        return parse_isotime(text)


def _range(query: ListQuery, name: str, value: str, limits: Limits) -> None:
    attribute, _, end = name.rpartition("_")
    bound = parse_whole_number(name, value)
    if end == "min":
        query.require_between(attribute, low=bound)
    else:
        query.require_between(attribute, high=bound)


def _amount(query: ListQuery, name: str, value: str, limits: Limits) -> None:
    wanted = parse_whole_number(name, value) if value else -1
    query.require_between(name, wanted, wanted)


def _protected(query: ListQuery, name: str, value: str, limits: Limits) -> None:
    wanted = _parse_boolean(name, value)
    query.predicates.append(lambda image: image["protected"] == wanted)


def _tag(query: ListQuery, name: str, value: str, limits: Limits) -> None:
    query.predicates.append(lambda image: value in image["tags"] or value.strip() in image["tags"])
    query.terms.append([terms.scope(name, tag) for tag in {value, value.strip()}])


def _equal(query: ListQuery, name: str, value: str, limits: Limits) -> None:
    value_of = itemgetter(name)
    query.predicates.append(lambda image: value_of(image) == value)
    if name == "checksum":
        query.terms.append([terms.scope(name, value)])


def _property(query: ListQuery, name: str, value: str, limits: Limits) -> None:
    query.properties.append((name, value))


def _number(query: ListQuery, name: str, value: str, limits: Limits) -> None:
    query.number = parse_whole_number(name, value)
    query.all_zones = True


def _zones(query: ListQuery, name: str, value: str, limits: Limits) -> None:
    if value != "all":
        raise BadRequest(f"{name} must be all, not {value!r:.60}; omit it to list only this zone's images")
    query.all_zones = True


def _home_zone(query: ListQuery, name: str, value: str, limits: Limits) -> None:
    query.predicates.append(lambda image: image["home_zone"] == value)


def _store(query: ListQuery, name: str, value: str, limits: Limits) -> None:
    """Add a filter for images with data in a store. `value` is ZONE.STORE, or ZONE for the store named `default`."""
    zone, _, store = value.rpartition(".")  # a zone's name may contain dots, but a store's name may not
    wanted = {(value, "default"), (zone, store or "default")}
    query.predicates.append(
        lambda image: any((location["zone"], location["store"]) in wanted for location in image["locations"])
    )


def _ignored(query: ListQuery, name: str, value: str, limits: Limits) -> None:
    pass


def _changes_since(query: ListQuery, name: str, value: str, limits: Limits) -> None:
    if value:
        raise BadRequest("changes-since is not supported by the Images API v2: use updated_at=gt:TIME")


_PARAMETERS: dict[str, Callable[[ListQuery, str, str, Limits], None]] = {
    "limit": _limit,
    "marker": _marker,
    "visibility": _visibility,
    "member_status": _member_status,
    "owner": _owner,
    **dict.fromkeys(IN_FILTERS, _choice),
    "created_at": _time,
    "updated_at": _time,
    **dict.fromkeys(AMOUNTS, _amount),
    **{f"{name}_{end}": _range for name in AMOUNTS for end in ("min", "max")},
    "protected": _protected,
    "tag": _tag,
    **dict.fromkeys(EQUAL, _equal),
    "store": _store,
    "os_glance_home_zone": _home_zone,
    "os_glance_zones": _zones,
    "os_glance_v1_id": _number,
    "deleted": _ignored,
    "changes-since": _changes_since,
}


def parse_whole_number(name: str, value: str) -> int:
    if not (value.isascii() and value.isdigit()) or len(value) > 18:
        raise BadRequest(f"{name} must be a whole number, not {value!r:.60}")
    return int(value)


def _parse_boolean(name: str, value: str) -> bool:
    if value.lower() not in ("true", "false"):
        raise BadRequest(f"Invalid value '{value}' for '{name}' filter. Valid values are True or False.")
    return value.lower() == "true"


def _parse_sort(given: dict[str, list[str]]) -> list[tuple[ListKey, bool]]:
    """Parse the sort parameters into (key, descending) pairs.

    A single `sort_dir` applies to all keys. The default order is newest first.
    """
    if given["sort"] and (given["sort_key"] or given["sort_dir"]):
        raise BadRequest("Old and new sorting syntax cannot be combined: use either sort or sort_key and sort_dir")
    if given["sort"]:
        pairs = [part.partition(":")[::2] for text in given["sort"] for part in text.split(",")]
        chosen = [(key.strip(), direction.strip() or "desc") for key, direction in pairs]
    else:
        keys = given["sort_key"] or ["created_at"]
        directions = given["sort_dir"] or ["desc"]
        if len(directions) == 1:
            directions = directions * len(keys)
        if len(directions) != len(keys):
            raise BadRequest("Number of sort dirs does not match the number of sort keys")
        chosen = list(zip(keys, directions, strict=True))
    found: dict[ListKey, bool] = {}
    for key, direction in chosen:
        if key not in SORT_CODES:
            raise BadRequest(f"Invalid sort key: {key}. It must be one of the following: {', '.join(SORT_CODES)}.")
        if direction not in ("asc", "desc"):
            raise BadRequest(f"Invalid sort direction: {direction}. It must be one of the following: asc, desc.")
        found.setdefault(key, direction == "desc")  # a repeated key changes nothing
    return list(found.items())
