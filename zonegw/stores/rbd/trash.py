"""Moves deleted RBD images to the pool's trash, and purges them from there.

The trash accepts images that have clones or readers, but Ceph never empties it. All calls block, and raise OSError.
Repeating an interrupted call completes it.
"""

import errno

from zonegw.stores.rbd.image import open_image
from zonegw.stores.rbd.library import TrashEntry, ignoring, library, listed
from zonegw.stores.rbd.pool import Pool

# This deferment distinguishes the gateways' entries from those of Glance, Cinder and operators, and must never change.
# Unlike a mark in the image, it is written with the entry, survives a partial removal, and ends with `rbd trash
# restore`.
_DEFERMENT_S = 31_415_926
_CLONES = "clones need them: delete or flatten the servers and volumes that were made from them"
_SNAPSHOTS = "they have snapshots that no gateway made: remove those with `rbd snap purge --pool POOL --image-id ID`"
_OPEN = "they are open, as during a download: wait, or end the client that has them open"


def put(pool: Pool, name: str) -> None:
    """Move an RBD image to the pool's trash, or remove it if it was only partly created. A missing image is ignored."""
    with ignoring(errno.ENOENT):
        library().rbd_trash_move(pool.handle, name.encode(), _DEFERMENT_S)
        return
    if pool.has_image(name):  # only partly created
        with ignoring(errno.ENOENT):
            library().rbd_remove(pool.handle, name.encode())
        if pool.has_image(name):  # a full cluster has been seen to report it as missing
            raise OSError(errno.EIO, f"the image {name} is still there after its removal")


def entries(pool: Pool) -> dict[str, str]:
    """Return the names of the RBD images that gateways have moved to the pool's trash, by image ID."""
    with listed(library().rbd_trash_list, library().rbd_trash_list_cleanup, pool.handle, TrashEntry) as rows:
        return {row.id.decode(): row.name.decode() for row in rows if row.deferred_s - row.deleted_s == _DEFERMENT_S}


def purge(pool: Pool, image_id: str) -> str | None:
    """Remove an RBD image from the trash for good. Return None, or the reason why it must stay, with the remedy."""
    try:
        with ignoring(errno.ENOENT), open_image(pool, image_id, opener="rbd_open_by_id") as image:
            if image.is_open_elsewhere():
                return _OPEN
            image.unpublish()
            if image.has_snapshots():
                return _SNAPSHOTS
        with ignoring(errno.ENOENT):
            library().rbd_trash_remove(pool.handle, image_id.encode(), True)
    except OSError as error:
        if error.errno not in (errno.EBUSY, errno.ECHILD, errno.ENOTEMPTY):
            raise
        return _OPEN if (error.errno, error.filename) == (errno.EBUSY, "rbd_trash_remove") else _CLONES
    return None
