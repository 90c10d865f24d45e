"""Determines which copies the registry's replication rules require in this zone, and defines their backlog.

The registry lists the target zones in each image (`raftreg.state.copies.replication`). The backlog's rows are
written in the transaction that stores the image. A key has four parts: *source*, the zones that have the data;
*series*, the backups of one server; creation time; UUID. A row is only a reminder: the catalogue decides whether the
copy is still required.
"""

from hashlib import blake2b
from typing import Any

from raftreg.model import retention
from raftreg.model.recovery_points import holders, names_server, origin, server_of
from zonegw.database import schema
from zonegw.database.store import Txn, pack, u64
from zonegw.database.table import prefix_end
from zonegw.records import Image, Replica

SOURCE_BYTES = 8
SERIES_BYTES = SOURCE_BYTES + 8
_FIELD = pack("replication")


def of(image: Image) -> dict[str, Replica]:
    """Return the copies of the image that replication rules require, by zone, whether or not they exist yet."""
    return image["replication"]["zones"] if "replication" in image else {}


def retention_s(image: Image, zone: str) -> int:
    """Return for how many seconds a replication rule retains the zone's copy after the image is deleted."""
    replica = of(image).get(zone)
    return 0 if replica is None else retention.period_s(replica)


def is_uncopied_backup(image: Image, zone: str | None) -> bool:
    """Return whether the image is a backup that no replication rule would retain: neither in `zone`, nor in a copy
    that has arrived elsewhere.
    """
    is_backup = image["properties"].get("image_type") == "backup" or server_of(image) is not None
    return is_backup and bool(image["size"]) and of(image).keys().isdisjoint((zone, *holders(image)))


def is_protected(image: Image, zone: str | None) -> bool:
    """Return whether only the operator may remove the zone's copy of the image.

    This applies to a replicated copy that has a retention period or is a server's backup.
    """
    return zone is not None and zone in of(image) and bool(retention_s(image, zone) or names_server(image))


def may_be_last(image: Image, zone: str) -> bool:
    """Return whether the zone's replica is a backup of another zone's server, and so may become a last copy.

    A last copy is retained after its image's delete, until a newer backup of the server has arrived.
    """
    return zone in of(image) and names_server(image) and bool(image["size"]) and origin(image) != zone


def creator(image: Image) -> str | None:
    """Return the zone that created the image, and would send it to a restored registry again.

    The retirement of that zone doesn't change the result.
    """
    return image["home_zone"] if "undeleted_from" in image["properties"] else origin(image)


def may_have_any(row: bytes | None) -> bool:
    """Return whether an encoded catalogue row may have replication rules. This is a cheap test before decoding."""
    return row is not None and _FIELD in row


def wanted(image: Image, zone: str) -> Replica | None:
    """Return the copy of the image that replication should place in `zone`, or None.

    In the home zone of a replicated image, this is the original if its data were lost.
    """
    replica = of(image).get(zone)
    if replica is None and of(image) and zone == image["home_zone"]:
        lost = (
            location for location in image["locations"] if (location["zone"], location["status"]) == (zone, "pending")
        )
        return next((Replica(store=location["store"]) for location in lost), None)
    return replica


def backlog_key_if_missing(image: Image | None, zone: str) -> bytes | None:
    """Return the image's replication backlog key if `zone` lacks a required copy that another zone can supply."""
    if image is None or wanted(image, zone) is None:
        return None
    sources = sorted(
        {location["zone"] for location in image["locations"] if location["zone"] and location["status"] == "active"}
    )
    if not sources or zone in sources:
        return None
    uuid = bytes.fromhex(image["uuid"].replace("-", ""))
    # Sorting by server, then time, copies parents first and keeps the backups of one run together.
    related = image["owner"], image["properties"].get("instance_uuid")
    return _hashed(sources) + _hashed(related) + u64(image["created_at"]) + uuid


def _hashed(value: Any) -> bytes:
    return blake2b(pack(value), digest_size=8).digest()


def first(txn: Txn, prefix: bytes, after: bytes | None = None) -> bytes | None:
    """Return the first key of the replication backlog that starts with `prefix`, skipping past all keys that start with
    `after`.
    """
    start = prefix if after is None else prefix_end(after)
    end = prefix_end(prefix) if prefix else None
    return next((key for key, _ in txn.scan(schema.BACKLOG, start, end)), None)
