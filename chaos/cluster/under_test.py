"""The cluster of the chaos suite: every link passes a proxy, and disks and clocks can be disturbed."""

from __future__ import annotations

import contextlib
import json
import shutil
import signal
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from chaos import config
from chaos.checker.parked import ParkedWrite, parked_write
from chaos.cluster.cluster import Cluster
from chaos.cluster.disturbances import Disturbances
from chaos.cluster.mock_keystone import MockKeystone
from chaos.cluster.processes import ProcessError, wait_until
from chaos.cluster.small_disks import SmallDisks
from chaos.cluster.wan.profiles import PROFILES
from raftreg.storage.identity import store_path
from zonegw.identity import static_tokens as auth

# A second tenant in every zone. The first one shares images with it.
GUEST_USER = "guest"
GUEST_PROJECT = "guest"


@dataclass(frozen=True)
class Shape:
    """The number of voters (3 or 5) and observers, and the zones. `groups`: the zones with three gateways instead of
    one. `cut_off`: the zone that is isolated for as long as faults are injected. `link`: the name of the
    packet-level link of the last zone. `by_name`: processes use host names, and the zones have a Keystone."""

    peers: int = 3
    observers: int = 1
    zones: tuple[str, ...] = ("ams", "fra")
    groups: tuple[str, ...] = ()
    cut_off: str | None = None
    link: str | None = None
    by_name: bool = False


class ClusterUnderTest(Cluster):
    """A proxied cluster in `base` that faults may break. `mend` repairs it. Methods block."""

    def __init__(self, base: Path, shape: Shape = Shape(), *, proxied: bool = True, **options: Any) -> None:
        super().__init__(
            base,
            proxied=proxied,
            peers=tuple("abcde"[: shape.peers]),
            observers=tuple(f"o{number}" for number in range(1, shape.observers + 1)),
            gateways={f"{zone}-1": zone for zone in shape.zones},
            groups=dict.fromkeys(shape.groups, config.GROUP_SIZE),
            wan={shape.zones[-1]: PROFILES[shape.link]} if shape.link else None,
            **options,
        )
        self.stays_cut_off: str | None = None
        # In place of each gateway's `data_dir`, if a group has one data store.
        self.shared_dir: Path | None = None
        self.guest_tokens: dict[str, str] = {}
        self.disturbances = Disturbances(base / "disturbances")
        self.small_disks = SmallDisks(base / "disks")
        self.wiring.by_name = shape.by_name and not (shape.link or self.disturbances.missing)
        self._keystone: MockKeystone | None = None
        self._parked_on_lost_disks: list[ParkedWrite] = []

    @property
    def proxy(self) -> str:
        """Which proxy the links go through, for the report."""
        version = str(json.loads(self.links.version())["version"])
        return "our own proxy (chaos.cluster.tcp_proxy)" if version.startswith("raftreg") else f"Toxiproxy {version}"

    @property
    def voters_and_observers(self) -> list[str]:
        return [*self.peers, *self.observers]

    @property
    def servers(self) -> list[str]:
        """The processes of the product."""
        return [*self.voters_and_observers, *self.gateway_processes]

    @property
    def single_gateways(self) -> list[str]:
        """The gateways that are no group."""
        return [gateway for gateway in self.gateways if self.zone_of(gateway) not in self.wiring.groups]

    def zone_of(self, gateway: str) -> str:
        return self.wiring.gateways[self.wiring.gateway_of(gateway)]

    def affected_by(self, name: str) -> tuple[str, ...]:
        """A process, and its group if it has one: requests to that may fail with it."""
        return (name, self.wiring.gateway_of(name)) if name in self.wiring.group_peers else (name,)

    def keep_cut_off(self, zone: str | None) -> None:
        """Isolate a zone until this is called with None. Meanwhile it counts as ready although it is degraded."""
        if self.stays_cut_off is not None:
            self.reconnect(self.stays_cut_off)
        self.stays_cut_off = zone
        if zone is not None:
            self.isolate(zone)

    def prepare(self) -> None:
        """As in Cluster. Also creates the tokens of the second tenant, and starts Keystone if there is one."""
        if self.wiring.by_name:
            self._keystone = MockKeystone(self.base)
            self.wiring.keystone = self._keystone.settings
        super().prepare()
        for gateway in self.gateways:
            tokens = self.wiring.gateway_dir(gateway) / "tokens.json"
            self.guest_tokens[gateway] = auth.create_token(
                tokens, user=GUEST_USER, project=GUEST_PROJECT, roles=["member"]
            )

    def start_process(self, name: str, extra_env: Mapping[str, str] | None = None) -> None:
        """As in Cluster. The process loads the library that can disturb its disk and clock."""
        super().start_process(name, {**self.disturbances.environment(name), **(extra_env or {})})

    def stop(self) -> None:
        """As in Cluster. Removes the small disks with their contents."""
        super().stop()
        if self._keystone is not None:
            self._keystone.close()
        self.small_disks.remove_all()

    def store_of(self, name: str) -> Path:
        """The directory of the LMDB environment of a peer, observer or gateway."""
        if name in self.gateways:
            return self.wiring.gateway_dir(name) / "data" / "store"
        return store_path(self.wiring.peer_dir(name))

    def answers(self, name: str) -> bool:
        """Whether the process returns its status, ready or not."""
        if name in self.gateway_processes:
            return self.gateway_status(name) is not None
        return self.ask_peer(name) is not None

    def pause(self, name: str) -> None:
        """SIGSTOP: the process stands still, and its connections stay open."""
        self.processes[name].send(signal.SIGSTOP)

    def resume(self, name: str) -> None:
        """SIGCONT. Does nothing for a running or ended process."""
        process = self.processes[name]
        if process.running:
            process.send(signal.SIGCONT)

    def restart(self, *names: str) -> None:
        """Start those of the processes that are down."""
        self.start_processes(name for name in names if not self.processes[name].running)

    def mend(self) -> list[str]:
        """Heal every link, resume every process and start those that are down; returns a sentence for each of these."""
        self.stays_cut_off = None
        self.links.heal(self.links.broken())
        for link in self.wan.values():
            link.heal()
        names = [*self.servers, *(group.balancer.process.name for group in self.groups.values())]
        down = [name for name in names if not self.processes[name].running]
        found = [f"{name} was down without a fault: {self.processes[name].ending()}" for name in down]
        for name in names:
            self.resume(name)
        self.restart(*down)
        return found

    def is_whole(self) -> bool:
        """Whether all processes are ready. Gateways may still have pending writes."""
        return not self.away()

    def away(self) -> list[str]:
        """The processes that are not ready, voters that are still recovering, and groups that are not whole."""
        peers = [name for name in self.voters_and_observers if not self.is_ready(name)]
        recovering = [name for name in self.peers if name not in peers and self.is_recovering(name)]
        gateways = [name for name in self.gateway_processes if not self._is_linked(name)]
        return [*peers, *recovering, *gateways, *(one.gateway for one in self.groups.values() if not one.is_whole())]

    def _is_linked(self, gateway: str) -> bool:
        status = self.gateway_status(gateway)
        return status is not None and (status["state"] != "degraded" or self.zone_of(gateway) == self.stays_cut_off)

    def is_settled(self) -> bool:
        """Whether all are ready, every queue is drained and every zone has the newest revision."""
        if not all(map(self.is_ready, self.servers)) or not all(group.is_whole() for group in self.groups.values()):
            return False
        leader = self.leader()
        head = self.ask_peer(leader) if leader else None
        statuses = [self.gateway_status(gateway) for gateway in self.gateway_processes]
        return head is not None and all(
            status is not None
            and status["queue_depth"] == 0
            and status["feed_position"] == f"{head['epoch']}.{head['revision']}"
            for status in statuses
        )

    def settle(self, timeout_s: float) -> list[str]:
        """Wait until the cluster is settled. Returns a sentence for everything that is not in time."""
        if wait_until(self.is_settled, timeout_s, config.LOOK_S):
            return []
        troubles = [
            f"{name} is not ready {timeout_s:.0f} s after healing; see {self.processes[name].log}"
            for name in self.away()
        ]
        for gateway in self.gateway_processes:
            status = self.gateway_status(gateway) or {}
            troubles.append(
                f"{gateway} has {status.get('queue_depth')} pending writes at {status.get('feed_position')}"
            )
        return troubles

    def wipe(self, peer: str) -> None:
        """Remove the store of a stopped peer, as a new disk does."""
        shutil.rmtree(store_path(self.wiring.peer_dir(peer)))

    def rejoin(self, peer: str, *options: str) -> None:
        """`raftreg rejoin`, for a stopped peer. Repeated as by an operator while the others are too busy to answer.
        Raises ProcessError."""
        problems: list[ProcessError] = []

        def done() -> bool:
            try:
                self.raftreg("rejoin", "--config", str(self.wiring.peer_dir(peer) / "raftreg.toml"), *options)
            except ProcessError as error:
                problems.append(error)
                return False
            return True

        if not wait_until(done, config.RECOVERY_MAX_S, config.LOOK_S):
            raise problems[-1]

    def begin_anew(self) -> None:
        """Start the peers after a change of voters or epoch, then the observers with empty stores."""
        self.wiring.write_peers(self.dialled())
        self.start_and_wait(*self.peers)
        for observer in self.observers:
            self.rejoin(observer, "--replace")
        self.restart(*self.observers)

    def is_recovering(self, peer: str) -> bool:
        """Whether a peer can't vote yet. True also if it does not answer."""
        status = self.ask_peer(peer)
        return status is None or bool(status["recovering"])

    def scrub(self) -> None:
        """Make every peer read all its rows. A peer that finds damage ends, and with it the command."""
        with contextlib.suppress(ProcessError):
            self.raftreg("verify", "--scrub", "--config", str(self.wiring.registry), timeout_s=config.SCRUB_MAX_S)

    def backup_file(self, peer: str) -> Path:
        return self.base / f"{peer}.backup"

    def back_up(self, peer: str) -> None:
        """`raftreg backup create` from a running peer, to its `backup_file`."""
        configuration = self.wiring.peer_dir(peer) / "raftreg.toml"
        self.raftreg("backup", "create", str(self.backup_file(peer)), "--config", str(configuration))

    def parked(self) -> list[ParkedWrite]:
        """The writes in the zones' dead-letter queues, and those that a fault has destroyed there."""
        return [write for gateway in self.gateways for write in self.parked_at(gateway)] + self._parked_on_lost_disks

    def replace_store(self, gateway: str, older: Path) -> None:
        """Put the directory `older` in the place of a stopped gateway's store. What was parked since is destroyed."""
        before = self.parked_at(gateway)
        shutil.rmtree(self.store_of(gateway))
        older.rename(self.store_of(gateway))
        left = self.parked_at(gateway)
        self._parked_on_lost_disks += [write for write in before if write not in left]

    def parked_at(self, gateway: str) -> list[ParkedWrite]:
        """The dead-letter queue of one gateway or group."""
        arguments = ("parked", "list", "--limit", config.HISTORY_EVENTS_MAX, "--json")
        rows = self.zonegw(gateway, *arguments, timeout_s=config.COMMAND_TIMEOUT_S)
        return [parked_write(row) for row in json.loads(rows)]
