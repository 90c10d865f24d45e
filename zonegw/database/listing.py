"""The catalogue's indexes for image lists: one key range per scope and sort key, so that a page has constant cost.

A scope is a set of images that a client may list: all, public, community, an owner's, or those shared with a project
with a given member status. A key is scope · sort code · value · created_at · UUID. The part after the sort code is the
image's sort position (`sort_position`). It is the same in every scope, so that scopes can be merged.

The scopes of `terms`, such as the images with one tag, are ordered only by creation. Their keys are
scope · created_at · UUID.

Images that this zone does not list are in a second set of scopes, so that they cost ordinary lists nothing.
"""

import heapq
from collections.abc import Iterable, Iterator
from functools import lru_cache
from hashlib import blake2b
from itertools import groupby, product
from operator import itemgetter
from typing import Final, Literal, NamedTuple

from zonegw.database import schema, terms
from zonegw.database.store import Txn, u64, uuid_text
from zonegw.database.table import prefix_end
from zonegw.records import Image, MemberStatus

SortKey = Literal["created_at", "updated_at", "name", "size", "status", "disk_format", "container_format", "id"]
Entry = tuple[bytes, str]
"""An image's sort position and UUID."""

ALL = b"a"
PUBLIC = b"p"
COMMUNITY = b"c"
OWNER = b"o"
_UNLISTED = b"x"
EVERY = [ALL, _UNLISTED + ALL]
"""The scopes that together cover the whole catalogue. ALL alone has only the images that this zone lists."""
_MEMBER_CODES: dict[MemberStatus, bytes] = {"accepted": b"m", "pending": b"w", "rejected": b"r"}
# Bytes of a string that take part in the order; an LMDB key has at most 511.
TEXT_BYTES = 200
# The creation time and the UUID, which end each sort position.
TIE_BREAKER_BYTES = 24
SORT_CODES: dict[SortKey, bytes] = {
    "created_at": b"c",
    "updated_at": b"u",
    "name": b"n",
    "size": b"s",
    "status": b"t",
    "disk_format": b"d",
    "container_format": b"f",
    "id": b"i",
}
# The attributes that each key of an image depends on.
_in_all_keys: Final = itemgetter("owner", "visibility", "members", "created_at")
_in_one_key: Final = itemgetter(*SORT_CODES.keys() - {"id", "created_at"})
# Most lists show the same images again, such as the public ones.
_uuid_of: Final = lru_cache(4096)(uuid_text)


@lru_cache(1024)
def hashed(project: str) -> bytes:
    return blake2b(project.encode(), digest_size=16).digest()


def owner_scope(owner: str) -> bytes:
    return OWNER + hashed(owner)


def owner_in(key: bytes) -> bytes | None:
    """Return the hashed project ID in an index key of an owner's scope; None for a key of another scope."""
    scope = key.removeprefix(_UNLISTED)
    return scope[1:17] if scope.startswith(OWNER) else None


def member_scope(project: str, status: MemberStatus) -> bytes:
    """Return the index prefix of the images that are shared with `project` and have this member status."""
    return _MEMBER_CODES[status] + hashed(project)


def project_scopes(project: str) -> list[bytes]:
    """Return the index prefixes of the images that `project` owns, or that are shared with it."""
    return [owner_scope(project), *(member_scope(project, status) for status in _MEMBER_CODES)]


def is_listed(image: Image, zone: str | None) -> bool:
    """Return whether the image appears in the image lists of `zone`; always True if `zone` is None."""
    return "listed_in" not in image or zone is None or zone in image["listed_in"]


def with_unlisted(scopes: list[bytes]) -> list[bytes]:
    """Return the index prefixes `scopes`, plus their counterparts for the images that this zone does not list."""
    return [*scopes, *(_UNLISTED + scope for scope in scopes)]


def image_scopes(image: Image, zone: str | None = None) -> list[bytes]:
    """Return the index prefixes (scopes) under which this zone indexes the image, such as public or by owner."""
    scopes = [ALL]
    if image["owner"] is not None:
        scopes.append(owner_scope(image["owner"]))
    if image["visibility"] in ("public", "community"):
        scopes.append(PUBLIC if image["visibility"] == "public" else COMMUNITY)
    if image["visibility"] == "shared":
        scopes += [member_scope(project, member["status"]) for project, member in image["members"].items()]
    return scopes if is_listed(image, zone) else [_UNLISTED + scope for scope in scopes]


def is_in(image: Image, scopes: list[bytes], zone: str | None) -> bool:
    """Return whether this zone indexes the image under any of `scopes`."""
    return not set(scopes).isdisjoint(image_scopes(image, zone))


def sort_value(image: Image, sort: SortKey) -> bytes:
    """Encode the image's attribute `sort` for an index key, so that byte order matches value order.

    Only the first TEXT_BYTES bytes of a string count. No encoded value is a prefix of another.
    """
    value = image["uuid"] if sort == "id" else image[sort]
    if value is None:
        return b"\x00"
    if isinstance(value, int):
        return b"\x01" + int.to_bytes(value, 8, "big")
    return text_value(value)


def text_value(text: str) -> bytes:
    return b"\x01" + text.encode()[:TEXT_BYTES].replace(b"\x00", b" ") + b"\x00"


def sort_position(image: Image, sort: SortKey) -> bytes:
    """Return the image's sort position in the index for `sort`: its encoded value, creation time and UUID."""
    return sort_value(image, sort) + _tie_breaker(image)


def _tie_breaker(image: Image) -> bytes:
    """Return the key suffix that orders images with equal sort values: creation time, then UUID."""
    return u64(image["created_at"]) + bytes.fromhex(image["uuid"].replace("-", ""))


def keys(image: Image | None, sorts: Iterable[SortKey] = SORT_CODES, zone: str | None = None) -> set[bytes]:
    """Return the image's keys in the listing indexes for `sorts`; an empty set if `image` is None.

    The keys of its terms count as part of the index for `created_at`.
    """
    if image is None:
        return set()
    heads = _all_heads(image) if sorts is SORT_CODES else [SORT_CODES[sort] + sort_value(image, sort) for sort in sorts]
    tie_breaker = _tie_breaker(image)
    found = set(map(b"".join, product(image_scopes(image, zone), heads, [tie_breaker])))
    if "created_at" in sorts:
        found.update(_term_keys(image, zone, tie_breaker))
    return found


def term_keys(image: Image, zone: str | None) -> list[bytes]:
    """Return those of the image's keys that belong to its terms."""
    return _term_keys(image, zone, _tie_breaker(image))


def _term_keys(image: Image, zone: str | None, tie_breaker: bytes) -> list[bytes]:
    prefix = b"" if is_listed(image, zone) else _UNLISTED
    return [prefix + scope + tie_breaker for scope in terms.scopes(image)]


def _all_heads(image: Image) -> tuple[bytes, ...]:
    """Return the sort code and encoded value of the image for every index. The loop is unrolled to save calls."""
    return (
        b"c\x01" + u64(image["created_at"]),
        b"u\x01" + u64(image["updated_at"]),
        b"n" + sort_value(image, "name"),
        b"s" + sort_value(image, "size"),
        b"i" + text_value(image["uuid"]),
        *_common_heads(image["status"], image["disk_format"], image["container_format"]),
    )


@lru_cache(256)
def _common_heads(*values: str | None) -> list[bytes]:
    codes = SORT_CODES["status"], SORT_CODES["disk_format"], SORT_CODES["container_format"]
    return [code + (b"\x00" if value is None else text_value(value)) for code, value in zip(codes, values, strict=True)]


def reindex(txn: Txn, before: Image | None, after: Image | None, zone: str | None = None) -> None:
    """Replace the index keys of the image version `before` by those of `after`. Either version may be None."""
    if before is None:
        txn.put_keys(schema.LISTING, keys(after, zone=zone))
        return
    sorts: Iterable[SortKey] = SORT_CODES
    if after and _in_all_keys(before) == _in_all_keys(after) and is_listed(before, zone) and is_listed(after, zone):
        has_same_terms = terms.inputs(before) == terms.inputs(after)
        if has_same_terms and _in_one_key(before) == _in_one_key(after):
            return
        sorts = [sort for sort in sorts if sort != "id" and before[sort] != after[sort]]
        if not has_same_terms:
            sorts.append("created_at")
    old = keys(before, sorts, zone)
    new = keys(after, sorts, zone)
    if not is_listed(before, zone) and txn.get(schema.LISTING, min(old)) is None:
        old = keys(before)  # a stored index may have it among the listed images
    for key in old - new:
        txn.delete(schema.LISTING, key)
    txn.put_keys(schema.LISTING, new - old)


class Range(NamedTuple):
    """The index keys that begin with `prefix`, and whose rest is at least `start` and below `end`.

    The rest is a sort position. If `is_of_one_value`, it is only the creation time and UUID, and the range is read as a
    part of the index for `created_at`.
    """

    prefix: bytes
    start: bytes = b""
    end: bytes = b"\x02"  # above all encoded values
    is_of_one_value: bool = False


def whole(scopes: list[bytes], sort: SortKey) -> list[Range]:
    """Return the ranges of all images in `scopes`, in the order of `sort`."""
    return [Range(scope + SORT_CODES[sort]) for scope in scopes]


def between(scopes: list[bytes], sort: SortKey, low: int, high: int) -> list[Range]:
    """Return the ranges of the images in `scopes` with low <= attribute `sort` <= high, in the order of `sort`."""
    start = b"\x01" + u64(max(low, 0))
    end = b"\x01" + u64(max(high + 1, 0))
    return [Range(scope + SORT_CODES[sort], start, end) for scope in scopes]


def with_values(scopes: list[bytes], key: SortKey, texts: Iterable[str], sort: SortKey) -> list[Range]:
    """Return the ranges of the images in `scopes` whose attribute `key` is encoded like one of `texts`.

    They are in the order of `sort`, which must be `key` or `created_at`.
    """
    prefixes = [scope + SORT_CODES[key] for scope in scopes]
    values = set(map(text_value, texts))
    if sort == key:
        return [Range(prefix, value, prefix_end(value)) for prefix in prefixes for value in values]
    return of_terms([prefix + value for prefix in prefixes for value in values])


def of_terms(scopes: list[bytes]) -> list[Range]:
    """Return the ranges of the images in these scopes of `terms`, in the order of `created_at`."""
    return [Range(scope, end=b"\xff", is_of_one_value=True) for scope in scopes]


def walk(
    txn: Txn, scopes: list[bytes], sort: SortKey, *, reverse: bool, after: bytes | None = None, value: bytes = b""
) -> Iterator[Entry]:
    """Yield the entries of the images in any of `scopes`, in the order of `sort` and without duplicates.

    `after` is a sort position after which to start. `value` restricts the result to encoded sort values with that
    prefix.
    """
    ranges = whole(scopes, sort)
    if value:
        ranges = [Range(part.prefix, value, prefix_end(value)) for part in ranges]
    return merge(txn, ranges, reverse=reverse, after=after)


def merge(txn: Txn, ranges: list[Range], *, reverse: bool, after: bytes | None) -> Iterator[Entry]:
    """Yield the entries of ranges that have the same order, without duplicates, after the sort position `after`."""
    parts = [_positions(txn, part, after, reverse) for part in ranges]
    positions = parts[0] if len(parts) == 1 else map(itemgetter(0), groupby(heapq.merge(*parts, reverse=reverse)))
    return ((position, _uuid_of(position[-16:])) for position in positions)


def _positions(txn: Txn, part: Range, after: bytes | None, reverse: bool) -> Iterator[bytes]:
    prefix, start, end, is_of_one_value = part
    if after is not None:
        if is_of_one_value:  # a position by `created_at` is a marker byte, the time twice, and the UUID
            after = after[1:9] + after[17:]
        if reverse:
            end = min(end, after)
        else:
            start = max(start, after + b"\x00")
    index_keys = map(itemgetter(0), txn.scan(schema.LISTING, prefix + start, prefix + end, reverse=reverse))
    rests: Iterator[bytes] = map(itemgetter(slice(len(prefix), None)), index_keys)
    return (b"\x01" + rest[:8] + rest for rest in rests) if is_of_one_value else rests
