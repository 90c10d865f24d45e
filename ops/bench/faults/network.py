"""Machines in network namespaces around a router. The router runs the clients and the name servers, and drops packets.

Nothing here changes the host's network or its resolver.
"""

from __future__ import annotations

import contextlib
import uuid
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from chaos.cluster.processes import Process
from chaos.cluster.wan.namespaces import Namespace, configure
from ops.bench import programs

# These addresses are reserved for benchmarks.
_PREFIX = "198.18"
NAME_SERVERS = (f"{_PREFIX}.0.1", f"{_PREFIX}.0.2")
_WITH_RESOLVER = 'mount --bind "$0/resolv.conf" /etc/resolv.conf && exec "$@"'


@dataclass(frozen=True)
class Machine:
    """A network namespace with a name in DNS. `launcher` is the prefix that makes a command run there."""

    host_name: str
    address: str
    launcher: Sequence[str]


@dataclass(frozen=True)
class Network:
    router: Namespace
    machines: dict[str, Machine]

    @contextlib.contextmanager
    def dropping(self, *matches: str, hook: str = "forward") -> Iterator[None]:
        """Drop the packets that match any of these expressions of nftables. The default hook spares the clients."""
        table = f"table ip fault_{uuid.uuid4().hex}"
        rules = "".join(f"{match} drop; " for match in matches)
        nft = [*self.router.launcher, programs.installed("nft", "nftables")]
        programs.run([*nft, f"{table} {{ chain drops {{ type filter hook {hook} priority 0; {rules}}}; }}"])
        try:
            yield
        finally:
            programs.run([*nft, f"delete {table}"])


@contextlib.contextmanager
def entered(directory: Path, names: Sequence[str]) -> Iterator[Network]:
    """Create a machine for each name, and move this thread to their router during the block. Raises Missing."""
    with contextlib.ExitStack() as stack:
        router = stack.enter_context(contextlib.closing(Namespace()))
        stack.enter_context(router.entered())
        configure(*(f"address add {address}/32 dev lo" for address in NAME_SERVERS))
        Path("/proc/sys/net/ipv4/ip_forward").write_text("1", encoding="ascii")
        machines = {}
        for number, name in enumerate(names, 1):
            namespace = stack.enter_context(contextlib.closing(Namespace()))
            launcher = [*namespace.launcher, "unshare", "--mount", "sh", "-c", _WITH_RESOLVER, str(directory)]
            machines[name] = Machine(f"{name}.bench.test", _attach(namespace, number), launcher)
        name_server = _name_server(directory, list(machines.values()))
        stack.callback(name_server.kill)
        name_server.start()
        name_server.wait_listening(f"{NAME_SERVERS[-1]}:53", programs.START_MAX_S)
        yield Network(router, machines)


def _attach(namespace: Namespace, number: int) -> str:
    """Connect a namespace to that of this thread, and return its address."""
    gateway = f"{_PREFIX}.{number}.1"
    address = f"{_PREFIX}.{number}.2"
    configure(
        f"link add port{number} type veth peer name uplink netns {namespace.path}",
        f"address add {gateway}/24 dev port{number}",
        f"link set port{number} up",
    )
    with namespace.entered():
        configure(
            f"address add {address}/24 dev uplink",
            # Without segmentation offload, filters see packets as a wire would carry them.
            "link set uplink gso_max_segs 1 up",
            f"route add default via {gateway} congctl cubic",
        )
        # What TCP has learnt in one trial must not slow the next.
        Path("/proc/sys/net/ipv4/tcp_no_metrics_save").write_text("1", encoding="ascii")
    return address


def _name_server(directory: Path, machines: Sequence[Machine]) -> Process:
    """Write the files for DNS, and return CoreDNS, which is to serve at all NAME_SERVERS."""
    files = {
        "resolv.conf": [f"nameserver {address}" for address in NAME_SERVERS],
        "hosts": [f"{machine.address} {machine.host_name}" for machine in machines],
        "Corefile": [". {", f"bind {' '.join(NAME_SERVERS)}", "hosts hosts", "}"],
    }
    for name, lines in files.items():
        (directory / name).write_text("\n".join([*lines, ""]), encoding="ascii")
    return Process("coredns", [programs.installed("coredns", "coredns")], log=directory / "coredns.log", cwd=directory)
