"""Outlines: images without the fields that clients supply, which make up most of an image's size.

The result of a gateway's write has an outline in place of the image. The gateway derives the missing fields from the
previous version and its own command. The outline's digest proves that it has derived the right values.
"""

from collections.abc import Mapping
from typing import Any, TypedDict

import msgspec

from raftreg.state.encoding.tables import hash16

# Gateways and peers of different releases must agree on this list.
_OMITTED = ("uuid", "name", "owner", "checksum", "os_hash_value", "tags", "properties", "locations")
_BLANKS = dict.fromkeys(_OMITTED)
# The order of the keys in a map has no meaning.
_encode = msgspec.msgpack.Encoder(order="sorted").encode


class Outline(TypedDict):
    """The `fields` of an image, with None for the omitted ones, and the `digest` of the omitted values."""

    fields: dict[str, Any]
    digest: bytes


def outline_of(image: Mapping[str, Any]) -> Outline:
    return {"fields": {**image, **_BLANKS}, "digest": _digest(image)}


def fill_in(outline: Outline, expected: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return an outline's image, with the omitted fields taken from `expected`; None if the image has other values."""
    if _digest(expected) != outline["digest"]:
        return None
    return outline["fields"] | {name: expected[name] for name in _OMITTED}


def _digest(image: Mapping[str, Any]) -> bytes:
    return hash16(_encode([image[name] for name in _OMITTED]))
