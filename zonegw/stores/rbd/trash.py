"""Deleted images go to the pool's trash, which also takes those that have clones or readers. Ceph never empties it.

All calls block, and raise OSError. What is interrupted is completed by its repetition.
"""

import errno

from zonegw.stores.rbd.image import opened
from zonegw.stores.rbd.library import TrashEntry, ignoring, library, listed
from zonegw.stores.rbd.pool import Pool

# This deferment tells the gateways' entries from those of Glance, Cinder and operators, and must never change. Unlike a
# mark in the image, it is written with the entry, outlasts a half-done removal, and ends with `rbd trash restore`.
_DEFERMENT_S = 31_415_926
_CLONES = "clones need them: delete or flatten the servers and volumes that were made from them"
_SNAPSHOTS = "they have snapshots that no gateway made: remove those with `rbd snap purge --pool POOL --image-id ID`"
_OPEN = "they are open, as during a download: wait, or end the client that has them open"


def put(pool: Pool, name: str) -> None:
    """It is no error if there is no such image."""
    with ignoring(errno.ENOENT):
        library().rbd_trash_move(pool.handle, name.encode(), _DEFERMENT_S)
        return
    if pool.has_image(name):  # half made
        with ignoring(errno.ENOENT):
            library().rbd_remove(pool.handle, name.encode())
        if pool.has_image(name):  # a full cluster has been seen to report it as missing
            raise OSError(errno.EIO, f"the image {name} is still there after its removal")


def entries(pool: Pool) -> dict[str, str]:
    """The names of the images that gateways have put there, by ID."""
    with listed(library().rbd_trash_list, library().rbd_trash_list_cleanup, pool.handle, TrashEntry) as rows:
        return {row.id.decode(): row.name.decode() for row in rows if row.deferred_s - row.deleted_s == _DEFERMENT_S}


def purge(pool: Pool, image_id: str) -> str | None:
    """Remove one of the `entries`. If something still needs it, returns what, and what to do."""
    try:
        with ignoring(errno.ENOENT), opened(pool, image_id, opener="rbd_open_by_id") as image:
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
