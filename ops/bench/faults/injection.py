"""The faults of the benchmark. They use only the kernel and signals, so they act alike on Python and on Go."""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass

from chaos import config
from chaos.cluster.processes import Process
from chaos.cluster.small_disks import SmallDisks
from chaos.cluster.starvation import starved
from chaos.faults.gray.dns import BREAK_S
from chaos.faults.gray.slow_leader import SYNC_DELAY_MS
from ops.bench import programs
from ops.bench.faults.clusters import Voter
from ops.bench.faults.network import NAME_SERVERS, Network

_LOSS_PERCENT = 10
# What a tunnel leaves of the usual 1,500 bytes.
_PATH_MTU_BYTES = 1400
# A peer measures its free space every second, so it notices this stage before the disk is completely full.
_NEARLY_FULL_S = 3.0


@dataclass(frozen=True)
class Victims:
    """The voters of one running cluster, with their network and disks."""

    network: Network
    disks: SmallDisks
    leader: Voter
    followers: Sequence[Voter]

    @property
    def from_any_voter(self) -> str:
        """The expression of nftables for packets of this cluster."""
        addresses = ", ".join(voter.machine.address for voter in (self.leader, *self.followers))
        return f"ip saddr {{ {addresses} }}"

    def dropping_at_leader(self, match: str = "") -> AbstractContextManager[None]:
        """Drop the matching packets between the leader and its followers, in both directions."""
        address = self.leader.machine.address
        return self.network.dropping(f"ip saddr {address} {match}", f"ip daddr {address} {match}")


@dataclass(frozen=True)
class Fault:
    """A fault to measure.

    `key` selects it with --work. It is in force inside the blocking context manager `injected`.
    """

    key: str
    title: str
    duration_s: float
    injected: Callable[[Victims], AbstractContextManager[object]]


@contextlib.contextmanager
def _killed(victims: Victims) -> Iterator[None]:
    victims.leader.process.kill()
    yield


def _lossy(victims: Victims) -> AbstractContextManager[None]:
    return victims.network.dropping(f"{victims.from_any_voter} numgen random mod 100 < {_LOSS_PERCENT}")


def _black_hole(victims: Victims) -> AbstractContextManager[None]:
    return victims.dropping_at_leader(f"ip length > {_PATH_MTU_BYTES}")


def _hung_disk(victims: Victims) -> AbstractContextManager[None]:
    return victims.disks.frozen(victims.leader.directory)


@contextlib.contextmanager
def _slow_syncs(victims: Victims) -> Iterator[None]:
    leader = victims.leader.process
    assert leader.identity is not None
    command = [
        programs.installed("strace", "strace"),
        "--follow-forks",
        f"--attach={leader.identity.pid}",
        f"--output={os.devnull}",
        "--trace=fsync,fdatasync",
        f"--inject=fsync,fdatasync:delay_enter={SYNC_DELAY_MS}ms",
    ]
    tracer = Process("strace", command, log=leader.log.with_name("strace.log"))
    tracer.start()
    try:
        tracer.wait_for(lambda: b"attached" in tracer.log.read_bytes(), programs.START_MAX_S)
        yield
    finally:
        tracer.stop()


@contextlib.contextmanager
def _full_disk(victims: Victims) -> Iterator[None]:
    disk = victims.followers[0].directory
    victims.disks.fill(disk, max(config.FULL_DISK_BYTES_LEFT))
    time.sleep(_NEARLY_FULL_S)
    victims.disks.fill(disk, 0)
    yield


@contextlib.contextmanager
def _dead_name_server(victims: Victims) -> Iterator[None]:
    with victims.network.dropping(f"{victims.from_any_voter} ip daddr {NAME_SERVERS[0]}", hook="input"):
        with victims.network.dropping(victims.from_any_voter):
            time.sleep(BREAK_S)
        yield


# A fault that causes an election lasts for two of etcd's longest. A slow leader gets the time to transfer leadership.
FAULTS = (
    Fault("kill", "leader killed", 5, _killed),
    Fault("isolation", "leader isolated", 5, Victims.dropping_at_leader),
    Fault("loss", f"{_LOSS_PERCENT} % packet loss", 6, _lossy),
    Fault("mtu", "MTU black hole at the leader", 6, _black_hole),
    Fault("hung-disk", "leader's disk hangs", 5, _hung_disk),
    Fault("slow-syncs", f"leader's syncs take {SYNC_DELAY_MS} ms", 12, _slow_syncs),
    Fault("starvation", "leader runs 10 ms in 100", 12, lambda victims: starved(victims.leader.process)),
    Fault("full-disk", "follower's disk fills up", 3, _full_disk),
    Fault("dns", f"dead name server, and a break of {BREAK_S:g} s", 8, _dead_name_server),
)
