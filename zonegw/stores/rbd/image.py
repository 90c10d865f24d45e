"""An open RBD image. All calls block, and raise OSError; several threads may read or write at once."""

import ctypes
import errno
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from ctypes import byref, c_int, c_long, c_size_t, c_uint64, c_void_p, create_string_buffer
from typing import Literal

from zonegw.stores.rbd.library import MirrorInfo, RefCount, SnapshotInfo, Watcher, ignoring, in_pool, library, listed
from zonegw.stores.rbd.pool import Pool
from zonegw.stores.sparse import data_runs

SNAPSHOT = "snap"
# The metadata key in which a gateway records the name of an image that it writes. Clones and copies inherit the value,
# but have another name.
_MARK = b"zonegw.name"
# Values of librbd: an image's state of mirroring, and the namespace of snapshots that only wait for their clones.
_MIRROR_DISABLED = 2
_TRASHED = 2
# A read-only handle is cheaper, but does not keep others from removing the image.
Opener = Literal["rbd_open", "rbd_open_read_only", "rbd_open_by_id"]
# Allocates an uninitialized `bytes` object for librbd to fill, which saves a copy on every read.
_new_bytes = ctypes.PYFUNCTYPE(ctypes.py_object, c_void_p, ctypes.c_ssize_t)(
    ("PyBytes_FromStringAndSize", ctypes.pythonapi)
)


class Image:
    """A handle to one RBD image or its snapshot.

    Threads that share it must make each call, including `open`, inside `with image.users`. `users.end()` closes it.
    """

    def __init__(self, pool: Pool, name: str, snapshot: str | None = None) -> None:
        self._pool = pool
        self._name = name
        self._snapshot = snapshot.encode() if snapshot else None
        self._handle = c_void_p()
        self._snapshot_id = c_uint64()
        self._id = b""
        self._opened = ExitStack()
        self.users = RefCount(self._close)

    def open(self, opener: Opener = "rbd_open") -> None:
        """Open the image with the given librbd function. Raises FileNotFoundError if image or snapshot is missing."""
        lib = library()
        self._opened.enter_context(self._pool.users)
        getattr(lib, opener)(self._pool.handle, self._name.encode(), byref(self._handle), self._snapshot)
        self._opened.callback(lib.rbd_close, self._handle)
        # The callback that ends the opening uses the image once more, and would crash the process after a quick close.
        self._opened.callback(self._pool.wait_for_callbacks)
        image_id = create_string_buffer(128)
        lib.rbd_get_id(self._handle, image_id, len(image_id))
        self._id = image_id.value
        if self._snapshot:
            lib.rbd_snap_get_id(self._handle, self._snapshot, byref(self._snapshot_id))

    def _close(self) -> None:
        with suppress(OSError):  # the handle is freed all the same, and nothing is cached
            self._opened.close()

    def identity(self) -> tuple[bytes, int]:
        """Return the IDs by which Ceph knows the image and the opened snapshot."""
        return self._id, self._snapshot_id.value

    def size(self) -> int:
        size = c_uint64()
        library().rbd_get_size(self._handle, byref(size))
        return size.value

    def created_s(self) -> int:
        timespec = (c_long * 2)()
        library().rbd_get_create_timestamp(self._handle, timespec)
        return int(timespec[0])

    def is_marked(self) -> bool:
        """Return whether the image's metadata show that a gateway created it (`mark`)."""
        value = create_string_buffer(256)
        with ignoring(errno.ENOENT, errno.ERANGE):
            library().rbd_metadata_get(self._handle, _MARK, value, byref(c_size_t(len(value))))
        return value.value == self._name.encode()

    def is_replica(self) -> bool:
        """Return whether rbd-mirror maintains this image as the replica of an image in another cluster."""
        info = MirrorInfo()
        library().rbd_mirror_image_get_info(self._handle, byref(info), ctypes.sizeof(info))
        library().rbd_mirror_image_get_info_cleanup(byref(info))
        return info.state != _MIRROR_DISABLED and not info.is_primary

    def is_open_elsewhere(self) -> bool:
        with listed(library().rbd_watchers_list, library().rbd_watchers_list_cleanup, self._handle, Watcher) as rows:
            return len(rows) > 1

    def has_snapshots(self) -> bool:
        """Return whether the image has snapshots, not counting removed ones that Ceph keeps for their clones."""
        lib = library()
        count = c_int()
        kind = c_int()
        while True:
            rows = (SnapshotInfo * (count.value + 1))()
            with ignoring(errno.ERANGE):  # which sets `count`
                filled = lib.rbd_snap_list(self._handle, rows, byref(count))
                ids = [row.id for row in rows[:filled]]
                break
        lib.rbd_snap_list_end(rows)
        for snapshot in ids:
            lib.rbd_snap_get_namespace_type(self._handle, snapshot, byref(kind))
            if kind.value != _TRASHED:
                return True
        return False

    # Reading.

    def read(self, start: int, size: int) -> bytes:
        data: bytes = _new_bytes(None, size)
        try:
            if library().rbd_read(self._handle, start, size, data) != size:
                raise OSError(errno.EIO, "the RBD image has shrunk during the read")
        except PermissionError:
            with in_pool(self._pool.name_of(library().rbd_get_data_pool_id(self._handle))):
                raise
        self._check_exists()
        return data

    def _check_exists(self) -> None:
        """Raise FileNotFoundError if the image or snapshot has been removed.

        Removed data read as zeros, and a handle learns of the removal late or never. Each read is therefore followed by
        this query to the cluster, the same that the kernel's client uses.
        """
        if self._snapshot is None:
            exists = self._pool.has_image(self._name)
        else:
            request = self._snapshot_id.value.to_bytes(8, "little")
            response = create_string_buffer(1024)
            size = library().rados_exec(
                self._pool.handle,
                b"rbd_header." + self._id,
                b"rbd",
                b"get_snapshot_name",
                request,
                len(request),
                response,
                len(response),
            )
            exists = response.raw[4:size] == self._snapshot  # Ceph renames a snapshot when its removal starts
        if not exists:
            raise OSError(errno.ENOENT, "the RBD image was removed during the read")

    # Writing.

    def mark(self) -> None:
        library().rbd_metadata_set(self._handle, _MARK, self._name.encode())

    def resize(self, size: int) -> None:
        library().rbd_resize(self._handle, size)

    def write(self, offset: int, pieces: list[bytes]) -> None:
        """Write `pieces` durably at `offset`, skipping runs of zeros. The range must not have been written before."""
        lib = library()
        data = b"".join(pieces)
        with ExitStack() as under_way:
            for start, end in data_runs(data, offset):
                done = c_void_p()
                lib.rbd_aio_create_completion(None, None, byref(done))
                under_way.callback(lib.rbd_aio_release, done)
                run = data[start:end]
                lib.rbd_aio_write(self._handle, offset + start, end - start, run, done)
                under_way.callback(_wait, done, run)

    def publish(self) -> None:
        """Create the snapshot that makes the image readable, and protect it, so that both clone formats work."""
        lib = library()
        lib.rbd_flush(self._handle)
        lib.rbd_snap_create(self._handle, SNAPSHOT.encode())
        lib.rbd_snap_protect(self._handle, SNAPSHOT.encode())
        with open_image(self._pool, self._name, SNAPSHOT) as named:  # a handle still writes to an image in the trash
            if named._id != self._id:
                raise OSError(errno.ENOENT, "the RBD image was replaced during the upload")

    def unpublish(self) -> None:
        """Remove the snapshot `snap`, if it exists. Fails with EBUSY while it has clones of format 1."""
        with ignoring(errno.ENOENT):
            with ignoring(errno.EINVAL, errno.ENOSYS):  # it is not protected, or can't be
                library().rbd_snap_unprotect(self._handle, SNAPSHOT.encode())
            library().rbd_snap_remove(self._handle, SNAPSHOT.encode())


def _wait(completion: c_void_p, _kept_alive: bytes) -> None:
    library().rbd_aio_wait_for_complete(completion)
    library().rbd_aio_get_return_value(completion)


@contextmanager
def open_image(
    pool: Pool, name: str, snapshot: str | None = None, opener: Opener = "rbd_open_read_only"
) -> Iterator[Image]:
    """Open an RBD image for the duration of the block. Only the calling thread may use it."""
    image = Image(pool, name, snapshot)
    try:
        image.open(opener)
        yield image
    finally:
        image.users.end()
