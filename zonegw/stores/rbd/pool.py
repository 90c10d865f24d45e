"""A connection to a Ceph cluster, for one pool. All calls block, and raise OSError."""

import errno
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from ctypes import byref, c_int, c_size_t, c_void_p, create_string_buffer
from math import ceil

from zonegw.config.stores import RbdConfig
from zonegw.stores.rbd.library import ImageSpec, RefCount, ignoring, in_pool, library, listed

# Images consist of objects of 2**ORDER bytes: 8 MiB, as in Glance.
ORDER = 23
# RBD feature bits. Clones need layering.
_LAYERING = 1
_JOURNALING = 64
# The mirroring mode in which every image with a journal is mirrored.
_MIRROR_POOL = 2
# Enough for the names of all pools, and for 30,000 clones of one image.
_RESPONSE_MAX_BYTES = 1 << 20
_TEXT_MAX_BYTES = 4096
_PROBE = b"zonegw.probe"


class Pool:
    """A librados connection to one Ceph pool.

    Make each call inside `with pool.users`, which keeps the handle open. Each request to the cluster times out after
    `request_max_s`.
    """

    def __init__(self, config: RbdConfig, connect_max_s: float, request_max_s: float) -> None:
        lib = library()
        cluster = c_void_p()
        self.handle = c_void_p()
        options = {
            "client_mount_timeout": ceil(connect_max_s),
            "rados_mon_op_timeout": ceil(request_max_s),
            "rados_osd_op_timeout": ceil(request_max_s),
            "rbd_cache": "false",  # a write would succeed without the cluster
            "rbd_disable_zero_copy_writes": "true",  # a write that has timed out may still be sent
            "rbd_move_to_trash_on_remove": "false",
            # Gateways break only the locks of images that they delete. A ban would end the holder's other transfers.
            "rbd_blocklist_on_break_lock": "false",
            # The library's lines would break the gateway's log, and report expected results as errors.
            "log_to_stderr": "false",
            "err_to_stderr": "false",
            **({"keyring": config.keyring_file} if config.keyring_file else {}),
        }
        with ExitStack() as made:
            lib.rados_create(byref(cluster), config.user.encode())
            made.callback(lib.rados_shutdown, cluster)
            lib.rados_conf_read_file(cluster, bytes(config.ceph_conf))
            for name, value in options.items():
                lib.rados_conf_set(cluster, name.encode(), str(value).encode())
            lib.rados_connect(cluster)
            fsid = create_string_buffer(64)
            lib.rados_cluster_fsid(cluster, fsid, len(fsid))
            lib.rados_ioctx_create(cluster, config.pool.encode(), byref(self.handle))
            made.callback(lib.rados_ioctx_destroy, self.handle)
            lib.rados_set_pool_full_try(self.handle)  # writes fail instead of waiting, and deletes work
            self.users = RefCount(made.pop_all().close)
        self.fsid = fsid.value.decode()
        self._cluster = cluster

    def create(self, name: str, size: int) -> None:
        """Create an RBD image as Glance does: with the features from Ceph's configuration, plus layering, and with
        librbd's other defaults.
        """
        self._prepare_trash()
        library().rbd_create2(self.handle, name.encode(), size, self._features(), byref(c_int(ORDER)))

    def _features(self) -> int:
        return int(self._option("rbd_default_features") or 0) | _LAYERING  # Ceph has turned names into a number

    def mirror_misses_new_images(self) -> bool:
        mode = c_int()
        library().rbd_mirror_mode_get(self.handle, byref(mode))
        return mode.value == _MIRROR_POOL and not self._features() & _JOURNALING

    def _option(self, name: str) -> str:
        value = create_string_buffer(_TEXT_MAX_BYTES)
        library().rados_conf_get(self._cluster, name.encode(), value, len(value))
        return value.value.decode()

    def _option_of_pool(self, name: str) -> str:
        """Return the value of a Ceph option for this pool. A value from `rbd config pool set` overrides the
        client's.
        """
        value = create_string_buffer(_TEXT_MAX_BYTES)
        with ignoring(errno.ENOENT):
            library().rbd_pool_metadata_get(self.handle, f"conf_{name}".encode(), value, byref(c_size_t(len(value))))
            return value.value.decode()
        return self._option(name)

    def name_of(self, pool_id: int) -> str:
        name = create_string_buffer(_TEXT_MAX_BYTES)
        library().rados_pool_reverse_lookup(self._cluster, pool_id, name, len(name))
        return name.value.decode()

    def _prepare_trash(self) -> None:
        """Create the pool's `rbd_trash` object in advance: every removal needs it, and a full pool can't create it."""
        if not self.has_object("rbd_trash"):
            library().rados_write(self.handle, b"rbd_trash", b"", 0, 0)

    def wait_for_callbacks(self) -> None:
        """Wait until the callbacks that librados has started have returned.

        This relies on librados running them one at a time, and sends no request to the cluster.
        """
        lib = library()
        done = c_void_p()
        lib.rados_aio_create_completion2(None, None, byref(done))
        try:
            lib.rados_aio_flush_async(self.handle, done)
            lib.rados_aio_wait_for_complete(done)
        finally:
            lib.rados_aio_release(done)

    def has_object(self, name: str) -> bool:
        with ignoring(errno.ENOENT):
            library().rados_stat(self.handle, name.encode(), None, None)
            return True
        return False

    def has_image(self, name: str) -> bool:
        return self.has_object(f"rbd_id.{name}")

    def names(self) -> list[str]:
        """Return the names of the pool's RBD images, except those in the trash."""
        with listed(library().rbd_list2, library().rbd_image_spec_list_cleanup, self.handle, ImageSpec) as rows:
            return [row.name.decode(errors="replace") for row in rows]

    def check_pools_writable(self) -> None:
        """Write and delete a probe object in each pool that a new image would use. Raises OSError if Ceph refuses."""
        self._prepare_trash()
        _write_probe(self.handle)
        options = ["rbd_default_data_pool"]
        if self._features() & _JOURNALING:
            options.append("rbd_journal_pool")
        for name in filter(None, map(self._option_of_pool, options)):
            self.check_writable(name)

    def check_writable(self, name: str) -> None:
        """Write and delete a probe object in the cluster's pool `name`. Raises OSError if Ceph refuses."""
        with self._opening(name) as handle:
            library().rados_set_pool_full_try(handle)
            _write_probe(handle)

    @contextmanager
    def _opening(self, name: str) -> Iterator[c_void_p]:
        """Yield a handle to the cluster's pool `name`."""
        with in_pool(name):
            handle = c_void_p()
            library().rados_ioctx_create(self._cluster, name.encode(), byref(handle))
            try:
                yield handle
            finally:
                library().rados_ioctx_destroy(handle)

    def id(self) -> int:
        return int(library().rados_ioctx_get_id(self.handle))

    def list_pools(self) -> list[str]:
        """Return the names of all pools of the cluster."""
        names = create_string_buffer(_RESPONSE_MAX_BYTES)
        library().rados_pool_list(self._cluster, names, len(names))
        return names.raw.partition(b"\0\0")[0].decode().split("\0")

    def call_rbd(self, name: bytes, method: bytes, request: bytes, *, in_pool: str | None = None) -> bytes:
        """Call a method of Ceph's object class `rbd` on the object `name`, and return its encoded response.

        The object is in this pool, unless `in_pool` names another pool of the cluster.
        """
        response = create_string_buffer(_RESPONSE_MAX_BYTES)
        with nullcontext(self.handle) if in_pool is None else self._opening(in_pool) as handle:
            size = library().rados_exec(handle, name, b"rbd", method, request, len(request), response, len(response))
        return response.raw[:size]


def _write_probe(pool: c_void_p) -> None:
    library().rados_write(pool, _PROBE, b"?", 1, 1)  # not at 0: an erasure-coded pool must allow more than appends
    with ignoring(errno.ENOENT):  # another gateway may have removed the same probe
        library().rados_remove(pool, _PROBE)
