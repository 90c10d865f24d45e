"""The hypervisor of one zone: a libvirtd of its own, whose guests are emulated by qemu.

As root, libvirtd would use the machine's directories, guests and networks. In a user namespace it takes itself for an
ordinary user, and keeps everything below its home.
"""

from __future__ import annotations

import configparser
from pathlib import Path

from chaos.cluster.ceph import Ceph
from ops.cloud.machine import WAIT_MAX_S, Machine

_NOBODY = 65534


class Libvirt:
    """A zone's libvirtd. The path `home` must be short, because the sockets are below it."""

    def __init__(self, name: str, home: Path, logs: Path) -> None:
        self._settings = home / "libvirt"
        self._socket = home / "libvirt" / "libvirt-sock"
        self.uri = f"qemu+unix:///session?socket={self._socket}"
        self._settings.mkdir(parents=True)
        # Without these it would need virtlogd, and would drop a client that a busy machine delays.
        (self._settings / "qemu.conf").write_text('stdio_handler = "file"\nsecurity_driver = "none"\n')
        (self._settings / "libvirtd.conf").write_text("keepalive_interval = -1\n")
        places = {"HOME": home, "XDG_CONFIG_HOME": home, "XDG_RUNTIME_DIR": home, "XDG_CACHE_HOME": logs / name}
        # The shell reaps the guests that have ended.
        command = [f"--map-user={_NOBODY}", f"--map-group={_NOBODY}", "sh", "-c", "libvirtd; exit"]
        env = {variable: str(path) for variable, path in places.items()}
        self.process = Machine(name, command, log=logs / f"{name}.log", env=env)

    def add_secret(self, ceph: Ceph, user: str) -> None:
        """Store the key of a Ceph user under the cluster's fsid. Call this before `start`."""
        keyring = configparser.ConfigParser()
        keyring.read(ceph.keyring)
        (secrets := self._settings / "secrets").mkdir()
        (secrets / f"{ceph.fsid}.base64").write_text(keyring[f"client.{user}"]["key"])
        (secrets / f"{ceph.fsid}.xml").write_text(
            f"<secret><uuid>{ceph.fsid}</uuid><usage type='ceph'><name>{user}</name></usage></secret>"
        )

    def start(self) -> None:
        self.process.start()
        self.process.wait_for(self._socket.exists, WAIT_MAX_S)
