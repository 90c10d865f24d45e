"""The keys of the listing indexes (`index_definitions.INDEXES`), and how to read them.

One row serves several indexes: a reader merges a few runs of rows.

| prefix | then, before creation and number | serves |
|---|---|---|
| `a`, `b`, `c` | nothing; size; time of the update | all images in these orders |
| `d` | kind: status, visibility and both formats | each of these four |
| `e` | visibility, name | names, also of one visibility |
| `f`, `g`, `h`, `i` | owner, then nothing; name; size; time of the update | one owner's images |
| `j` | zone, and whether it is the home, has data, or both | `home_zone`, `data_zone` |
| `k` to `o` | the value | `tag`, `member`, `member_status`, `listed_in`, `held_by` |
| `p` | data key; no time of creation follows | `number_with_data` |

Owners, zones and other values are hashed, so a run may hold further images: readers check each one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import lru_cache
from hashlib import blake2b
from operator import itemgetter
from typing import Any, NamedTuple
from zlib import crc32

from raftreg.state.encoding.image_rows import read_image
from raftreg.state.encoding.index_definitions import INDEXES, MANY_VALUED, Index, text_sort_value
from raftreg.state.encoding.tables import View, pack, unpack
from raftreg.state.encoding.words import decode_string, encode_string
from raftreg.state.schema import Image, Tombstone

PREFIXES = b"abcdefghijklmnop"
"""The one-byte key prefixes of the listing indexes."""
ANY_ZONE = "*"
"""The placeholder zone under which images without an owner appear in `held_by`, the index of images by the zones with
their copies.
"""

_KIND = ("status", "visibility", "disk_format", "container_format")
_BY_NAME = {"private": b"e0", "shared": b"e1", "community": b"e2", "public": b"e3"}
_OF_ALL = {"created_at": b"a", "size": b"b", "updated_at": b"c"}
_OF_OWNER = {"created_at": b"f", "name": b"g", "size": b"h", "updated_at": b"i"}
_OF_VALUES = {"tag": b"k", "member": b"l", "member_status": b"m", "listed_in": b"n", "held_by": b"o"}
_many_valued_sources = itemgetter("tags", "members", "visibility", "created_at")
_HOME = b"1"
_DATA = b"2"
_BOTH = b"3"
# Times before the year 4235 take 7 bytes, numbers below 2^29 take 4. The last two bits of a key show whether its time
# or its number has the long form.
_SHORT_TIME_END = 0xFE << 48
_SHORT_NUMBER_END = 1 << 29
_LONG_NUMBER = 1
_LONG_TIME = 2
_END_BYTES = (11, 14, 13, 16)
_LONG_NUMBER_MARK = 1 << 55


# -- keys --------------------------------------------------------------------------------------------------------------


def _time(time_us: int) -> bytes:
    return time_us.to_bytes(7) if time_us < _SHORT_TIME_END else b"\xfe" + time_us.to_bytes(8)


def _size(size: int | None) -> bytes:
    if size is None:
        return b"\x00"
    length = (size.bit_length() + 7) >> 3
    return ((length + 1) << 8 * length | size).to_bytes(length + 1)


def _number(number: int, flags: int = 0) -> bytes:
    if number < _SHORT_NUMBER_END:
        return (number << 2 | flags).to_bytes(4)
    return (_LONG_NUMBER_MARK | number << 2 | flags | _LONG_NUMBER).to_bytes(7)


def _end(row: Image | Tombstone) -> bytes:
    created_at = row["created_at"]
    if created_at < _SHORT_TIME_END:
        return created_at.to_bytes(7) + _number(row["number"])
    return _time(created_at) + _number(row["number"], _LONG_TIME)


def _hashed(value: str) -> bytes:
    return crc32(value.encode()).to_bytes(4)


@lru_cache(maxsize=16)  # apply looks for a new key, then writes it
def _data_key_prefix(key: str) -> bytes:
    """Return the index prefix for a data key.

    The hash is cryptographic because apply reads all images under the prefix, so collisions must be hard to produce.
    """
    return b"p" + blake2b(key.encode(), digest_size=7).digest()


@lru_cache(maxsize=1024)
def _kind_prefix(*kind: str | None) -> bytes:
    return b"d" + pack([*map(encode_string, kind)])[1:]


@lru_cache(maxsize=1024)
def _kind_of(prefix: bytes) -> Mapping[str, str | None]:
    return dict(zip(_KIND, map(decode_string, unpack(b"\x94" + prefix[1:])), strict=True))  # 0x94: a list of four


def compact_keys(image: Image) -> list[bytes]:
    """Return all index keys of an image. A key may occur twice."""
    return _listing_keys(image) + data_keys(image)


def data_keys(image: Image) -> list[bytes]:
    """Return the index keys that lead from each of the image's data keys to the image."""
    return [_data_key_prefix(location["key"]) + _number(image["number"]) for location in image["locations"]]


def moved_keys(before: Image | None, after: Image | None) -> tuple[Iterable[bytes], Iterable[bytes]]:
    """Return the listing index keys that an image loses, and those that it gains, by changing from `before` to `after`.

    The keys of `data_keys` are left out: apply reads these, so `Context.reindex` writes them at once.
    """
    if before is None or after is None:
        lost = _listing_keys(before) if before else ()
        gained = _listing_keys(after) if after else ()
        return lost, gained
    # Tags and members can have thousands of keys.
    with_many_valued = _many_valued_sources(before) != _many_valued_sources(after) or before.get(
        "listed_in"
    ) != after.get("listed_in")
    old = set(_listing_keys(before, with_many_valued))
    new = set(_listing_keys(after, with_many_valued))
    return old - new, new - old


def _listing_keys(image: Image, with_many_valued: bool = True) -> list[bytes]:
    end = _end(image)
    owner = image["owner"]
    home = image["home_zone"]
    name = text_sort_value(image["name"]) + end
    size = _size(image["size"]) + end
    updated = _time(image["updated_at"]) + end
    visibility = image["visibility"]
    kind = _kind_prefix(image["status"], visibility, image["disk_format"], image["container_format"])
    keys = [b"a" + end, b"b" + size, b"c" + updated, kind + end, _BY_NAME[visibility] + name]
    if owner is not None:
        hashed = _hashed(owner)
        keys += b"f" + hashed + end, b"g" + hashed + name, b"h" + hashed + size, b"i" + hashed + updated
    roles = {} if home is None else {_hashed(home): _HOME}
    holders: list[str | None] = [*image["replication"]["zones"]] if "replication" in image else []
    for location in image["locations"]:
        holders.append(location["zone"])
        if location["status"] == "active" and location["zone"] is not None:
            hashed = _hashed(location["zone"])
            roles[hashed] = _DATA if roles.get(hashed, _DATA) == _DATA else _BOTH
    for hashed, role in roles.items():
        keys.append(b"j" + hashed + role + end)
    if owner is None or "ownerless" in image:
        holders.append(ANY_ZONE)
    for zone in holders:  # `held_by`: zones beside its home that have a copy of the image, or are to get one
        if zone is not None and zone != home:
            keys.append(b"o" + _hashed(zone) + end)
    if with_many_valued and (image["tags"] or image["members"] or "listed_in" in image):
        keys += _many_valued_keys(image, end)
    return keys


def _many_valued_keys(image: Image, end: bytes) -> Iterator[bytes]:
    for scope in ("tag", "member", "member_status", "listed_in"):
        for value in MANY_VALUED[scope](image):
            yield _OF_VALUES[scope] + _hashed(value) + end


# -- reading ------------------------------------------------------------------------------------------------------


class Run(NamedTuple):
    """A contiguous range of index rows: those whose keys start with `prefix`.

    A row's position in the sort order of its index is `lead`, followed by the rest of its key.
    """

    prefix: bytes
    lead: bytes = b""


SORT_VALUES: Mapping[str, Callable[[Any], bytes]] = {
    **dict.fromkeys(("name", "status", "disk_format", "container_format"), text_sort_value),
    "created_at": _time,
    "updated_at": _time,
    "size": _size,
}
"""The encoder of each attribute by which indexes are ordered. No encoded value starts with 0xff."""
LISTED = {index.scope or index.sort: index for index in INDEXES if index.scope is None or index.sort == "created_at"}
"""The index to use for finding the images with a given value, by the name of the attribute or scope."""


def sort_position(row: Image | Tombstone, sort: str) -> bytes:
    """Return the bytes that give an image's position in a listing sorted by `sort`."""
    fields: Mapping[str, Any] = row
    return _end(row) if sort == "created_at" else SORT_VALUES[sort](fields[sort]) + _end(row)


def end_of_key(key: bytes) -> bytes:
    """Return the suffix of an index key that is the same in all indexes: the image's creation time and number."""
    return key[-_END_BYTES[key[-1] & 3] :]


def number_in_key(key: bytes) -> int:
    if key[-1] & _LONG_NUMBER:
        return (int.from_bytes(key[-7:]) ^ _LONG_NUMBER_MARK) >> 2
    return int.from_bytes(key[-4:]) >> 2


def runs(view: View, index: Index, equal: Mapping[str, Any]) -> list[Run]:
    """Return the ranges of index rows that contain all images with the attribute values in `equal`.

    `equal` must have a value for the index's scope. If it also has one for the sort attribute, the ranges are ordered
    by creation time.
    """
    sort = index.sort
    if sort not in _KIND and (index.scope, sort) != ("visibility", "created_at"):
        only = SORT_VALUES[sort](equal[sort]) if sort in equal else b""
        return [Run(prefix + only) for prefix in _prefixes(index, equal)]
    wanted = {name: equal[name] for name in _KIND if name in equal}.items()
    found: list[Run] = []
    for prefix in _kinds(view):
        kind = _kind_of(prefix)
        if wanted <= kind.items():
            lead = text_sort_value(kind[sort]) if sort in kind and sort not in equal else b""
            found.append(Run(prefix, lead))
    return found


def _kinds(view: View) -> Iterator[bytes]:
    """Yield the index prefix of each combination of status, visibility, disk format and container format in use.

    In practice there are only a few dozen.
    """
    key = view.first_key(b"d")
    while key.startswith(b"d"):
        prefix = key[: -_END_BYTES[key[-1] & 3]]
        yield prefix
        key = view.first_key(max(prefix + b"\xff", key + b"\x00"))  # a corrupt key must not cause an endless loop


def _prefixes(index: Index, equal: Mapping[str, Any]) -> list[bytes]:
    scope = index.scope
    if scope is None or scope == "visibility":
        if index.sort != "name":
            return [_OF_ALL[index.sort]]
        return [prefix for name, prefix in _BY_NAME.items() if equal.get("visibility", name) == name]
    hashed = _hashed(equal[scope])
    if scope in ("home_zone", "data_zone"):
        return [b"j" + hashed + (_HOME if scope == "home_zone" else _DATA), b"j" + hashed + _BOTH]
    return [(_OF_OWNER[index.sort] if scope == "owner" else _OF_VALUES[scope]) + hashed]


def value_prefixes(view: View, name: str, value: Any) -> list[bytes]:
    """Return the key prefixes under which all images with `value` for `name` are indexed, each by creation time.

    `name` must be in LISTED, or be `held_by`: a zone other than the image's home that has a copy, or is to get one.
    """
    if name in _OF_VALUES:
        return [_OF_VALUES[name] + _hashed(value)]
    return [run.prefix for run in runs(view, LISTED[name], {name: value})]


def number_with_data(view: View, key: str) -> int | None:
    """Return the number of the image that has data under this key. If several stored images name it, the oldest."""
    prefix = _data_key_prefix(key)
    if not view.first_key(prefix).startswith(prefix):
        return None
    images = (read_image(view, number_in_key(row)) for row, _ in view.scan(prefix, prefix + b"\xff" * 8))
    ends = [_end(image) for image in images if image and any(copy["key"] == key for copy in image["locations"])]
    return number_in_key(min(ends)) if ends else None
