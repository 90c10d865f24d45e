"""Distinguishes a new backup from a re-upload of an earlier one, which would make old data count as the newest.

Both arrive by the same requests. But the re-upload has an old description of its server, or the digest of an earlier
backup. So the registry keeps a fingerprint (*mark*) of each of a server's recently deleted backups: parts of the digest
and of the description's time.
"""

from __future__ import annotations

from itertools import islice

from raftreg.model import server_description
from raftreg.model.recovery_points import DISK, disk_of, order, server_of, zone_of
from raftreg.state.context import Context
from raftreg.state.encoding.tables import View, hash16, pack, unpack_row
from raftreg.state.schema import Image
from raftreg.state.servers import rows

# A month of nights. Older backups are recognised by their description alone.
_COMPARED_MAX = 32
_DIGEST_BYTES = 6
_TIME_BYTES = 3


def is_reupload(view: View, image: Image) -> bool:
    """Return whether an image that has just got its data only repeats an earlier backup of its server, or part of
    one.
    """
    if server_description.is_copied(image["properties"], image["created_at"] / 1e6):
        return True
    row = rows.read(view, rows.key_of(server_of(image) or ("", None)))
    earlier = [*islice(row.images(view), _COMPARED_MAX)] or row.last_copies(view)
    if not earlier or "undeleted_from" in image["properties"] or order(image)[0] < order(earlier[0])[0]:
        return False
    mark = _mark(image)
    is_elsewhere = zone_of(image) != zone_of(earlier[0])
    if disk_of(image)[1] > 1 and any(other.get("backup_of") == image["backup_of"] for other in earlier):
        return True  # the recovery point has this disk already
    if not _is_described(image):
        if disk_of(earlier[0])[1] > 1:  # a tenant's backup of the root disk must not replace one of all disks
            return True
        has_descriptions = any(map(_is_described, earlier))
        if is_elsewhere and has_descriptions:
            return True
        if not (is_elsewhere or has_descriptions) and _mark(earlier[0]) == mark:  # as each backup of a stopped server
            return False
    return bool(mark) and any(known.startswith(mark) for known in (*map(_mark, earlier), *_marks(view, row.key)))


def record_fingerprint(ctx: Context, key: bytes, deleted: Image) -> None:
    """Store the fingerprint of a deleted backup with its server, so that a re-upload is recognised."""
    if mark := _mark(deleted):
        marks = [*dict.fromkeys((mark, *_marks(ctx.view, key)))]
        ctx.put(rows.MARKS + key, pack(marks[:_COMPARED_MAX]))


def _marks(view: View, key: bytes) -> list[bytes]:
    row = view.get(rows.MARKS + key)
    return [] if row is None else unpack_row(row)


def _is_described(image: Image) -> bool:
    return server_description.is_current(image["properties"], image["created_at"] / 1e6)


def _mark(image: Image) -> bytes:
    """Return the fingerprint by which a re-upload of a backup is recognised: from its data's digest, its disk number
    and the time at which its server was described in its properties.

    The fingerprint is empty for an image without a digest, such as Nova's snapshots within Ceph.
    """
    properties = image["properties"]
    if not (image["size"] and image["os_hash_value"]):
        return b""
    mark = hash16(pack((image["os_hash_value"], properties.get(DISK, "1/1"))))[:_DIGEST_BYTES]
    if not _is_described(image):
        return mark
    time_s = server_description.time_in(properties[server_description.DESCRIBED], properties["instance_uuid"])
    return mark + int(time_s or 0).to_bytes(8, "big")[-_TIME_BYTES:]
