"""Remembers this zone's deleted recovery points, so that a rollback to such a time doesn't take an older point.

The records are rows of `meta`, which earlier releases ignore:

deleted-point.count               -> how many points were deleted
deleted-point.s, slot             -> the key of a record; the slots form a ring buffer
deleted-point.p, series, UUID     -> [time of the point in microseconds, type of the backup]
"""

from dataclasses import dataclass
from hashlib import blake2b

from raftreg.model import recovery_points
from zonegw.database.catalogue_reads import key_of
from zonegw.database.listing import prefix_end
from zonegw.database.store import Txn, pack, u64, uuid_text
from zonegw.records import Image

# Fifty nights of a thousand servers; about 10 MiB.
POINTS_MAX = 50_000
_TYPE_CHARS_MAX = 32
_COUNT = b"deleted-point.count"
_SLOT = b"deleted-point.s"
_POINT = b"deleted-point.p"


@dataclass(frozen=True, slots=True)
class DeletedPoint:
    """A recovery point whose root disk, the image `id`, is deleted."""

    id: str
    taken_us: int
    type: str


def _prefix(project: str | None, server: str | None) -> bytes:
    return _POINT + blake2b(pack([project, server]), digest_size=12).digest()


def remember(txn: Txn, image: Image, zone: str | None) -> None:
    """Record an image that leaves the catalogue, if it is the backup of a root disk and was made in `zone`.

    Beyond POINTS_MAX, the oldest record is replaced.
    """
    if not recovery_points.names_server(image) or recovery_points.server_of(image) is None:
        return
    backup = recovery_points.backup_in(recovery_points.as_claimed(image))
    if recovery_points.zone_of(image) != zone or not backup.disk.startswith("1/"):
        return
    key = _prefix(backup.project, backup.server) + key_of(backup.id)
    if txn.get("meta", key) is not None:
        return
    count = txn.row("meta", _COUNT) or 0
    slot = _SLOT + u64(count % POINTS_MAX)
    if (oldest := txn.get("meta", slot)) is not None:
        txn.delete("meta", oldest)
    txn.put("meta", slot, key)
    txn.put_row("meta", key, [backup.taken_us, image["properties"].get("backup_type", "")[:_TYPE_CHARS_MAX]])
    txn.put_row("meta", _COUNT, count + 1)


def of_server(txn: Txn, project: str, server: str) -> list[DeletedPoint]:
    """Return the server's deleted recovery points that are still remembered, newest first."""
    prefix = _prefix(project, server)
    rows = txn.scan("meta", prefix, prefix_end(prefix))
    points = [DeletedPoint(uuid_text(key.removeprefix(prefix)), *txn.decode("meta", key, row)) for key, row in rows]
    return sorted(points, key=lambda point: -point.taken_us)
