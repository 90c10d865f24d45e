"""Remembers this zone's deleted recovery points, so that a rollback to such a time doesn't take an older point."""

from dataclasses import dataclass
from hashlib import blake2b

from raftreg.model import recovery_points
from zonegw.database import schema
from zonegw.database.catalogue_reads import key_of
from zonegw.database.store import Txn, pack, u64, uuid_text
from zonegw.database.table import prefix_end
from zonegw.records import Image

# Fifty nights of a thousand servers; about 10 MiB.
POINTS_MAX = 50_000
_TYPE_CHARS_MAX = 32


@dataclass(frozen=True, slots=True)
class DeletedPoint:
    """A recovery point whose root disk, the image `id`, is deleted."""

    id: str
    taken_us: int
    type: str


def _prefix(project: str | None, server: str | None) -> bytes:
    return blake2b(pack([project, server]), digest_size=12).digest()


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
    if txn.get(schema.DELETED_POINTS, key) is not None:
        return
    count = txn.row(schema.DELETED_POINT_COUNT) or 0
    slot = u64(count % POINTS_MAX)
    if (oldest := txn.get(schema.DELETED_POINT_SLOTS, slot)) is not None:
        txn.delete(schema.DELETED_POINTS, oldest.removeprefix(schema.DELETED_POINTS.prefix))
    txn.put(schema.DELETED_POINT_SLOTS, slot, schema.DELETED_POINTS.prefix + key)
    txn.put_row(
        schema.DELETED_POINTS, key, (backup.taken_us, image["properties"].get("backup_type", "")[:_TYPE_CHARS_MAX])
    )
    txn.set_row(schema.DELETED_POINT_COUNT, count + 1)


def of_server(txn: Txn, project: str, server: str) -> list[DeletedPoint]:
    """Return the server's deleted recovery points that are still remembered, newest first."""
    prefix = _prefix(project, server)
    rows = txn.scan(schema.DELETED_POINTS, prefix, prefix_end(prefix))
    points = [
        DeletedPoint(uuid_text(key.removeprefix(prefix)), *txn.decode(schema.DELETED_POINTS, key, row))
        for key, row in rows
    ]
    return sorted(points, key=lambda point: -point.taken_us)
