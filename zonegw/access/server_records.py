"""Decides who sees a *server record*: the properties in which `zonegw server backup` describes a server or volume.

A record has the server's metadata, addresses and firewall rules, so only the image's owner and administrators see it.
It is recognized by the names of its properties, in any image, because Nova and Cinder copy a backup's properties to
servers and volumes, and from there to later snapshots. Those services don't get its contents if they identify
themselves, since they would show them to a volume's next owner, and send them in their own notifications.
"""

import re
from collections.abc import Iterable

from zonegw.access.identity import Identity
from zonegw.records import Image

# The encoded description, details and volume.
_CONTENTS = re.compile(r"server_(more_|volume_)?\d+")
_RECORD = re.compile(
    rf"{_CONTENTS.pattern}|server_volume_deleted_\w+|server_(name|described|image|deleted|chosen_by|point|partial"
    r"|quiesced|shares|disk|disk_id|disk_bytes|disk_device|disk_checked)"
)
# With the server's ID but without the record, an image that another project derives would pass for a backup.
_RECORD_AND_SERVER = re.compile(rf"{_RECORD.pattern}|instance_uuid")
# More than the pieces of any encoded part.
_PIECES_MAX = 64
# An image without any of these has no record. Its `server_name`, for example, is then an ordinary property.
_MARKS = frozenset(
    {"server_described"}
    | {f"server_{part}{number}" for part in ("", "more_", "volume_") for number in range(_PIECES_MAX)}
)


def is_recorded(name: str) -> bool:
    """Return whether a property with this name can be part of a server record."""
    return _RECORD.fullmatch(name) is not None


def may_be_hidden(name: str) -> bool:
    """Return whether `readable` hides a property with this name in some images."""
    return _RECORD_AND_SERVER.fullmatch(name) is not None


def hides(who: Identity, image: Image, name: str) -> bool:
    """Return whether `readable` hides the image's property `name` from `who`."""
    hidden = _hidden_names(who, image)
    return hidden is not None and hidden.fullmatch(name) is not None


def hides_any(who: Identity, images: Iterable[Image]) -> bool:
    """Return whether any of the images has a record that `readable` filters for `who`."""
    return any(_hidden_names(who, image) for image in images)


def readable(who: Identity, image: Image) -> dict[str, str]:
    """Return the image's properties without what `who` may not see of a record. Usually, that is no copy."""
    hidden = _hidden_names(who, image)
    return image["properties"] if hidden is None else _without(hidden, image["properties"])


def without_record(properties: dict[str, str]) -> dict[str, str]:
    """Return the properties without a server record, for readers that are unknown."""
    return properties if _MARKS.isdisjoint(properties) else _without(_RECORD, properties)


def _hidden_names(who: Identity, image: Image) -> re.Pattern[str] | None:
    is_entitled = image["owner"] == who.project or who.is_admin
    if (is_entitled and not who.service_roles) or _MARKS.isdisjoint(image["properties"]):
        return None
    return _CONTENTS if is_entitled else _RECORD_AND_SERVER


def _without(names: re.Pattern[str], properties: dict[str, str]) -> dict[str, str]:
    return {name: value for name, value in properties.items() if not names.fullmatch(name)}
