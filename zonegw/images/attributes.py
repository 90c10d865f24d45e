"""The attributes that clients set: their defaults, and the checks of values, properties and tags."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from zonegw.config.limits import Limits
from zonegw.database.store import pack
from zonegw.errors import BadRequest, BodyTooLarge
from zonegw.records import Image

DISK_FORMATS = ("ami", "ari", "aki", "vhd", "vhdx", "vmdk", "raw", "qcow2", "vdi", "ploop", "iso")
CONTAINER_FORMATS = ("ami", "ari", "aki", "bare", "ovf", "ova", "docker", "compressed")
Formats = Mapping[str, tuple[str, ...]]
USUAL_FORMATS: Formats = {"disk_format": DISK_FORMATS, "container_format": CONTAINER_FORMATS}
VISIBILITIES = ("community", "public", "private", "shared")
DEFAULTS: Mapping[str, Any] = {
    "name": None,
    "disk_format": None,
    "container_format": None,
    "visibility": "shared",
    "owner": None,
    "min_disk": 0,
    "min_ram": 0,
    "protected": False,
    "os_hidden": False,
}
"""All attributes that clients can set, with the values of an image that is created without them."""
INT32_MAX = 2**31 - 1


def check_attributes(
    attributes: Mapping[str, Any],
    properties: Mapping[str, Any],
    tags: list[str],
    limits: Limits,
    before: Mapping[str, Any] | None = None,
    formats: Formats = USUAL_FORMATS,
) -> None:
    """Validate the attributes, properties and tags that a client sets. Raises BadRequest or BodyTooLarge.

    A format that the image already had `before` is accepted, because the image may come from another zone or from
    Glance.
    """
    _check_length("name", attributes["name"], limits.name_max_chars)
    check_string("owner", attributes["owner"], limits.name_max_chars)
    for name, allowed in formats.items():
        if before is None or attributes[name] != before[name]:
            _check_choice(name, attributes[name], (None, *allowed))
            _check_formats_match(attributes)
    _check_choice("visibility", attributes["visibility"], VISIBILITIES)
    for name in ("min_disk", "min_ram"):
        value = attributes[name]
        if isinstance(value, bool) or not isinstance(value, int) or not 0 <= value <= INT32_MAX:
            raise BadRequest(f"Invalid value '{value}' for {name}: it must be an integer from 0 to {INT32_MAX}")
    for name in ("protected", "os_hidden"):
        if not isinstance(attributes[name], bool):
            raise BadRequest(f"Invalid value '{attributes[name]}' for {name}: it must be true or false")
    _check_properties(properties, limits)
    check_tags(tags, limits)
    if metadata_bytes(attributes["name"], properties, tags) > limits.metadata_max_bytes:
        raise BodyTooLarge(f"the image's metadata are larger than {limits.metadata_max_bytes} bytes")


def metadata_bytes(name: str | None, properties: Mapping[str, Any], tags: list[str]) -> int:
    """Return the encoded size of an image's name, properties and tags, which `limits.metadata_max_bytes` bounds."""
    return len(pack([name, properties, tags]))


def _check_formats_match(attributes: Mapping[str, Any]) -> None:
    disk = attributes["disk_format"]
    container = attributes["container_format"]
    if disk in ("ami", "ari", "aki") and container in ("ami", "ari", "aki") and disk != container:
        raise BadRequest("Invalid mix of disk and container formats: for an Amazon image both must be the same")


def check_string(name: str, value: Any, chars: int) -> None:
    """Check that `value` is None or a string of at most `chars` characters without U+0000. Raises BadRequest."""
    _check_length(name, value, chars)
    if "\x00" in (value or ""):  # the registry would refuse the write after it was acknowledged here
        raise BadRequest(f"{name} contains the character U+0000: remove it")


def _check_length(name: str, value: Any, chars: int) -> None:
    if value is not None and (not isinstance(value, str) or len(value) > chars):
        raise BadRequest(f"Invalid value for {name}: it must be a string of at most {chars} characters")


def _check_choice(name: str, value: Any, choices: tuple[str | None, ...]) -> None:
    if value not in choices:
        raise BadRequest(f"Invalid value '{value}' for {name}: it must be one of {', '.join(c for c in choices if c)}")


def _check_properties(properties: Mapping[str, Any], limits: Limits) -> None:
    if len(properties) > limits.properties_max:
        raise BodyTooLarge(f"an image can have at most {limits.properties_max} properties")
    for name, value in properties.items():
        if len(name) > limits.name_max_chars:
            raise BadRequest(f"the name of a property can have at most {limits.name_max_chars} characters")
        if not isinstance(value, str):
            raise BadRequest(f"Invalid value {value!r} for property {name}: it must be a string")
        if len(value.encode("utf-8", "surrogatepass")) > limits.property_value_max_bytes:
            raise BodyTooLarge(f"property {name} is larger than {limits.property_value_max_bytes} bytes")


def check_tags(tags: list[str], limits: Limits) -> None:
    """Check the number and the length of an image's tags. Raises BodyTooLarge or BadRequest."""
    if len(tags) > limits.tags_max:
        raise BodyTooLarge(f"an image can have at most {limits.tags_max} tags")
    for tag in tags:
        if len(tag) > limits.tag_max_chars:
            raise BadRequest(f"a tag can have at most {limits.tag_max_chars} characters")


def check_within(
    limits: Limits,
    attributes: Mapping[str, Any],
    properties: Mapping[str, Any],
    tags: list[str],
    before: Image | None,
    formats: Formats,
    *,
    hides: bool,
) -> None:
    """Validate an image's metadata, and let it exceed a size limit as far as it already did `before` the update.

    With `hides`, a quarter of the allowed properties and bytes is reserved for properties that the client may not read.
    Raises BadRequest or BodyTooLarge.
    """
    if hides:
        limits = replace(
            limits, properties_max=limits.properties_max * 3 // 4, metadata_max_bytes=limits.metadata_max_bytes * 3 // 4
        )
    try:
        check_attributes(attributes, properties, tags, limits, before, formats)
    except BodyTooLarge:
        if before is None:
            raise
        check_attributes(attributes, properties, tags, _widened(limits, before), before, formats)


def _widened(limits: Limits, image: Image) -> Limits:
    """Return `limits`, raised just enough for `image`, which a client with higher limits may have written."""
    size = metadata_bytes(image["name"], image["properties"], image["tags"])
    values = [len(value.encode()) for value in image["properties"].values()]
    return replace(
        limits,
        properties_max=max(limits.properties_max, len(image["properties"])),
        tags_max=max(limits.tags_max, len(image["tags"])),
        metadata_max_bytes=max(limits.metadata_max_bytes, size),
        property_value_max_bytes=max([limits.property_value_max_bytes, *values]),
    )
