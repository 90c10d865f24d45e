"""Defines the listing indexes: by which values they group and sort images.

`raftreg.state.encoding.indexes` has their keys.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from raftreg.state.schema import Audience, Image

TEXT_SORT_BYTES_MAX = 128


def text_sort_value(text: str | None) -> bytes:
    """Encode a string for sorting by code point, up to TEXT_SORT_BYTES_MAX bytes. None sorts first.

    No encoded value is a prefix of another.
    """
    if text is None:
        return b"\x00"
    return b"\x01" + text.encode()[:TEXT_SORT_BYTES_MAX].replace(b"\x00", b"\x01") + b"\x00"


SORTS = ("created_at", "name", "status", "disk_format", "container_format", "size", "updated_at")
"""The attributes that listing indexes sort by.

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


def audience(image: Image) -> Audience:
    """Return the fields that decide which tenants and zones see the image, in their form for change records."""
    fields: Audience = {"owner": image["owner"], "visibility": image["visibility"], "members": _members(image)}
    if "replication" in image:
        fields["replication"] = {"zones": sorted(image["replication"]["zones"])}
    if "ownerless" in image:
        fields["ownerless"] = True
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

    scope: str | None
    sort: str


INDEXES = (
    Index(None, "created_at"),
    Index(None, "name"),
    Index(None, "status"),
    Index(None, "disk_format"),
    Index(None, "container_format"),
    Index(None, "size"),
    Index(None, "updated_at"),
    # One owner's images are too few to filter them from a listing of all images. Other scopes have fewer indexes, since
    # each index costs one row per image on every peer.
    Index("owner", "created_at"),
    Index("owner", "name"),
    Index("owner", "size"),
    Index("owner", "updated_at"),
    Index("visibility", "created_at"),
    Index("visibility", "name"),
    Index("home_zone", "created_at"),
    Index("data_zone", "created_at"),
    Index("tag", "created_at"),
    Index("member", "created_at"),
    Index("member_status", "created_at"),
    Index("data_key", "created_at"),
    Index("listed_in", "created_at"),
)
