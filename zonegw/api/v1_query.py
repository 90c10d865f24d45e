"""Images API v1: parsing of the query parameters that filter and sort image lists."""

from collections.abc import Iterable
from datetime import UTC, datetime

from zonegw.access import visibility
from zonegw.access.identity import Identity
from zonegw.api.v1_headers import TRUE_WORDS
from zonegw.config.limits import Limits
from zonegw.database.listing import SortKey
from zonegw.errors import BadRequest
from zonegw.images.query import ListQuery, parse_query, parse_whole_number
from zonegw.records import Image

# Parameters with the same meaning in v2.
SHARED = (
    "limit",
    "sort_key",
    "sort_dir",
    "owner",
    "protected",
    "size_min",
    "size_max",
    "min_disk",
    "min_ram",
    "os_glance_zones",
)
EQUAL: tuple[SortKey, ...] = ("name", "status", "container_format", "disk_format")


def parse(pairs: Iterable[tuple[str, str]], who: Identity, limits: Limits) -> ListQuery:
    """Parse the query parameters of a v1 image list. Unknown parameters are ignored, as in Glance. Raises
    BadRequest.
    """
    given = dict(pairs)
    query = parse_query([(name, given[name]) for name in SHARED if name in given], limits)
    query.sort = [("number" if key == "id" else key, descending) for key, descending in query.sort]
    query.member_statuses = visibility.MEMBER_STATUSES  # v1 lists shared images whether they were accepted or not
    query.predicates.append(lambda image: image["number"] is not None)
    _filter_by_visibility(query, who, given.get("is_public", "true").lower())
    for name, value in given.items():
        _filter(query, name, value)
    if who.is_admin and given.get("deleted", "").lower() in TRUE_WORDS:
        query.predicates.append(lambda image: False)  # deleted images are not kept
    return query


def _filter_by_visibility(query: ListQuery, who: Identity, is_public: str) -> None:
    """Add the visibility filter to `query`. Only administrators can change it with `is_public`; by default they see the
    same images as ordinary users of their project.
    """
    if not who.is_admin or is_public in TRUE_WORDS:
        query.as_project = True
        query.predicates.append(lambda image: _is_listed(who, image))
    elif is_public == "false":
        query.predicates.append(lambda image: image["visibility"] != "public")
    elif is_public != "none":
        raise BadRequest(f"is_public must be True, False or None, not {is_public!r:.60}")


def _is_listed(who: Identity, image: Image) -> bool:
    own = image["owner"] == who.project
    return own or image["visibility"] == "public" or visibility.is_shared_with(image, who.project)


def _filter(query: ListQuery, name: str, value: str) -> None:
    if name in EQUAL:
        query.require_one_of(name, frozenset([value]))
    elif name.startswith("property-"):
        query.properties.append((name.removeprefix("property-"), value))
    elif name == "changes-since":
        query.require_between("updated_at", low=_parse_time_us(value))
    elif name == "marker":
        query.marker_number = parse_whole_number(name, value)


def _parse_time_us(text: str) -> int:
    """Convert an ISO 8601 time to microseconds since 1970. A time without a time zone is taken as UTC."""
    try:
        moment = datetime.fromisoformat(text)
        return int((moment if moment.tzinfo else moment.replace(tzinfo=UTC)).timestamp() * 1_000_000)
    except (ValueError, OverflowError):
        raise BadRequest(f"changes-since must be a time like 2026-01-31T00:00:00, not {text!r:.60}") from None
