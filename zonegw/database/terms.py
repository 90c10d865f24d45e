"""Terms: the values by which clients search for images, and which no index of a sort key has.

A term is a tag, a checksum, a visibility without a scope, the flag `os_hidden`, or one of a few properties. It is
encoded as a scope of `listing`, which orders its images by creation time. Different terms may share a scope, since
the encoding is a short hash. So readers check every image that they find there.

Release 0.6.0 changes images without their terms. So readers use the terms only while `is_complete` returns True, and
`zonegw.migrations.term_index` rebuilds them once the feature level rules out that release.
"""

from collections.abc import Mapping
from contextlib import suppress
from operator import itemgetter
from typing import Final
from zlib import crc32

from raftreg.model import server_disks
from zonegw.database import schema
from zonegw.database.store import DamagedRow, Txn
from zonegw.records import Image

LEVEL: Final = 9
PREFIX: Final = b"t"
COMPLETE: Final = b"complete"
"""The value of `schema.TERM_INDEX` if the index has exactly the terms of all images."""
# The properties by which Nova and `zonegw server` search, the most selective first. With all properties, a backup would
# have twice as many index keys.
_PROPERTIES: Final = ("instance_uuid", server_disks.DISK_DEVICE, "image_type")
# Most images of a large catalogue have the type `backup`, so that term would cost much and narrow little.
_NO_TERMS: Final = (None, "backup")

inputs: Final = itemgetter("visibility", "checksum", "os_hidden", "tags", "properties")
"""Return the attributes that an image's terms depend on."""


def scope(name: str, value: str) -> bytes:
    """Return the scope of the images that the filter `name=value` selects."""
    return PREFIX + crc32(f"{name}={value}".encode()).to_bytes(4)


HIDDEN: Final = scope("os_hidden", "true")
BY_VISIBILITY: Final = {visibility: scope("visibility", visibility) for visibility in ("private", "shared")}


def of_properties(properties: Mapping[str, str]) -> list[bytes]:
    """Return the scopes of those properties that are terms."""
    return [scope(name, properties[name]) for name in _PROPERTIES if properties.get(name) not in _NO_TERMS]


def scopes(image: Image) -> list[bytes]:
    """Return the scopes of the image's terms."""
    found = of_properties(image["properties"]) if image["properties"] else []
    if image["tags"]:
        found += [scope("tag", tag) for tag in image["tags"]]
    if image["checksum"] is not None:
        found.append(scope("checksum", image["checksum"]))
    if image["visibility"] in BY_VISIBILITY:
        found.append(BY_VISIBILITY[image["visibility"]])
    if image["os_hidden"]:
        found.append(HIDDEN)
    return found


def progress(txn: Txn) -> bytes:
    """Return the row `schema.TERM_INDEX`. It is empty if the rebuild has not begun, or if the row is corrupt."""
    with suppress(DamagedRow):
        return txn.get(schema.TERM_INDEX) or b""
    return b""


def is_complete(txn: Txn) -> bool:
    """Return whether the index has exactly the terms of all images, so that readers may use it."""
    return progress(txn) == COMPLETE and txn.row(schema.FEATURE_LEVEL) not in range(LEVEL)


def distrust_below_level(txn: Txn) -> None:
    """Require a rebuild of the terms if the recorded feature level allows release 0.6.0 to write to the database."""
    if txn.row(schema.FEATURE_LEVEL) in range(LEVEL):
        txn.delete(schema.TERM_INDEX)
