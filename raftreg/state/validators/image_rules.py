"""Limits and validators of an image's content. They are part of the replicated format."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

from raftreg.state.schema import Attributes
from raftreg.state.validators.values import (
    Check,
    Invalid,
    boolean,
    check_fields,
    check_list,
    check_map,
    hexadecimal,
    identifier,
    integer,
    map_of,
    one_of,
    or_null,
    short_repr,
    text,
    uuid,
)

NAME_CHARS_MAX = 255
PROPERTY_NAME_CHARS_MAX = 255
MEMBER_CHARS_MAX = 255
# One for each data store that has the data.
LOCATIONS_MAX = 128
# The most zones that may list an image which is not global, or that may import the same image.
LISTING_ZONES_MAX = 128
# The end of the year 9999, after which programs can't represent a date.
TIME_US_MAX = 253_402_300_799 * 1_000_000

# Properties that `_pass_fast_check` accepts may have this many characters together.
_FAST_CHECK_CHARS_MAX = 64 * 1024

VISIBILITIES = ("private", "shared", "community", "public")
"""The visibilities of an image, from the narrowest to the widest."""
STATUSES = ("queued", "saving", "active", "deactivated")
IMPORTED_STATUSES = (*STATUSES, "uploading", "importing", "killed")
"""The statuses that an image imported from Glance may have. Other images have only those in `STATUSES`."""
DISK_FORMATS = frozenset(("ami", "ari", "aki", "vhd", "vhdx", "vmdk", "raw", "qcow2", "vdi", "iso", "ploop"))
CONTAINER_FORMATS = frozenset(("ami", "ari", "aki", "bare", "ovf", "ova", "docker", "compressed"))
LOCATION_STATUSES = frozenset(("active", "pending", "deleted"))
MEMBER_STATUSES = ("pending", "accepted", "rejected")


_short = text(NAME_CHARS_MAX)
_any_short = text(NAME_CHARS_MAX, nul=True)

ATTRIBUTES: Mapping[str, Check] = {
    "name": or_null(_any_short),
    "owner": or_null(_short),
    "status": one_of(STATUSES),
    "visibility": one_of(VISIBILITIES),
    "disk_format": or_null(one_of(DISK_FORMATS)),
    "container_format": or_null(one_of(CONTAINER_FORMATS)),
    "min_disk": integer(0),
    "min_ram": integer(0),
    "size": or_null(integer(0)),
    "virtual_size": or_null(integer(0)),
    "checksum": or_null(hexadecimal(32)),
    "os_hash_algo": or_null(one_of(frozenset(("sha512", "sha256")))),
    "os_hash_value": or_null(text(128)),
    "protected": boolean,
    "os_hidden": boolean,
}
"""The core attributes that clients set, each with the validator of its value."""

DEFAULTS: Attributes = {
    "owner": None,
    "name": None,
    "status": "queued",
    "visibility": "shared",
    "disk_format": None,
    "container_format": None,
    "min_disk": 0,
    "min_ram": 0,
    "size": None,
    "virtual_size": None,
    "checksum": None,
    "os_hash_algo": None,
    "os_hash_value": None,
    "protected": False,
    "os_hidden": False,
}

PROPERTY_PREFIX = "properties."
MEMBER_PREFIX = "members."


_LOCATION: Mapping[str, Check] = {
    "zone": or_null(identifier),
    "store": text(NAME_CHARS_MAX, empty=False),
    "key": text(NAME_CHARS_MAX, empty=False),
    "size": or_null(integer(0)),
    "md5": or_null(hexadecimal(32)),
    "sha512": or_null(hexadecimal(128)),
    "status": one_of(LOCATION_STATUSES),
    "placed_by": identifier,  # accepted because clients send back what they have read; apply sets the value
    "prefetched": boolean,  # likewise
}
_location = map_of(_LOCATION, ("zone", "store", "key"))
check_prefetched = map_of({**_LOCATION, "status": one_of(("active", "pending"))}, ("zone", "store", "key"))


def check_locations(value: Any, name: str) -> None:
    check_list(value, name, LOCATIONS_MAX)
    for location in value:
        _location(location, "a location")
    if len({location["key"] for location in value}) != len(value):
        raise Invalid(f"{name} names a key twice; every location has a key of its own")


def check_location_keys(value: Any, name: str) -> None:
    check_list(value, name, LOCATIONS_MAX)
    for key in value:
        _short(key, "the key of a location")


def check_listed_in(value: Any, name: str) -> None:
    if value is None:
        return
    check_list(value, name, LISTING_ZONES_MAX)
    for zone in value:
        identifier(zone, f"a zone in {name}")
    if not value or len(set(value)) != len(value):
        raise Invalid(f"{name} must name at least one zone, and each once; null lists the image in all zones")


_member = text(MEMBER_CHARS_MAX, empty=False)
_MEMBER: Mapping[str, Check] = {"status": one_of(MEMBER_STATUSES), "can_share": boolean}


def _pass_fast_check(properties: dict[Any, Any]) -> bool:
    """Return whether one fast check of all properties together shows them to be valid.

    False means only that each property must be checked separately.
    """
    try:
        names = "".join(properties)
        whole = names + "".join(properties.values())
    except TypeError:
        return False
    if len(names) > PROPERTY_NAME_CHARS_MAX and max(map(len, properties)) > PROPERTY_NAME_CHARS_MAX:
        return False
    return whole.isascii() and len(whole) <= _FAST_CHECK_CHARS_MAX and "\x00" not in whole and "" not in properties


@dataclass(frozen=True, slots=True)
class ImageRules:
    """A set of limits for images, with the validators that depend on them. The validators raise Invalid.

    `items_max` applies separately to properties, tags and members. `label` validates a tag or the name of a property,
    and `value` the value of a property. `metadata_bytes_max` bounds properties and tags together, and `image_bytes_max`
    the whole stored image. Changes that add no content, such as a deactivation, may exceed the latter.
    """

    items_max: int
    metadata_bytes_max: int
    image_bytes_max: int
    attributes: Mapping[str, Check]
    label: Check
    value: Check

    @property
    def check_attributes(self) -> Check:
        """The validator for a map of core attributes."""
        return map_of(self.attributes, noun="attribute")

    def check_metadata_size(self, properties: Mapping[str, str], tags: list[str]) -> None:
        """Check the size of an image's properties and tags together."""
        size = len("".join([*properties, *properties.values(), *tags]).encode())
        if size > self.metadata_bytes_max:
            raise Invalid(f"properties and tags have {size} bytes; an image may have {self.metadata_bytes_max}")

    def _check_items(self, value: Any, name: str) -> None:
        check_map(value, name)
        if len(value) > self.items_max:
            raise Invalid(f"{name} has {len(value)} items; at most {self.items_max} are allowed")

    def tags(self, value: Any, name: str) -> None:
        check_list(value, name, self.items_max)
        for tag in value:
            self.label(tag, "a tag")
        if len(set(value)) != len(value):
            raise Invalid(f"{name} names a tag twice")

    def properties(self, value: Any, name: str) -> None:
        if type(value) is dict and len(value) <= self.items_max and _pass_fast_check(value):
            return
        self._check_items(value, name)
        for key, item in value.items():
            self.label(key, "the name of a property")
            self.value(item, f"property {key}")

    def members(
        self, value: Any, name: str, known: Mapping[str, Check] = _MEMBER, required: tuple[str, ...] = ()
    ) -> None:
        self._check_items(value, name)
        for project, fields in value.items():
            _member(project, f"a project in {name}")
            check_fields(fields, f"member {project}", known, required)

    def member_names(self, value: Any, name: str) -> None:
        check_list(value, name, self.items_max)
        for project in value:
            _member(project, f"a project in {name}")

    def changes(self, value: Any, name: str) -> None:
        check_map(value, name)
        for attribute, item in value.items():
            if (check := self.attributes.get(attribute)) is not None:
                check(item, attribute)
            elif type(attribute) is not str:
                raise Invalid(f"{name}: the name of an attribute must be a string, not {short_repr(attribute)}")
            elif attribute.startswith(PROPERTY_PREFIX):
                self.label(attribute[len(PROPERTY_PREFIX) :], "the name of a property")
                self.value(item, attribute)
            elif attribute == "tags":
                self.tags(item, attribute)
            elif attribute == "listed_in":
                check_listed_in(item, attribute)
            else:
                raise Invalid(
                    f"{name}: {short_repr(attribute)} cannot be changed; known are {', '.join(ATTRIBUTES)}, tags and "
                    f"{PROPERTY_PREFIX}NAME"
                )

    def removals(self, value: Any, name: str) -> None:
        check_list(value, name, self.items_max)
        for attribute in value:
            if type(attribute) is not str or not attribute.startswith(PROPERTY_PREFIX):
                raise Invalid(f"{name}: only {PROPERTY_PREFIX}NAME can be removed, not {short_repr(attribute)}")
            self.label(attribute[len(PROPERTY_PREFIX) :], "the name of a property")

    def fields(self) -> Mapping[str, Mapping[str, Check]]:
        """Return the validators that depend on these limits, by command and field."""
        return {
            "create_image": {"attributes": self.check_attributes, "properties": self.properties, "tags": self.tags},
            "update_image": {
                "set": self.changes,
                "unset": self.removals,
                "set_members": self.members,
                "remove_members": self.member_names,
            },
        }


IMAGE_RULES = ImageRules(
    items_max=1024,
    metadata_bytes_max=256 * 1024,
    image_bytes_max=512 * 1024,
    attributes=ATTRIBUTES,
    label=_any_short,
    value=text(256 * 1024, nul=True),
)
"""The limits of an image, which admit what Glance accepts. The largest image fills half a log entry."""
SESSION_RULES = replace(
    IMAGE_RULES,
    attributes={
        **ATTRIBUTES,
        **dict.fromkeys(("disk_format", "container_format", "os_hash_algo"), or_null(text(64))),
    },
)
"""The limits for commands in a gateway's session. They may name any format, since a zone may have custom formats that
its gateways check. From other clients, an unknown format would be a typing error.
"""


def canonical_uuid(spelling: str) -> str:
    """Return a UUID in lower case."""
    return spelling.translate(_TO_LOWER_CASE)


_TO_LOWER_CASE = str.maketrans("ABCDEF", "abcdef")
_TIMES = dict.fromkeys(("created_at", "updated_at"), integer(0, TIME_US_MAX))
_RECORD: Mapping[str, Check] = {
    "uuid": lambda value, name: uuid(canonical_uuid(value) if type(value) is str else value, name),
    **SESSION_RULES.attributes,
    "status": one_of(IMPORTED_STATUSES),
    **_TIMES,
    "tags": IMAGE_RULES.tags,
    "properties": IMAGE_RULES.properties,
    "locations": check_locations,
    "members": lambda value, name: IMAGE_RULES.members(value, name, {**_MEMBER, **_TIMES}, ("status", *_TIMES)),
}


def check_record(value: Any, name: str) -> None:
    """Raise Invalid unless the value is a valid record of a whole image, as in an import from Glance."""
    check_fields(value, name, _RECORD, ("uuid", *_TIMES))
    IMAGE_RULES.check_metadata_size(value.get("properties", {}), value.get("tags", []))


def check_new_keys(value: Any, name: str) -> None:
    """Validate the key changes that finish an import: each must turn `DIGITS.borrowed.NAME` into
    `DIGITS.owned.NAME`.
    """
    check_map(value, name)
    check_location_keys(list(value), name)
    for old, new in value.items():
        if not is_borrowed(old) or new != old.replace(".borrowed.", ".owned.", 1):
            raise Invalid(f"{name} can only turn DIGITS.borrowed.NAME into DIGITS.owned.NAME, not {short_repr(old)}")


def is_borrowed(key: str) -> bool:
    """Return whether a data key names data that another service owns, and that gateways therefore never delete."""
    return key.startswith(".borrowed.", 32)
