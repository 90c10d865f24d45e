"""Checks updates against the registry's size limits for an image, so that they aren't acknowledged and then parked.

Only what grows is refused, so that an image which is too large already can still be reduced, deactivated and deleted.
"""

from collections.abc import Iterable

from zonegw.config.limits import ITEMS_MAX, KIB, WIDE_ITEMS_MAX, WIDE_METADATA_MAX_BYTES
from zonegw.database.store import pack
from zonegw.errors import BodyTooLarge
from zonegw.records import Image

# The largest size of an image's row in the registry.
ROW_MAX_BYTES = 512 * KIB
# The part of the row that is reserved for about twenty locations, so that large metadata don't block an upload.
DATA_ROOM_BYTES = 8 * KIB
# The total size of an image's member IDs: a little more than ITEMS_MAX of Keystone's longest IDs. Even with the largest
# metadata they don't fill the row, so a client can't use them to measure properties that are hidden from it.
MEMBER_NAMES_MAX_BYTES = 10 * KIB
# Upper bounds of what the registry stores beside names and values: of an image (all attributes of fixed size, with
# their versions), a property (its version), a member (status, times, version) and a location (all but store and key).
_IMAGE_BYTES = 2 * KIB
_PROPERTY_BYTES = 24
_MEMBER_BYTES = 96
_LOCATION_BYTES = 272


def check_growth(before: Image, after: Image) -> None:
    """Check that an update doesn't grow the image beyond the registry's limits. Raises BodyTooLarge."""
    for name in ("properties", "tags", "members"):
        if len(after[name]) > max(WIDE_ITEMS_MAX, len(before[name])):
            raise BodyTooLarge(f"an image can have at most {WIDE_ITEMS_MAX} {name}")
    if len(after["locations"]) > len(before["locations"]):
        check_locations(len(after["locations"]))
    if (size := _metadata_bytes(after)) > WIDE_METADATA_MAX_BYTES and size > _metadata_bytes(before):
        raise BodyTooLarge(f"the image's metadata are larger than {WIDE_METADATA_MAX_BYTES} bytes")
    allowed_bytes = ROW_MAX_BYTES - (0 if len(after["locations"]) > len(before["locations"]) else DATA_ROOM_BYTES)
    if (size := row_bytes(after)) > allowed_bytes and size > row_bytes(before):
        raise BodyTooLarge("the image's metadata would be too large: remove properties, members or copies of its data")


def check_locations(count: int) -> None:
    """Check that an image may have `count` locations. Raises BodyTooLarge."""
    if count > ITEMS_MAX:
        raise BodyTooLarge(f"the data of an image can be in at most {ITEMS_MAX} stores")


def row_bytes(image: Image) -> int:
    """Estimate the size of the image's row in the registry, in bytes.

    The estimate is generous, but no upper bound: it doesn't measure `replication` and `backup_of`, which the registry
    adds. Names of properties and members count twice, because the registry stores them again with their versions. The
    result does not depend on the status of the image, of a member or of a location.
    """
    properties = image["properties"]
    members = [*image["members"]]
    locations = image["locations"]
    places = [
        [location["zone"], location.get("placed_by", image["home_zone"]), location["store"], location["key"]]
        for location in locations
    ]
    named = pack([image["name"], image["owner"], image["tags"], properties, [*properties], members, members, places])
    fixed = len(properties) * _PROPERTY_BYTES + len(members) * _MEMBER_BYTES + len(locations) * _LOCATION_BYTES
    fixed += len(pack([image.get("listed_in"), image.get("imported")]))
    return len(named) + fixed + _IMAGE_BYTES


def text_bytes(texts: Iterable[str]) -> int:
    """Return the total size of these strings in UTF-8."""
    return len("".join(texts).encode("utf-8", "surrogatepass"))


def _metadata_bytes(image: Image) -> int:
    return text_bytes([*image["properties"], *image["properties"].values(), *image["tags"]])
