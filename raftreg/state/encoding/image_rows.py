"""Encodes and decodes the stored row of an image.

A row is a msgpack list: the image's history (`raftreg.state.history.kept_acts`), then its fields by position,
with strings in short forms (`raftreg.state.encoding.words`), then a map of its optional fields. It omits repeated
values: a location's size and hashes if they equal the image's, and the property `owner_id` if it equals the owner. The
attributes that an upload sets share one version number.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Any

from raftreg.state.encoding.tables import View, image_key, pack, unpack_row
from raftreg.state.encoding.words import Short, decode_string, encode_hex, encode_string, uuid_text
from raftreg.state.schema import Image

HISTORY_BYTES_MAX = 255
"""The maximum size of a history inside an image's row, about six events. Its length is stored in one byte."""

# A row begins with msgpack's type "array 16" and two bytes of length, then the type and the length of the history.
_HISTORY_AT = 5
_BLANK: Any = dict.fromkeys(
    (
        "number",
        "uuid",
        "version",
        "revision",
        "home_zone",
        "owner",
        "name",
        "status",
        "visibility",
        "disk_format",
        "container_format",
        "min_disk",
        "min_ram",
        "size",
        "virtual_size",
        "checksum",
        "os_hash_algo",
        "os_hash_value",
        "protected",
        "os_hidden",
        "created_at",
        "updated_at",
        "tags",
        "properties",
        "locations",
        "members",
        "attribute_versions",
    )
)
_POSITIONAL = frozenset(_BLANK)
_LOCATION_FIELDS = frozenset(("zone", "store", "key", "size", "md5", "sha512", "status"))
_UPLOADED = ("status", "size", "virtual_size", "checksum", "os_hash_algo", "os_hash_value", "locations")
_OWNER_ID = encode_string("owner_id")
_USER_ID = encode_string("user_id")


def compact_row(image: Image) -> bytes:
    """Encode an image as its stored row, with an empty history."""
    properties = image["properties"]
    versions = image["attribute_versions"]
    size = image["size"]
    md5 = image["checksum"]
    hash_value = image["os_hash_value"]
    names = [*map(encode_string, properties)]
    values = [*map(encode_string, properties.values())]
    if properties.get("owner_id", 0) == image["owner"]:
        values[names.index(_OWNER_ID)] = None
    uploaded = versions.get("status", 0)
    if uploaded and [*map(versions.get, _UPLOADED)].count(uploaded) == len(_UPLOADED):
        versions = versions.copy()
        for name in _UPLOADED:
            del versions[name]
    else:
        uploaded = 0
    locations = []
    for copy in image["locations"]:
        fields: list[object] = [copy["zone"], encode_string(copy["store"]), encode_hex(copy["key"])]
        rest = _extra_fields(copy, _LOCATION_FIELDS) if len(copy) > len(_LOCATION_FIELDS) else False
        if (copy["size"], copy["md5"], copy["sha512"], copy["status"]) != (size, md5, hash_value, "active"):
            fields += (
                rest,
                copy["size"],
                encode_string(copy["md5"]),
                encode_string(copy["sha512"]),
                encode_string(copy["status"]),
            )
        elif rest:
            fields.append(rest)
        locations.append(fields)
    return pack(
        (
            b"",
            image["number"],
            bytes.fromhex(image["uuid"].replace("-", "")),
            image["version"],
            image["revision"],
            image["home_zone"],
            encode_string(image["owner"]),
            image["name"],
            encode_string(image["status"]),
            encode_string(image["visibility"]),
            encode_string(image["disk_format"]),
            encode_string(image["container_format"]),
            image["min_disk"],
            image["min_ram"],
            size,
            image["virtual_size"],
            md5 and encode_hex(md5),
            encode_string(image["os_hash_algo"]),
            hash_value and encode_hex(hash_value),
            image["protected"],
            image["os_hidden"],
            image["created_at"],
            image["updated_at"] - image["created_at"],
            image["tags"],
            names,
            values,
            locations,
            image["members"],
            uploaded,
            {encode_string(name): version for name, version in versions.items()} if versions else {},
            _extra_fields(image, _POSITIONAL) if len(image) > len(_POSITIONAL) else False,
        )
    )


def _extra_fields(fields: Any, known: frozenset[str]) -> dict[str, object]:
    return {name: fields[name] for name in sorted(fields.keys() - known)}


def unpack_image(row: bytes) -> Image:
    """Decode an image from its stored row."""
    (
        _,
        number,
        uuid,
        version,
        revision,
        home_zone,
        owner,
        name,
        status,
        visibility,
        disk_format,
        container_format,
        min_disk,
        min_ram,
        size,
        virtual_size,
        md5,
        algorithm,
        hash_value,
        protected,
        hidden,
        created_at,
        updated_after,
        tags,
        names,
        values,
        packed_locations,
        members,
        uploaded,
        versions,
        optional,
    ) = unpack_row(row)
    if type(md5) is bytes:
        md5 = md5.hex()
    if type(hash_value) is bytes:
        hash_value = hash_value.hex()
    locations: list[Any] = []
    for zone, store, key, *overrides in packed_locations:
        location = {
            "size": size,
            "md5": md5,
            "sha512": hash_value,
            "status": "active",
            "zone": zone,
            "store": decode_string(store),
            "key": key.hex() if type(key) is bytes else key,
        }
        if overrides:
            location.update(overrides[0] or ())
            if len(overrides) > 1:
                location.update(
                    size=overrides[1],
                    md5=decode_string(overrides[2]),
                    sha512=decode_string(overrides[3]),
                    status=decode_string(overrides[4]),
                )
        locations.append(location)
    properties = dict(zip(map(decode_string, names), map(decode_string, values)))  # noqa: B905  # `strict` is slow
    if properties.get("owner_id", 0) is None:
        properties["owner_id"] = decode_string(owner)
    if versions:
        versions = dict(zip(map(decode_string, versions), versions.values(), strict=True))
    if uploaded:
        versions = {**_uploaded_at(uploaded), **versions}
    image: Image = _BLANK.copy()  # a dict literal of this size would be resized twice
    image["number"] = number
    image["uuid"] = uuid_text(uuid)
    image["version"] = version
    image["revision"] = revision
    image["home_zone"] = home_zone
    image["owner"] = decode_string(owner)
    image["name"] = name
    image["status"] = decode_string(status)
    image["visibility"] = decode_string(visibility)
    image["disk_format"] = decode_string(disk_format)
    image["container_format"] = decode_string(container_format)
    image["min_disk"] = min_disk
    image["min_ram"] = min_ram
    image["size"] = size
    image["virtual_size"] = virtual_size
    image["checksum"] = md5
    image["os_hash_algo"] = decode_string(algorithm)
    image["os_hash_value"] = hash_value
    image["protected"] = protected
    image["os_hidden"] = hidden
    image["created_at"] = created_at
    image["updated_at"] = created_at + updated_after
    image["tags"] = tags
    image["properties"] = properties
    image["locations"] = locations
    image["members"] = members
    image["attribute_versions"] = versions
    if optional:
        image.update(optional)
    return image


@lru_cache(maxsize=16)
def _uploaded_at(version: int) -> dict[str, int]:
    return dict.fromkeys(_UPLOADED, version)


def read_image(view: View, number: int) -> Image | None:
    """Return the image with this number, or None if it is unknown or deleted."""
    row = view.get(image_key(number))
    return None if row is None else unpack_image(row)


def origin_in(row: bytes) -> tuple[int, Short, Short, str | None]:
    """Return an image's creation time, property `user_id`, owner and home zone, as `compact_row` has encoded them in
    `row`.

    The first event of the image's history is stored relative to these values.
    """
    fields = unpack_row(row)
    home_zone = fields[5]
    owner = fields[6]
    created_at = fields[21]
    names = fields[24]
    values = fields[25]
    user_id = values[names.index(_USER_ID)] if _USER_ID in names else None
    return created_at, user_id, owner, home_zone


def history_in(row: bytes) -> bytes:
    """Return the encoded history events that are embedded in an image's row, or empty bytes if there are none."""
    return row[_HISTORY_AT : _HISTORY_AT + row[_HISTORY_AT - 1]]


def with_history(row: bytes, history: bytes) -> bytes:
    """Return an image's row, which `compact_row` has encoded, with its embedded history events replaced by
    `history`.
    """
    return row[: _HISTORY_AT - 1] + bytes((len(history),)) + history + row[_HISTORY_AT + row[_HISTORY_AT - 1] :]
