"""A real Ceph cluster on loopback: one monitor and one OSD, with cephx, and with all its files in one directory."""

from __future__ import annotations

import base64
import ctypes
import json
import os
import resource
import shutil
import signal
import struct
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any
from uuid import uuid4

from chaos.cluster.ports import HOST, Reservation
from chaos.cluster.processes import Process, ProcessError, wait_until
from zonegw.stores.rbd.library import library

WAIT_MAX_S = 240
CAPACITY_BYTES = 16 << 30
POOLS = ("images", "vms", "volumes")
# The capabilities of each Ceph user, at the monitor and at the OSD.
_RIGHTS = {
    "mon.": ("allow *", ""),
    "osd.0": ("allow profile osd", "allow *"),
    "mgr.a": ("allow profile mgr", "allow *"),
    "client.admin": ("allow *", "allow *"),
    "client.glance": ("profile rbd", "profile rbd pool=images"),
    "client.nova": ("profile rbd", "profile rbd"),
}


def why_not() -> str | None:
    """Return the reason why Ceph can't run here; None if its programs are installed."""
    missing = [name for name in ("ceph-mon", "ceph-osd", "rbd", "rados") if shutil.which(name) is None]
    return f"{missing[0]} is not installed; run make deps" if missing else None


def bindings(directory: Path) -> Path:
    """Create and return a directory for PYTHONPATH that exposes only the distribution's modules `rados` and `rbd`."""
    linked = directory / "ceph-bindings"
    linked.mkdir(parents=True, exist_ok=True)
    for name in ("rados", "rbd"):
        for module in Path("/usr/lib/python3/dist-packages").glob(f"{name}.*.so"):
            if not (linked / module.name).exists():
                (linked / module.name).symlink_to(module)
    return linked


class Ceph:
    """A Ceph cluster for tests, with one monitor and one OSD, and with its files in `directory`.

    The configuration file `conf` names a keyring with all users: admin, glance for the pool `images`, and nova for all
    pools.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.conf = directory / "ceph.conf"
        self.keyring = directory / "keyring"
        self.fsid = str(uuid4())
        self.monitor, self.osd, self.manager = (
            Process(program, [program, "-d", "-c", str(self.conf), "-i", name], log=directory / f"{program}.log")
            for program, name in (("ceph-mon", "a"), ("ceph-osd", "0"), ("ceph-mgr", "a"))
        )
        self._admin = ctypes.c_void_p()

    def store(self, name: str = "ceph", pool: str = "images") -> dict[str, Any]:
        """Return a gateway's [[stores]] entry for a pool.

        The entry's Ceph user has access only to that pool. The pools `vms` and `volumes` get the unrestricted user
        `nova` instead.
        """
        if pool == "images":
            user = "glance"
        elif pool in POOLS:
            user = "nova"
        else:
            user = pool
        return {"name": name, "type": "rbd", "pool": pool, "user": user, "ceph_conf": str(self.conf)}

    def run(self, program: str, *arguments: object, data: bytes = b"") -> bytes:
        """Run a Ceph program against this cluster with `data` as its input, and return its output. Raises
        ProcessError.
        """
        command = [program, "-c", str(self.conf), *map(str, arguments)]
        done = subprocess.run(command, input=data, capture_output=True, timeout=WAIT_MAX_S, check=False)
        if done.returncode != 0:
            raise ProcessError(f"{' '.join(command)} failed: {done.stderr.decode(errors='replace')[-2000:]}")
        return done.stdout

    def rbd(self, *arguments: object) -> str:
        return self.run("rbd", *arguments).decode()

    def objects(self, pool: str = "images") -> list[str]:
        """Return the names of the pool's RADOS objects, without RBD's pool-wide metadata objects."""
        pool_metadata = {"rbd_directory", "rbd_info", "rbd_trash", "rbd_children"}
        return sorted(set(self.run("rados", "-p", pool, "ls").decode().split()) - pool_metadata)

    def command(self, prefix: str, **arguments: object) -> Any:
        """Send a command to the monitor and return the parsed response. Raises ProcessError if it is refused.

        This uses librados, because the program `ceph` would take half a second for each command.
        """
        lib = library()
        request = json.dumps({"prefix": prefix, "format": "json", **arguments}).encode()
        buffers = [(ctypes.c_void_p(), ctypes.c_size_t()) for _ in range(2)]
        status = lib.rados_mon_command(
            self._admin,
            (ctypes.c_char_p * 1)(request),
            ctypes.c_size_t(1),
            None,
            ctypes.c_size_t(0),
            *(ctypes.byref(part) for buffer in buffers for part in buffer),
        )
        response, remark = (ctypes.string_at(address, size.value) for address, size in buffers)
        for address, _ in buffers:
            lib.rados_buffer_free(address)
        if status != 0:
            raise ProcessError(f"Ceph refused {prefix} ({os.strerror(-status)}): {remark.decode()}")
        return json.loads(response.strip() or "null")

    def new_pool(self, name: str = "") -> str:
        """Create an empty pool and a user of the same name. Return the name, which is random by default."""
        name = name or f"pool-{uuid4().hex[:8]}"
        self._create_pool(name)
        rights = ["mon", "profile rbd", "osd", f"profile rbd pool={name}"]
        (user,) = self.command("auth get-or-create", entity=f"client.{name}", caps=rights)
        with self.keyring.open("a") as keyring:
            keyring.write(f"[client.{name}]\nkey = {user['key']}\n")
        self.objects(name)  # blocks until the pool serves requests
        return name

    def _create_pool(self, name: str) -> None:
        self.command("osd pool create", pool=name, pg_num=4)

    @contextmanager
    def mirroring(self, source: Ceph, pool: str) -> Iterator[None]:
        """Create `pool` in this cluster, and mirror the journaled images of `source` into it during the block."""
        self.new_pool(pool)
        for cluster in (source, self):
            cluster.rbd("mirror", "pool", "enable", f"--site-name={cluster.fsid}", pool, "pool")
        token = source.run("rbd", "mirror", "pool", "peer", "bootstrap", "create", pool)
        self.run("rbd", "mirror", "pool", "peer", "bootstrap", "import", "--direction=rx-only", pool, "-", data=token)
        # rbd-mirror ignores -c when it connects to the two clusters, and would look up monitors in DNS. CEPH_CONF
        # applies to both connections, so that file has no fsid.
        conf = self.directory / "rbd-mirror.conf"
        conf.write_text(self.conf.read_text().replace(f"fsid = {self.fsid}\n", ""))
        daemon = Process("rbd-mirror", ["rbd-mirror", "-d"], log=self.directory / "rbd-mirror.log")
        try:
            daemon.start({"CEPH_CONF": str(conf)})
            yield
        finally:
            daemon.kill()

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Pause the OSD with SIGSTOP during the block, so that reads and writes hang."""
        self.osd.send(signal.SIGSTOP)
        try:
            yield
        finally:
            self.osd.send(signal.SIGCONT)

    def _configure(self, address: str, on_disk: bool) -> None:
        directory = self.directory
        everywhere = {
            "fsid": self.fsid,
            "mon_host": f"[v2:{address}]",
            "keyring": self.keyring,
            "ms_bind_msgr1": False,
            "run_dir": directory,
            "crash_dir": directory,
            "log_file": "",
            "admin_socket": "",
            "osd_pool_default_pg_num": 1,
        }
        monitor = {
            "public_addr": f"v2:{address}",
            "mon_data": directory / "monitor",
            "mon_cluster_log_to_file": False,
            "mon_data_avail_crit": 0,
            "paxos_propose_interval": 0.01,
            "paxos_min_wait": 0.005,
            "osd_pool_default_size": 1,
            "osd_pool_default_pg_autoscale_mode": "off",
            "osd_crush_chooseleaf_type": 0,
        }
        # The OSD looks for free ports by itself.
        osd = {
            "public_addr": HOST,
            "cluster_addr": HOST,
            "osd_data": directory / "osd",
            "osd_mon_report_interval": 1,
            "osd_objectstore": "bluestore" if on_disk else "memstore",
            "memstore_device_bytes": CAPACITY_BYTES,
            "bluestore_block_size": CAPACITY_BYTES,
            "osd_memory_target": 1 << 30,
            "osd_op_queue": "wpq",
            "osd_op_num_shards": 2,
            "osd_client_watch_timeout": 10,
            "osd_open_classes_on_start": False,
            "osd_heartbeat_interval": 1,
            # Its read leases last most of this time. If a pause outlasts one, a single OSD may never serve again.
            "osd_heartbeat_grace": 7200,
            "admin_socket": directory / "osd.sock" if on_disk else "",  # `ceph tell` hangs without one
        }
        # The manager gets no modules: they would take seconds to load.
        manager = {"public_addr": HOST, "mgr_data": directory, "mgr_module_path": directory / "modules"}
        _write_sections(self.conf, {"global": everywhere, "mon": monitor, "osd": osd, "mgr": manager})
        users = {
            name: {"key": _new_key(), "caps mon": f'"{at_monitor}"', "caps osd": f'"{at_osd}"'}
            for name, (at_monitor, at_osd) in _RIGHTS.items()
        }
        _write_sections(self.keyring, users)

    def start(self, stack: ExitStack, on_disk: bool) -> None:
        """Create and start the cluster. Closing `stack` stops it."""
        (self.directory / "osd").mkdir(parents=True)
        stack.callback(shutil.rmtree, self.directory / "osd")
        port = Reservation()
        stack.callback(port.release)
        self._configure(port.address, on_disk)
        self.run("ceph-mon", "-i", "a", "--mkfs")
        stack.callback(self.monitor.kill)
        self.monitor.start()
        osd = str(uuid4())
        self.run("ceph-osd", "-i", 0, "--mkfs", "--no-mon-config", "--osd-uuid", osd)
        self._connect(stack)
        self.command("osd new", uuid=osd)
        stack.callback(self.osd.kill)
        self.osd.start()
        # The OSD may keep all data in memory, so it must not inherit the lower limit that `make` sets for tests.
        _, hard_limit = resource.getrlimit(resource.RLIMIT_DATA)
        if self.osd.identity and sys.platform == "linux":
            resource.prlimit(self.osd.identity.pid, resource.RLIMIT_DATA, (hard_limit, hard_limit))
        for pool in POOLS:
            self._create_pool(pool)
        is_up = wait_until(lambda: not self.osd.running or self.command("osd stat")["num_up_osds"], WAIT_MAX_S, 0.1)
        if not (is_up and self.osd.running):
            raise ProcessError(self.osd.ending())
        self.objects(POOLS[-1])

    def start_manager(self, stack: ExitStack) -> None:
        """Start ceph-mgr, and wait until the pools report free space. Closing `stack` stops it.

        Without a manager, `ceph df` lists no pools, and Nova offers no disk.
        """

        def reports_free_space() -> bool:
            return any(pool["stats"]["max_avail"] for pool in self.command("df")["pools"])

        (self.directory / "modules").mkdir()
        stack.callback(self.manager.kill)
        self.manager.start()
        self.manager.wait_for(reports_free_space, WAIT_MAX_S)

    def _connect(self, stack: ExitStack) -> None:
        lib = library()
        lib.rados_create(ctypes.byref(self._admin), b"admin")
        stack.callback(lib.rados_shutdown, self._admin)
        lib.rados_conf_read_file(self._admin, bytes(self.conf))
        lib.rados_conf_set(self._admin, b"client_mount_timeout", b"60")
        lib.rados_conf_set(self._admin, b"rados_mon_op_timeout", b"%d" % WAIT_MAX_S)
        try:
            lib.rados_connect(self._admin)
        except OSError as error:
            raise ProcessError(f"{error}. {self.monitor.ending()}") from error


@contextmanager
def running(directory: Path, *, on_disk: bool = False) -> Iterator[Ceph]:
    """Run a new Ceph cluster during the block. Raises ProcessError.

    Its data are in memory, or with `on_disk` in BlueStore as in production.
    """
    with ExitStack() as stack:
        ceph = Ceph(directory.absolute())
        ceph.start(stack, on_disk)
        yield ceph


def _new_key() -> str:
    """Generate a cephx key: the Base64 encoding of type (AES), creation time, length and a random secret."""
    return base64.b64encode(struct.pack("<HQH", 1, 0, 16) + os.urandom(16)).decode()


def _write_sections(file: Path, sections: dict[str, dict[str, Any]]) -> None:
    with file.open("w") as written:
        for name, options in sections.items():
            written.writelines([f"[{name}]\n", *(f"{key} = {value}\n" for key, value in options.items())])
