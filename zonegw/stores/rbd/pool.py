"""A connection to a Ceph cluster, for one pool. All calls block, and raise OSError."""

import errno
from contextlib import ExitStack
from ctypes import byref, c_int, c_void_p, create_string_buffer
from math import ceil

from zonegw.config.stores import RbdConfig
from zonegw.stores.rbd.library import ImageSpec, Users, ignoring, library, listed

# Objects of 8 MiB, as Glance's.
ORDER = 23
# The only feature that clones need. An exclusive lock would have to be broken after a crash, which bans its holder from
# the cluster; the other features depend on that lock.
_LAYERING = 1
_PROBE = b"zonegw.probe"


class Pool:
    """Callers are within `users`. No single request to the cluster waits for longer than `request_max_s`."""

    def __init__(self, config: RbdConfig, connect_max_s: float, request_max_s: float) -> None:
        lib, cluster, self.handle = library(), c_void_p(), c_void_p()
        options = {
            "client_mount_timeout": ceil(connect_max_s),
            "rados_mon_op_timeout": ceil(request_max_s),
            "rados_osd_op_timeout": ceil(request_max_s),
            "rbd_cache": "false",  # a write would succeed without the cluster
            "rbd_disable_zero_copy_writes": "true",  # a write that has timed out may still be sent
            "rbd_move_to_trash_on_remove": "false",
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
            lib.rados_cluster_fsid(cluster, fsid := create_string_buffer(64), len(fsid))
            lib.rados_ioctx_create(cluster, config.pool.encode(), byref(self.handle))
            made.callback(lib.rados_ioctx_destroy, self.handle)
            lib.rados_set_pool_full_try(self.handle)  # writes fail instead of waiting, and deletes work
            self.users = Users(made.pop_all().close)
        self.fsid = fsid.value.decode()

    def create(self, name: str, size: int) -> None:
        self._prepare_trash()
        library().rbd_create2(self.handle, name.encode(), size, _LAYERING, byref(c_int(ORDER)))

    def _prepare_trash(self) -> None:
        """Every removal needs this object, and a full pool takes no new one."""
        if not self.has_object("rbd_trash"):
            library().rados_write(self.handle, b"rbd_trash", b"", 0, 0)

    def has_object(self, name: str) -> bool:
        with ignoring(errno.ENOENT):
            library().rados_stat(self.handle, name.encode(), None, None)
            return True
        return False

    def has_image(self, name: str) -> bool:
        return self.has_object(f"rbd_id.{name}")

    def names(self) -> list[str]:
        """Of all images that are not in the trash."""
        with listed(library().rbd_list2, library().rbd_image_spec_list_cleanup, self.handle, ImageSpec) as rows:
            return [row.name.decode(errors="replace") for row in rows]

    def try_writing(self) -> None:
        self._prepare_trash()
        library().rados_write(self.handle, _PROBE, b"?", 1, 0)
        with ignoring(errno.ENOENT):  # another gateway does the same
            library().rados_remove(self.handle, _PROBE)
