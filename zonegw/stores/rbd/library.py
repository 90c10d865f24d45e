"""The C functions of librbd and librados. Ceph's own binding is built only for the distribution's Python.

They block, without the interpreter's lock. A negative result raises OSError, with the function as its `filename`.
"""

import ctypes
import errno
import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from ctypes import c_bool, c_char_p, c_int, c_int64, c_long, c_size_t, c_ssize_t, c_uint64, c_void_p
from functools import cache
from typing import Any

# Loading librbd also loads librados.
FILE = "librbd.so.1"

_P = c_void_p
_TEXT = c_char_p
# The type of the result, then those of the arguments.
_FUNCTIONS: dict[str, tuple[Any, ...]] = {
    "rados_create": (c_int, _P, _TEXT),
    "rados_conf_read_file": (c_int, _P, _TEXT),
    "rados_conf_set": (c_int, _P, _TEXT, _TEXT),
    "rados_conf_get": (c_int, _P, _TEXT, _P, c_size_t),
    "rados_connect": (c_int, _P),
    "rados_cluster_fsid": (c_int, _P, _P, c_size_t),
    "rados_shutdown": (None, _P),
    "rados_pool_reverse_lookup": (c_int, _P, c_int64, _P, c_size_t),
    "rados_pool_list": (c_int, _P, _P, c_size_t),
    "rados_ioctx_get_id": (c_int64, _P),
    "rados_ioctx_create": (c_int, _P, _TEXT, _P),
    "rados_ioctx_destroy": (None, _P),
    "rados_set_pool_full_try": (None, _P),
    "rados_stat": (c_int, _P, _TEXT, _P, _P),
    "rados_write": (c_int, _P, _TEXT, _P, c_size_t, c_uint64),
    "rados_remove": (c_int, _P, _TEXT),
    "rados_exec": (c_int, _P, _TEXT, _TEXT, _TEXT, _P, c_size_t, _P, c_size_t),
    "rados_aio_create_completion2": (c_int, _P, _P, _P),
    "rados_aio_flush_async": (c_int, _P, _P),
    "rados_aio_wait_for_complete": (c_int, _P),
    "rados_aio_release": (None, _P),
    "rbd_pool_metadata_get": (c_int, _P, _TEXT, _P, _P),
    "rbd_mirror_mode_get": (c_int, _P, _P),
    "rbd_create2": (c_int, _P, _TEXT, c_uint64, c_uint64, _P),
    "rbd_remove": (c_int, _P, _TEXT),
    "rbd_list2": (c_int, _P, _P, _P),
    "rbd_image_spec_list_cleanup": (None, _P, c_size_t),
    "rbd_trash_move": (c_int, _P, _TEXT, c_uint64),
    "rbd_trash_list": (c_int, _P, _P, _P),
    "rbd_trash_list_cleanup": (None, _P, c_size_t),
    "rbd_trash_remove": (c_int, _P, _TEXT, c_bool),
    "rbd_open": (c_int, _P, _TEXT, _P, _TEXT),
    "rbd_open_read_only": (c_int, _P, _TEXT, _P, _TEXT),
    "rbd_open_by_id": (c_int, _P, _TEXT, _P, _TEXT),
    "rbd_close": (c_int, _P),
    "rbd_get_id": (c_int, _P, _P, c_size_t),
    "rbd_get_data_pool_id": (c_int64, _P),
    "rbd_mirror_image_get_info": (c_int, _P, _P, c_size_t),
    "rbd_mirror_image_get_info_cleanup": (None, _P),
    "rbd_get_size": (c_int, _P, _P),
    "rbd_get_create_timestamp": (c_int, _P, _P),
    "rbd_metadata_get": (c_int, _P, _TEXT, _P, _P),
    "rbd_metadata_set": (c_int, _P, _TEXT, _TEXT),
    "rbd_watchers_list": (c_int, _P, _P, _P),
    "rbd_watchers_list_cleanup": (None, _P, c_size_t),
    "rbd_resize": (c_int, _P, c_uint64),
    "rbd_read": (c_ssize_t, _P, c_uint64, c_size_t, _P),
    "rbd_aio_create_completion": (c_int, _P, _P, _P),
    "rbd_aio_write": (c_int, _P, c_uint64, c_size_t, _P, _P),
    "rbd_aio_wait_for_complete": (c_int, _P),
    "rbd_aio_get_return_value": (c_ssize_t, _P),
    "rbd_aio_release": (None, _P),
    "rbd_flush": (c_int, _P),
    "rbd_snap_create": (c_int, _P, _TEXT),
    "rbd_snap_list": (c_int, _P, _P, _P),
    "rbd_snap_list_end": (None, _P),
    "rbd_snap_get_namespace_type": (c_int, _P, c_uint64, _P),
    "rbd_snap_get_id": (c_int, _P, _TEXT, _P),
    "rbd_snap_protect": (c_int, _P, _TEXT),
    "rbd_snap_unprotect": (c_int, _P, _TEXT),
    "rbd_snap_remove": (c_int, _P, _TEXT),
}


class ImageSpec(ctypes.Structure):
    _fields_ = (("id", _TEXT), ("name", _TEXT))


class TrashEntry(ctypes.Structure):
    _fields_ = (("id", _TEXT), ("name", _TEXT), ("source", c_int), ("deleted_s", c_long), ("deferred_s", c_long))


class SnapshotInfo(ctypes.Structure):
    _fields_ = (("id", c_uint64), ("size", c_uint64), ("name", _TEXT))


class MirrorInfo(ctypes.Structure):
    _fields_ = (("global_id", _TEXT), ("state", c_int), ("is_primary", c_bool))


class Watcher(ctypes.Structure):
    _fields_ = (("address", _TEXT), ("id", c_int64), ("cookie", c_uint64))


@cache
def library() -> ctypes.CDLL:
    """Load librbd and declare its functions. Raises OSError if it is not installed, AttributeError if it is too old."""
    loaded = ctypes.CDLL(FILE)
    for name, (result, *arguments) in _FUNCTIONS.items():
        function = getattr(loaded, name)
        function.restype = result
        function.argtypes = arguments
        function.errcheck = _checked
    return loaded


def _checked(result: int | None, function: Any, _arguments: object) -> int | None:
    if result is not None and result < 0:
        raise OSError(-result, os.strerror(-result), function.__name__)
    return result


@contextmanager
def ignoring(*numbers: int) -> Iterator[None]:
    """Suppress an OSError in the block if its `errno` is one of `numbers`."""
    try:
        yield
    except OSError as error:
        if error.errno not in numbers:
            raise


@contextmanager
def in_pool(name: str) -> Iterator[None]:
    """Record the pool's `name` as `filename2` of any OSError from the block, so that messages can name the pool."""
    try:
        yield
    except OSError as error:
        error.filename2 = name
        raise


@contextmanager
def listed(function: Any, cleanup: Any, handle: c_void_p, kind: type[ctypes.Structure]) -> Iterator[list[Any]]:
    """Call a librbd list `function`, growing the array until the result fits, and yield the rows.

    The rows are valid only within the block; then `cleanup` frees them.
    """
    count = c_size_t()
    while True:
        count.value = 2 * count.value + 256
        rows = (kind * count.value)()
        with ignoring(errno.ERANGE):
            function(handle, rows, ctypes.byref(count))
            break
    try:
        yield rows[: count.value]
    finally:
        cleanup(rows, count)


class RefCount:
    """A reference count for a Ceph handle; each `with` block holds one reference.

    A call that has timed out still runs, and would crash with a freed handle. `free` is therefore called only after
    `end`, by the thread that releases the last reference.
    """

    def __init__(self, free: Callable[[], object]) -> None:
        self._free = free
        self._lock = threading.Lock()
        self._count = 1
        self._has_ended = False

    def __enter__(self) -> None:
        with self._lock:
            if self._count == 0:
                raise OSError(errno.ENOTCONN, "the connection to Ceph was closed")
            self._count += 1

    def __exit__(self, *_error: object) -> None:
        with self._lock:
            self._count -= 1
            is_last = self._count == 0
        if is_last:
            self._free()

    def end(self) -> None:
        with self._lock:
            had_ended = self._has_ended
            self._has_ended = True
        if not had_ended:
            self.__exit__()
