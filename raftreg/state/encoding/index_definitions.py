"""Defines the listing indexes: by which values they group and sort images, and the keys that follow from that.

`raftreg.state.encoding.indexes` chooses between these keys and the compact keys of feature level 4.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from raftreg.state.encoding.tables import LISTING, View, scope_value, u64
from raftreg.state.schema import Audience, Image, Tombstone

TEXT_SORT_BYTES_MAX = 128


def text_sort_value(text: str | None) -> bytes:
    """Encode a string for sorting by code point, up to TEXT_SORT_BYTES_MAX bytes. None sorts first.

    No encoded value is a prefix of another.
    """
    if text is None:
        return b"\x00"
    return b"\x01" + text.encode()[:TEXT_SORT_BYTES_MAX].replace(b"\x00", b"\x01") + b"\x00"


def number_sort_value(number: int | None) -> bytes:
    """Encode a number for sorting. None sorts first."""
    return b"\x00" if number is None else b"\x01" + number.to_bytes(8, "big")


SORTS: dict[str, Callable[[Any], bytes]] = {
    "created_at": u64,
    "name": text_sort_value,
    "status": text_sort_value,
    "disk_format": text_sort_value,
    "container_format": text_sort_value,
    "size": number_sort_value,
    "updated_at": u64,
}
"""The attributes that listing indexes sort by, each with the encoder of its values. No encoded value starts with 0xff.

Images with the same value are ordered by creation, then by number. So such an index also serves a filter on that value.
"""


def _data_zones(image: Image) -> list[str]:
    """Return the zones that hold the image's data."""
    if not image["locations"]:
        return []
    zones = (location["zone"] for location in image["locations"] if location["status"] == "active")
    return list(dict.fromkeys(zone for zone in zones if zone is not None))


def member_scope(project: str, status: str) -> str:
    """Return the value under which the index `member_status` lists a project's membership with this status."""
    return f"{status} {project}"


def _members(image: Image) -> list[str]:
    """Return the projects that the image is shared with: none unless its visibility is `shared`."""
    return list(image["members"]) if image["visibility"] == "shared" else []


def zones_of(image: Mapping[str, Any]) -> list[str]:
    """Return the home zone of an image and the zones of its locations. `image` may also be an `Audience`."""
    if "locations" not in image:
        zones: list[str] = image.get("zones", [])
        return zones
    return sorted({image["home_zone"], *[location["zone"] for location in image["locations"]]} - {None})


def audience(image: Image, level: int = 1) -> Audience:
    """Return the fields that decide which tenants and zones see the image, in their form for change records at
    `level`.
    """
    fields: Audience = {"owner": image["owner"], "visibility": image["visibility"], "members": _members(image)}
    if "replication" in image:
        fields["replication"] = {"zones": sorted(image["replication"]["zones"])}
    if "ownerless" in image:
        fields["ownerless"] = True
    if level >= 4:
        fields["zones"] = zones_of(image)
    return fields


MANY_VALUED: dict[str, Callable[[Image], list[str]]] = {
    "tag": lambda image: list(image["tags"]),
    "data_zone": _data_zones,
    "data_key": lambda image: [location["key"] for location in image["locations"]],
    "member": _members,
    "listed_in": lambda image: image.get("listed_in", []),
    "member_status": lambda image: [member_scope(name, image["members"][name]["status"]) for name in _members(image)],
}
"""The index groupings (*scopes*) in which an image can have several values, such as tags, each with the function that
returns these values.
"""


def scope_values(image: Image, scope: str) -> list[Any]:
    """Return the image's values for an attribute or an index scope, such as its tags for `tag`."""
    if scope in MANY_VALUED:
        return MANY_VALUED[scope](image)
    fields: Mapping[str, Any] = image
    value = fields[scope]
    return [] if value is None else [value]


@dataclass(frozen=True, slots=True)
class Index:
    """The definition of a listing index, which groups images by `scope`, and orders each group by `sort`, creation time
    and number.

    `scope` is an attribute or a key of MANY_VALUED. With None, all images form one group.
    """

    code: int
    scope: str | None
    sort: str

    @property
    def prefix(self) -> bytes:
        return LISTING + bytes((self.code,))


# Codes are stored: never reuse one for another index.
INDEXES = (
    Index(1, None, "created_at"),
    Index(2, None, "name"),
    Index(3, None, "status"),
    Index(4, None, "disk_format"),
    Index(5, None, "container_format"),
    Index(6, None, "size"),
    Index(7, None, "updated_at"),
    # One owner's images are too few to filter them from a listing of all images. Other scopes have fewer indexes, since
    # each index costs one row per image on every peer.
    Index(8, "owner", "created_at"),
    Index(9, "owner", "name"),
    Index(10, "owner", "size"),
    Index(11, "owner", "updated_at"),
    Index(12, "visibility", "created_at"),
    Index(13, "visibility", "name"),
    Index(14, "home_zone", "created_at"),
    Index(15, "data_zone", "created_at"),
    Index(16, "tag", "created_at"),
    Index(17, "member", "created_at"),
    Index(18, "member_status", "created_at"),
    Index(19, "data_key", "created_at"),
    Index(20, "listed_in", "created_at"),
)

_Prefixes = tuple[tuple[bytes, int], ...]


@dataclass(frozen=True, slots=True)
class IndexPlan:
    """A set of listing indexes, grouped by scope so that `index_keys` can compute an image's keys quickly."""

    by_value: tuple[tuple[str | None, _Prefixes], ...]
    by_values: tuple[tuple[Callable[[Image], list[str]], _Prefixes], ...]

    @staticmethod
    def of(indexes: Iterable[Index]) -> IndexPlan:
        prefixes: dict[str | None, list[tuple[bytes, int]]] = {}
        for index in indexes:
            prefixes.setdefault(index.scope, []).append((index.prefix, tuple(SORTS).index(index.sort)))
        return IndexPlan(
            tuple((scope, tuple(pairs)) for scope, pairs in prefixes.items() if scope not in MANY_VALUED),
            tuple((MANY_VALUED[scope], tuple(pairs)) for scope, pairs in prefixes.items() if scope in MANY_VALUED),
        )


_ALL_INDEXES = IndexPlan.of(INDEXES)
_OTHER_SORTS = tuple((name, encode) for name, encode in SORTS.items() if name != "created_at")


def sort_end(row: Image | Tombstone, sort: str) -> bytes:
    """Return the bytes that give an image's position in a listing sorted by `sort`: the index key after its scope."""
    end = u64(row["created_at"]) + u64(row["number"])
    fields: Mapping[str, Any] = row
    return end if sort == "created_at" else SORTS[sort](fields[sort]) + end


def index_keys(image: Image, plan: IndexPlan = _ALL_INDEXES) -> list[bytes]:
    """Return an image's keys in the listing indexes of `plan`, in the key layout that is used below feature level 4."""
    end = image["created_at"].to_bytes(8, "big") + image["number"].to_bytes(8, "big")
    fields: Mapping[str, Any] = image
    ends = [end]
    keys = []
    for name, encode in _OTHER_SORTS:
        ends.append(encode(fields[name]) + end)
    for scope, prefixes in plan.by_value:
        if scope is None or fields[scope] is not None:
            between = b"" if scope is None else scope_value(fields[scope])
            for prefix, sort in prefixes:
                keys.append(prefix + between + ends[sort])
    if not (image["tags"] or image["locations"] or image["members"] or "listed_in" in image):  # all MANY_VALUED scopes
        return keys
    for values, prefixes in plan.by_values:
        for value in values(image):
            between = scope_value(value)
            keys += [prefix + between + ends[sort] for prefix, sort in prefixes]
    return keys


# The attribute from which a scope's values are derived, where its name differs.
_MADE_OF = {
    "tag": "tags",
    "data_zone": "locations",
    "data_key": "locations",
    "member": "visibility",
    "member_status": "visibility",
}


@functools.lru_cache(maxsize=256)
def plan_of_changed(changed: frozenset[str], members: bool) -> IndexPlan:
    """Return the indexes in which an image's keys may differ after a change of these attributes, or of its
    `members`.
    """

    def moves(index: Index) -> bool:
        scope = index.scope or index.sort
        of_members = scope in ("member", "member_status")
        if "created_at" in changed:  # by an import; every key has it
            return True
        return index.sort in changed or _MADE_OF.get(scope, scope) in changed or (members and of_members)

    return IndexPlan.of(filter(moves, INDEXES))


def data_key_prefix(key: str) -> bytes:
    """Return the beginning of the index row that leads from a data key to its image."""
    return DATA_KEYS.prefix + scope_value(key)


DATA_KEYS = next(index for index in INDEXES if index.scope == "data_key")

INDEXED = frozenset(SORTS) | {"owner", "visibility", "home_zone", "tags", "locations", "listed_in"}
"""Attributes whose change can change the index keys of an image. Any change of members can, too."""


def number_of_index_key(key: bytes) -> int:
    return int.from_bytes(key[-8:], "big")


def number_with_data(view: View, key: str) -> int | None:
    """Return the number of the image that has data under this key."""
    prefix = data_key_prefix(key)
    row = next(view.scan(prefix, prefix + b"\xff"), None)
    return None if row is None else number_of_index_key(row[0])
