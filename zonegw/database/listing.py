"""The catalogue's indexes for image lists: one key range per scope and sort key, so that a page has constant cost.

A scope is a set of images that a client may list: all, public, community, an owner's, or those shared with a project
with a given member status. A key is scope · sort code · value · created_at · UUID. The part after the sort code is the
image's sort position (`sort_position`). It is the same in every scope, so that scopes can be merged.

Images that this zone does not list are in a second set of scopes, so that they cost ordinary lists nothing.
"""

import heapq
from collections.abc import Iterable, Iterator
from functools import lru_cache
from hashlib import blake2b
from itertools import groupby, product
from operator import itemgetter
from typing import Final, Literal

from zonegw.database import schema
from zonegw.database.store import Txn, u64, uuid_text
from zonegw.database.table import prefix_end
from zonegw.records import Image, MemberStatus

SortKey = Literal["created_at", "updated_at", "name", "size", "status", "disk_format", "container_format", "id"]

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
    """Return the image's keys in the listing indexes for `sorts`; an empty set if `image` is None."""
    if image is None:
        return set()
    heads = _all_heads(image) if sorts is SORT_CODES else [SORT_CODES[sort] + sort_value(image, sort) for sort in sorts]
    return set(map(b"".join, product(image_scopes(image, zone), heads, [_tie_breaker(image)])))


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
        if _in_one_key(before) == _in_one_key(after):
            return
        sorts = [sort for sort in sorts if sort != "id" and before[sort] != after[sort]]
    old = keys(before, sorts, zone)
    new = keys(after, sorts, zone)
    if not is_listed(before, zone) and txn.get(schema.LISTING, min(old)) is None:
        old = keys(before)  # a stored index may have it among the listed images
    for key in old - new:
        txn.delete(schema.LISTING, key)
    txn.put_keys(schema.LISTING, new - old)


def walk(
    txn: Txn, scopes: list[bytes], sort: SortKey, *, reverse: bool, after: bytes | None = None, value: bytes = b""
) -> Iterator[tuple[bytes, str]]:
    """Yield (sort position, UUID) of the images in any of `scopes`, in the order of `sort` and without duplicates.

    `after` is a sort position after which to start. `value` restricts the result to encoded sort values with that
    prefix.
    """
    ranges = [_range(txn, scope + SORT_CODES[sort], value, after, reverse) for scope in scopes]
    merged = heapq.merge(*ranges, reverse=reverse)
    return ((position, uuid_text(position[-16:])) for position, _ in groupby(merged))


def _range(txn: Txn, prefix: bytes, value: bytes, after: bytes | None, reverse: bool) -> Iterator[bytes]:
    start = prefix + value
    end = prefix_end(prefix + value)
    if after is not None and reverse:
        end = min(end, prefix + after)
    elif after is not None:
        start = max(start, prefix + after + b"\x00")
    index_keys = map(itemgetter(0), txn.scan(schema.LISTING, start, end, reverse=reverse))
    return map(itemgetter(slice(len(prefix), None)), index_keys)
