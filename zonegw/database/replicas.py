"""Replicas: the copies that this zone owes under the registry's replication rules, and the backlog of them.

The registry names the zones in each image (`raftreg.state.replication`). The backlog is rows of `meta`, written in the
transaction that brings the image. A key is: *source*, the zones that have the data; *series*, the backups of one
server; creation time; UUID. A row is only a reminder: the catalogue says whether the copy is still owed.
"""

from hashlib import blake2b
from typing import Any

from raftreg.service.recovery_points import names_server, origin
from zonegw.database.listing import successor
from zonegw.database.store import Txn, pack, u64
from zonegw.records import Image, Replica

SERVERS_LEVEL = 5
"""The feature level from which the registry knows servers, and the copies that zones keep."""
BACKLOG = b"replicate."
SOURCE_BYTES = len(BACKLOG) + 8
SERIES_BYTES = SOURCE_BYTES + 8
_FIELD = pack("replication")


def of(image: Image) -> dict[str, Replica]:
    """The zones that have a copy by rule, or are to get one."""
    return image["replication"]["zones"] if "replication" in image else {}


def keep_s(image: Image, zone: str) -> int:
    """For how long the zone's copy outlives the delete of the image."""
    return of(image).get(zone, {}).get("keep_s", 0)


def is_protected(image: Image, zone: str | None) -> bool:
    """Whether only the zone's operator may take its copy away."""
    return zone is not None and zone in of(image) and bool(keep_s(image, zone) or names_server(image))


def may_be_last(image: Image, zone: str) -> bool:
    """Whether the zone's copy can become the last copy of a server in another zone."""
    return zone in of(image) and names_server(image) and bool(image["size"]) and origin(image) != zone


def creator(image: Image) -> str | None:
    """The zone that would send the image to a restored registry again. A retirement doesn't change it."""
    return image["home_zone"] if "undeleted_from" in image["properties"] else origin(image)


def may_have_any(row: bytes | None) -> bool:
    """Whether a row of the catalogue is worth decoding."""
    return row is not None and _FIELD in row


def wanted(image: Image, zone: str) -> Replica | None:
    """The copy that the zone is to have. The lost original of a replicated image is one too."""
    replica = of(image).get(zone)
    if replica is None and of(image) and zone == image["home_zone"]:
        lost = (at for at in image["locations"] if (at["zone"], at["status"]) == (zone, "pending"))
        return next((Replica(store=at["store"]) for at in lost), None)
    return replica


def owed(image: Image | None, zone: str) -> bytes | None:
    """The image's key in the backlog, if the zone lacks its copy and another one has the data."""
    if image is None or wanted(image, zone) is None:
        return None
    sources = sorted({at["zone"] for at in image["locations"] if at["zone"] and at["status"] == "active"})
    if not sources or zone in sources:
        return None
    uuid = bytes.fromhex(image["uuid"].replace("-", ""))
    related = image["owner"], image["properties"].get("instance_uuid")  # so parents come first, and nights stay whole
    return BACKLOG + _hashed(sources) + _hashed(related) + u64(image["created_at"]) + uuid


def _hashed(value: Any) -> bytes:
    return blake2b(pack(value), digest_size=8).digest()


def first(txn: Txn, prefix: bytes, after: bytes | None = None) -> bytes | None:
    """The first key of the backlog with this prefix; beyond all that begin with `after`."""
    start = prefix if after is None else successor(after)
    end = successor(prefix)
    return next((key for key, _ in txn.scan("meta", start, end)), None)
