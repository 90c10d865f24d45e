"""Lists the clones of an RBD snapshot. All calls block, and raise OSError.

librbd's own list opens each clone, which needs access to its pool. A gateway has only the pool of the images. But
Ceph's `profile rbd` lets it read the two records from which that list starts: the parent's header for clones of format
2, and each pool's object `rbd_children` for clones of format 1.
"""

import errno
import struct

from zonegw.stores.rbd.image import open_image
from zonegw.stores.rbd.library import ignoring
from zonegw.stores.rbd.pool import Pool

# What precedes the image ID in a record of format 2: two versions, the record's length, and the pool's ID.
_CHILD_HEAD = struct.Struct("<BBIq")
_LENGTH = struct.Struct("<I")


def list_clones(name: str, snapshot: str, pool: Pool) -> list[str]:
    """Return the sorted RBD image IDs of the clones of an image's snapshot, in all pools of the cluster."""
    with open_image(pool, name, snapshot, opener="rbd_open_read_only") as image:
        image_id, snapshot_id = image.identity()
    clones = []
    encoded_snapshot = struct.pack("<Q", snapshot_id)
    with ignoring(errno.ENOENT):
        clones += _decode_children(pool.call_rbd(b"rbd_header." + image_id, b"children_list", encoded_snapshot))
    parent = struct.pack("<q", pool.id()) + _LENGTH.pack(len(image_id)) + image_id + encoded_snapshot
    for other in pool.list_pools():
        with ignoring(errno.ENOENT, errno.EOPNOTSUPP):  # an erasure-coded pool has no such records
            clones += _decode_strings(pool.call_rbd(b"rbd_children", b"get_children", parent, in_pool=other))
    return sorted(clones)


def _string_at(encoded: bytes, offset: int) -> str:
    (length,) = _LENGTH.unpack_from(encoded, offset)
    start = offset + _LENGTH.size
    return encoded[start : start + length].decode()


def _decode_strings(encoded: bytes) -> list[str]:
    strings = []
    offset = _LENGTH.size
    for _ in range(_LENGTH.unpack_from(encoded)[0]):
        strings.append(_string_at(encoded, offset))
        offset += _LENGTH.size + len(strings[-1])
    return strings


def _decode_children(encoded: bytes) -> list[str]:
    image_ids = []
    offset = _LENGTH.size
    for _ in range(_LENGTH.unpack_from(encoded)[0]):
        _, _, length, _ = _CHILD_HEAD.unpack_from(encoded, offset)
        image_ids.append(_string_at(encoded, offset + _CHILD_HEAD.size))
        offset += 2 + _LENGTH.size + length
    return image_ids
