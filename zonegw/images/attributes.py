"""The attributes that clients set: their defaults, and the checks of values, properties and tags."""

from collections.abc import Mapping
from typing import Any

from zonegw.config.limits import Limits
from zonegw.database.store import pack
from zonegw.errors import BadRequest, BodyTooLarge

DISK_FORMATS = ("ami", "ari", "aki", "vhd", "vhdx", "vmdk", "raw", "qcow2", "vdi", "ploop", "iso")
CONTAINER_FORMATS = ("ami", "ari", "aki", "bare", "ovf", "ova", "docker", "compressed")
VISIBILITIES = ("community", "public", "private", "shared")
DEFAULTS: Mapping[str, Any] = {
    "name": None, "disk_format": None, "container_format": None, "visibility": "shared", "owner": None, "min_disk": 0,
    "min_ram": 0, "protected": False, "os_hidden": False,
}  # fmt: skip
"""All attributes that clients can set, with the values of an image that is created without them."""
INT32_MAX = 2**31 - 1


def check_attributes(
    attributes: Mapping[str, Any], properties: Mapping[str, Any], tags: list[str], limits: Limits
) -> None:
    """Check what a client sets. Raises BadRequest or BodyTooLarge."""
    for name in ("name", "owner"):
        check_string(name, attributes[name], limits.name_max_chars)
    _check_choice("disk_format", attributes["disk_format"], (None, *DISK_FORMATS))
    _check_choice("container_format", attributes["container_format"], (None, *CONTAINER_FORMATS))
    _check_choice("visibility", attributes["visibility"], VISIBILITIES)
    for name in ("min_disk", "min_ram"):
        value = attributes[name]
        if isinstance(value, bool) or not isinstance(value, int) or not 0 <= value <= INT32_MAX:
            raise BadRequest(f"Invalid value '{value}' for {name}: it must be an integer from 0 to {INT32_MAX}")
    for name in ("protected", "os_hidden"):
        if not isinstance(attributes[name], bool):
            raise BadRequest(f"Invalid value '{attributes[name]}' for {name}: it must be true or false")
    _check_formats_match(attributes)
    _check_properties(properties, limits)
    check_tags(tags, limits)
    if metadata_bytes(attributes["name"], properties, tags) > limits.metadata_max_bytes:
        raise BodyTooLarge(f"the image's metadata are larger than {limits.metadata_max_bytes} bytes")


def metadata_bytes(name: str | None, properties: Mapping[str, Any], tags: list[str]) -> int:
    """The size that `limits.metadata_max_bytes` bounds."""
    return len(pack([name, properties, tags]))


def _check_formats_match(attributes: Mapping[str, Any]) -> None:
    disk, container = attributes["disk_format"], attributes["container_format"]
    if disk in ("ami", "ari", "aki") and container in ("ami", "ari", "aki") and disk != container:
        raise BadRequest("Invalid mix of disk and container formats: for an Amazon image both must be the same")


def check_string(name: str, value: Any, chars: int) -> None:
    """Raises BadRequest unless `value` is None or a string of at most `chars` characters without U+0000."""
    if value is not None and (not isinstance(value, str) or len(value) > chars):
        raise BadRequest(f"Invalid value for {name}: it must be a string of at most {chars} characters")
    _check_no_nul(name, value or "")


def _check_no_nul(what: str, text: str) -> None:
    """The registry refuses U+0000, so a write with one would be acknowledged here and then parked."""
    if "\x00" in text:
        raise BadRequest(f"{what} contains the character U+0000: remove it")


def _check_choice(name: str, value: Any, choices: tuple[str | None, ...]) -> None:
    if value not in choices:
        raise BadRequest(f"Invalid value '{value}' for {name}: it must be one of {', '.join(c for c in choices if c)}")


def _check_properties(properties: Mapping[str, Any], limits: Limits) -> None:
    if len(properties) > limits.properties_max:
        raise BodyTooLarge(f"an image can have at most {limits.properties_max} properties")
    for name, value in properties.items():
        if not name or len(name) > limits.name_max_chars:
            raise BadRequest(f"the name of a property must have 1 to {limits.name_max_chars} characters")
        if not isinstance(value, str):
            raise BadRequest(f"Invalid value {value!r} for property {name}: it must be a string")
        if len(value.encode("utf-8", "surrogatepass")) > limits.property_value_max_bytes:
            raise BodyTooLarge(f"property {name} is larger than {limits.property_value_max_bytes} bytes")
        _check_no_nul("a property", name + value)


def check_tags(tags: list[str], limits: Limits) -> None:
    """Raises BadRequest or BodyTooLarge."""
    if len(tags) > limits.tags_max:
        raise BodyTooLarge(f"an image can have at most {limits.tags_max} tags")
    for tag in tags:
        if not tag or len(tag) > limits.tag_max_chars:
            raise BadRequest(f"a tag must have 1 to {limits.tag_max_chars} characters")
        _check_no_nul("a tag", tag)
