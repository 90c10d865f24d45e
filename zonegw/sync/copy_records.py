"""Builds the command with which this zone offers its copy of an image to a registry that has lost it."""

from collections.abc import Mapping
from typing import Any

from raftreg.model import recovery_points
from zonegw.database import replicas
from zonegw.records import Attributes, Image

_RECORD_FIELDS = (
    *Attributes.__annotations__,
    "status",
    "size",
    "virtual_size",
    "checksum",
    "os_hash_algo",
    "os_hash_value",
    "created_at",
    "updated_at",
    "tags",
    "properties",
    "members",
    "locations",
)


def offer(image: Image, zone: str, *, is_deleted: bool) -> dict[str, Any]:
    """Build the fields of the command `offer_copy`, which registers this zone's copy of the image again."""
    fields: Mapping[str, Any] = image
    copy = {name: fields[name] for name in ("number", "listed_in", "backup_of", "ownerless") if name in fields}
    if zone in replicas.of(image):
        copy["replica"] = {"origin": recovery_points.origin(image), "keep_s": replicas.retention_s(image, zone)}
    record = {name: fields[name] for name in _RECORD_FIELDS} | {"uuid": image.get("spelling", image["uuid"])}
    return copy | {"image": record, "home": replicas.creator(image), "deleted": is_deleted}
