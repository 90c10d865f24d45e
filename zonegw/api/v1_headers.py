"""Images API v1: conversion of images to and from `x-image-meta-*` headers, and to JSON documents.

Names of headers are case-insensitive, and clients may send `-` for `_`. Properties are therefore matched by a *plain*
name, in lower case and with `_`. Characters that a header can't have are percent-encoded in names and values, as
glanceclient does.
"""

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from string import ascii_lowercase, ascii_uppercase
from typing import Any, cast
from urllib.parse import quote, unquote

from zonegw.api.schema import IMAGE_STATUSES, RESERVED_PREFIX
from zonegw.errors import BadRequest, Forbidden
from zonegw.images.query import parse_whole_number
from zonegw.images.writes import Changes
from zonegw.records import Image

META = "x-image-meta-"
PROPERTY = META + "property-"
COPY_FROM = "x-glance-api-copy-from"
UUID_PROPERTY = RESERVED_PREFIX + "uuid"
TRUE_WORDS = frozenset({"true", "t", "1", "yes", "y", "on"})
AMAZON_FORMATS = frozenset({"ami", "ari", "aki"})

_PLAIN = str.maketrans(ascii_uppercase + "-", ascii_lowercase + "_")
# A % needs encoding only before two hexadecimal digits. Spaces at the ends of a value would be lost in transit.
_NOT_IN_VALUES = re.compile(r"%(?=[0-9A-Fa-f]{2})|[^\x20-\x7e]|\A | \Z")
_NOT_IN_NAMES = re.compile(r"[^A-Za-z0-9!#$&'*+.^_`|~-]")


@dataclass(slots=True)
class Meta:
    """The image metadata in the headers of a v1 request.

    Attributes have the names that `Images` uses. Property names are normalized by `plain`.
    """

    attributes: dict[str, Any] = field(default_factory=dict)
    properties: dict[str, str] = field(default_factory=dict)
    is_public: bool | None = None
    number: int | None = None
    size: int | None = None
    checksum: str | None = None
    store: str | None = None
    # The name of the header, if any, that requests the data from a source other than the body.
    source: str | None = None


def plain(name: str) -> str:
    """Normalize a name from a header: use lower case, and `_` for `-`."""
    return name.translate(_PLAIN)


def encode_value(text: str) -> str:
    return _NOT_IN_VALUES.sub(_quoted, text)


def encode_name(name: str) -> str:
    return _NOT_IN_NAMES.sub(_quoted, name)


def _quoted(match: re.Match[str]) -> str:
    return quote(match[0], safe="")


def decode(text: str) -> str:
    """Percent-decode a header's name or value. Raises BadRequest if `text` is not UTF-8, and returns it unchanged if
    the decoded bytes would not be.
    """
    try:
        text.encode()
    except UnicodeEncodeError:
        raise BadRequest("an x-image-meta header is not UTF-8") from None
    try:
        return unquote(text, errors="strict")
    except UnicodeDecodeError:
        return text


# Parsing request headers.


def from_headers(headers: Iterable[tuple[str, str]]) -> Meta:
    """Read the metadata of a request. Raises BadRequest for an invalid value. Attributes that only the gateway sets are
    ignored, because clients send back all that they received."""
    meta = Meta()
    for header, text in headers:
        prefix = next(
            (candidate for candidate in (PROPERTY, META, COPY_FROM) if header.lower().startswith(candidate)), None
        )
        if prefix is None:
            continue
        name = plain(decode(header[len(prefix) :]))
        value = decode(text)
        if prefix == META:
            _ATTRIBUTES.get(name, _ignore)(meta, name, value)
        elif prefix == COPY_FROM:
            if value:
                meta.source = COPY_FROM
        elif not name.startswith(RESERVED_PREFIX):
            meta.properties[name] = value
    return meta


def _set_string(meta: Meta, name: str, value: str) -> None:
    meta.attributes[name] = value or None


def _set_owner(meta: Meta, name: str, value: str) -> None:
    if value:
        meta.attributes[name] = value


def _set_minimum(meta: Meta, name: str, value: str) -> None:
    meta.attributes[name] = parse_whole_number(name, value or "0")


def _set_boolean(meta: Meta, name: str, value: str) -> None:
    meta.attributes[name] = value.lower() in TRUE_WORDS


def _set_is_public(meta: Meta, name: str, value: str) -> None:
    meta.is_public = value.lower() in TRUE_WORDS


def _set_number(meta: Meta, name: str, value: str) -> None:
    meta.number = parse_whole_number(name, value) if value else None


def _set_size(meta: Meta, name: str, value: str) -> None:
    meta.size = parse_whole_number(name, value) if value else None


def _set_checksum(meta: Meta, name: str, value: str) -> None:
    meta.checksum = value.lower() or None


def _set_store(meta: Meta, name: str, value: str) -> None:
    meta.store = value or None


def _set_source(meta: Meta, name: str, value: str) -> None:
    if value:
        meta.source = META + name


def _check_status(meta: Meta, name: str, value: str) -> None:
    if value and value not in IMAGE_STATUSES:
        raise BadRequest(f"Invalid image status {value!r:.60}; it is one of {', '.join(IMAGE_STATUSES)}")


def _ignore(meta: Meta, name: str, value: str) -> None:
    pass


_ATTRIBUTES = {
    "id": _set_number,
    "name": _set_string,
    "disk_format": _set_string,
    "container_format": _set_string,
    "owner": _set_owner,
    "min_disk": _set_minimum,
    "min_ram": _set_minimum,
    "protected": _set_boolean,
    "is_public": _set_is_public,
    "size": _set_size,
    "checksum": _set_checksum,
    "store": _set_store,
    "location": _set_source,
    "status": _check_status,
}


# Converting metadata into arguments of use cases.


def new_image(meta: Meta) -> tuple[dict[str, Any], dict[str, str]]:
    """Return the attributes and properties with which to create an image. Raises Forbidden if the client tries to
    choose the image number.
    """
    if meta.number is not None:
        raise Forbidden("x-image-meta-id can't be chosen: leave it out")
    visibility = "public" if meta.is_public else "shared"
    attributes = {"disk_format": None, "container_format": None} | meta.attributes | {"visibility": visibility}
    return attributes | _amazon_formats(attributes), meta.properties


def changes(meta: Meta, image: Image, *, purge: bool) -> Changes:
    """Return the changes that an update with the metadata `meta` makes to `image`. With `purge`, properties that `meta`
    lacks are removed.
    """
    if meta.number not in (None, image["number"]):
        raise Forbidden(f"x-image-meta-id can't be changed: it is {image['number']}")
    wanted = meta.attributes | _visibility(meta, image)
    wanted |= _amazon_formats(image | wanted)
    present = cast("Mapping[str, Any]", image)
    values = {name: value for name, value in wanted.items() if present[name] != value}
    names = stored_property_names(image["properties"])
    for key, value in meta.properties.items():
        name = names.get(key, key)
        if image["properties"].get(name) != value:
            values[f"properties.{name}"] = value
    purged = [f"properties.{name}" for key, name in names.items() if key not in meta.properties] if purge else []
    return Changes(values, purged)


def _visibility(meta: Meta, image: Image) -> dict[str, str]:
    """Return the change of visibility that `is_public` requests, or {} for no change. An image that stops being public
    becomes `shared`.
    """
    if meta.is_public is None or meta.is_public == (image["visibility"] == "public"):
        return {}
    return {"visibility": "public" if meta.is_public else "shared"}


def _amazon_formats(attributes: Mapping[str, Any]) -> dict[str, str]:
    """Return `disk_format` and `container_format` for an Amazon image (ami, ari, aki), or {} for other images.

    The two must be equal, so a client may omit either. Raises BadRequest if they differ.
    """
    given = {attributes["disk_format"], attributes["container_format"]} - {None}
    if not given & AMAZON_FORMATS:
        return {}
    if len(given) > 1:
        raise BadRequest("Invalid mix of disk and container formats: for an Amazon image both must be the same")
    return dict.fromkeys(("disk_format", "container_format"), given.pop())


# Rendering images.


def stored_property_names(properties: Mapping[str, str]) -> dict[str, str]:
    """Map normalized names (see `plain`) to stored names, for the properties that v1 headers can show, change and
    purge.

    Properties with the reserved prefix are omitted. If several names normalize alike, the first in sort order wins.
    """
    ordered = sorted(name for name in properties if not plain(name).startswith(RESERVED_PREFIX))
    return {plain(name): name for name in reversed(ordered)}


def document(image: Image) -> dict[str, Any]:
    """Return an image's full JSON representation in the Images API v1."""
    shown = {
        name: image[name]
        for name in (
            "name",
            "disk_format",
            "container_format",
            "checksum",
            "status",
            "protected",
            "min_disk",
            "min_ram",
            "owner",
        )
    }
    return shown | {
        "id": image["number"],
        "size": image["size"] or 0,
        "is_public": image["visibility"] == "public",
        "created_at": _time(image["created_at"]),
        "updated_at": _time(image["updated_at"]),
        "deleted": False,
        "deleted_at": None,
        "properties": image["properties"] | {UUID_PROPERTY: image["uuid"]},
    }


def summary(image: Image) -> dict[str, Any]:
    """Return the few fields of an image that the brief list `GET /v1/images` shows."""
    shown = document(image)
    return {name: shown[name] for name in ("id", "name", "size", "disk_format", "container_format", "checksum")}


def to_headers(image: Image) -> dict[str, str]:
    """Return an image's attributes and properties as `x-image-meta-*` response headers."""
    shown = document(image)
    del shown["properties"]
    headers = {META + name: _header_value(value) for name, value in shown.items()}
    for name in stored_property_names(image["properties"]).values():
        headers[PROPERTY + encode_name(name)] = encode_value(image["properties"][name])
    return headers | {PROPERTY + UUID_PROPERTY: image["uuid"]}


def _header_value(value: Any) -> str:
    return "" if value is None else encode_value(str(value))


def _time(microseconds: int) -> str:
    return datetime.fromtimestamp(microseconds // 1_000_000, UTC).strftime("%Y-%m-%dT%H:%M:%S")
