"""A remote site in its own network namespace, and its emulated wide-area link to the rest of the cluster.

The core is the caller's namespace, in which the registry and all clients run. Two paths lead to each site:

    CORE_HOST      TUN device - relay - TUN device    link.host        the wide-area link
    CORE_LAN_HOST  veth pair, never impaired          link.lan_host    for clients that act as the site's own

Packets between two sites cross both links.
"""

from __future__ import annotations

import contextlib
import dataclasses
import fcntl
import itertools
import json
import os
import struct
import subprocess
import threading
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from chaos.checkout import ROOT
from chaos.cluster import environment
from chaos.cluster.processes import python_command
from chaos.cluster.state_file import ClusterError
from chaos.cluster.wan import namespaces
from chaos.cluster.wan.profiles import Direction, Profile

# These addresses are reserved for benchmarks.
_PREFIX = "198.19"
_NETWORK = f"{_PREFIX}.0.0/16"
CORE_HOST = f"{_PREFIX}.0.1"
CORE_LAN_HOST = f"{_PREFIX}.0.2"
_site_numbers = itertools.cycle(range(1, 256))
# The default of Linux, whatever this machine uses. BBR would hide the effects of loss and deep buffers.
_CONGESTION_CONTROL = "congctl cubic"
# A device holds the largest burst of a sender, so that only the relay drops packets.
_DEVICE_QUEUE_PACKETS = 10_000
# From linux/if_tun.h.
_TUNSETIFF = 0x400454CA
_IFF_TUN = 0x0001
_IFF_NO_PI = 0x1000


class WanLink:
    """An emulated wide-area link to a site's network namespace. It is up at first; `seed` seeds its packet loss.

    The caller must have left the host's network, as tests and `namespaces.private_network` do. A change is in force
    when its method returns. Threads may share a link. Methods may raise ClusterError.
    """

    def __init__(self, profile: Profile, seed: str = "") -> None:
        if reason := namespaces.missing_prerequisite():
            raise ClusterError(reason)
        if not namespaces.is_private():
            raise ClusterError("a packet-level link would change the host's network: create it in `private_network()`")
        self._number = next(_site_numbers)
        self.host = f"{_PREFIX}.{self._number}.1"
        self.lan_host = f"{_PREFIX}.{self._number}.2"
        self.profile = profile
        self.is_up = True
        self._lock = threading.Lock()
        with contextlib.ExitStack() as resources:
            self.namespace = resources.enter_context(contextlib.closing(namespaces.Namespace()))
            self._relay = resources.enter_context(self._start_relay(seed))
            self._configure_core()
            self._configure_site()
            self._synchronize()
            self._resources = resources.pop_all()

    def change(self, profile: Profile) -> None:
        """Give the link other properties. A link that is down stays down."""
        self.profile = profile
        self._synchronize()

    def cut(self) -> None:
        """Silently drop all packets until `heal`, including those in flight."""
        self.is_up = False
        self._synchronize()

    def heal(self) -> None:
        self.is_up = True
        self._synchronize()

    def sent_bytes(self) -> Counter[Direction]:
        """Return the IP bytes that each direction has transmitted. Subtract two results to measure an interval."""
        return self._synchronize()

    def close(self) -> None:
        """End the relay, and release the namespace. Can be called twice."""
        with contextlib.suppress(BrokenPipeError):
            self._resources.close()

    def _start_relay(self, seed: str) -> subprocess.Popen[str]:
        with contextlib.ExitStack() as devices:
            core_device = devices.enter_context(_tun_device(f"wan{self._number}"))
            with self.namespace.entered():
                site_device = devices.enter_context(_tun_device("wan"))
            return subprocess.Popen(
                python_command("chaos.cluster.wan.relay", site_device, core_device, seed),
                cwd=ROOT,
                env=environment.clean(os.environ),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
                pass_fds=(site_device, core_device),
                # After Ctrl-C, the link works until the servers have stopped.
                process_group=0,
            )

    def _configure_core(self) -> None:
        wan = f"wan{self._number}"
        lan = f"lan{self._number}"
        namespaces.configure(
            f"address replace {CORE_HOST}/32 dev lo",
            f"address replace {CORE_LAN_HOST}/32 dev lo",
            # This resets connections that outlive their site. Packets without a route would fail a later test.
            f"route replace local {_NETWORK} dev lo table main",
            f"link add {lan} type veth peer name lan netns {self.namespace.path}",
            f"link set {lan} up",
            f"link set {wan} txqueuelen {_DEVICE_QUEUE_PACKETS} up",
            f"route add {self.lan_host} dev {lan} src {CORE_LAN_HOST}",
            f"route add {self.host} dev {wan} src {CORE_HOST} {_CONGESTION_CONTROL}",
        )
        Path(f"/proc/sys/net/ipv4/conf/{wan}/forwarding").write_text("1", encoding="ascii")

    def _configure_site(self) -> None:
        with self.namespace.entered():
            namespaces.configure(
                f"address add {self.host}/32 dev wan",
                f"address add {self.lan_host}/32 dev lan",
                "link set lan up",
                f"link set wan txqueuelen {_DEVICE_QUEUE_PACKETS} up",
                f"route add {CORE_LAN_HOST} dev lan src {self.lan_host}",
                f"route add {_NETWORK} dev wan src {self.host} {_CONGESTION_CONTROL}",
            )

    def _synchronize(self) -> Counter[Direction]:
        """Send the link's state to the relay process, and return the bytes that each direction has transmitted."""
        assert self._relay.stdout is not None
        with self._lock:
            state = dataclasses.asdict(self.profile) if self.is_up else None
            try:
                print(json.dumps(state), file=self._relay.stdin, flush=True)
                return Counter(json.loads(self._relay.stdout.readline()))
            except (OSError, ValueError) as error:
                raise ClusterError(f"the relay of the link to {self.host} has ended") from error


@contextlib.contextmanager
def _tun_device(name: str) -> Iterator[int]:
    """Create a TUN device in this thread's namespace. It exists until the last copy of the descriptor is closed."""
    descriptor = os.open(namespaces.TUN_DEVICE, os.O_RDWR | os.O_NONBLOCK)
    try:
        fcntl.ioctl(descriptor, _TUNSETIFF, struct.pack("16sH22x", name.encode(), _IFF_TUN | _IFF_NO_PI))
        yield descriptor
    finally:
        os.close(descriptor)
