"""The cluster of the chaos suite: every link passes a proxy, and disks and clocks can be disturbed."""

from __future__ import annotations

import contextlib
import json
import shutil
import signal
from collections.abc import Mapping
from dataclasses import dataclass, replace
from itertools import product
from pathlib import Path
from typing import Any

import msgspec

from chaos import config
from chaos.checker.access_model import Caller
from chaos.checker.parked import ParkedWrite, parked_write
from chaos.cluster.cluster import Cluster, Zone
from chaos.cluster.disturbances import Disturbances
from chaos.cluster.mock_keystone import MockKeystone
from chaos.cluster.processes import ProcessError, wait_until
from chaos.cluster.small_disks import SmallDisks
from chaos.cluster.wan.profiles import PROFILES
from raftreg.storage.identity import store_path
from zonegw.gateway import floor_file
from zonegw.identity import static_tokens as auth

# Further projects in every zone, which share images with each other.
TENANTS = ("alice", "bob", "carol")


@dataclass(frozen=True)
class Shape:
    """The topology of a cluster under test: the numbers of voters (3 or 5) and observers, and the zones.

    `groups`: the zones with three gateways instead of one.
    `cut_off`: the zone that is partitioned for as long as faults are injected.
    `link`: the profile name of the last zone's packet-level link.
    `by_name`: whether processes connect by host name, and the zones have a mock Keystone.
    """

    peers: int = 3
    observers: int = 1
    zones: tuple[str, ...] = ("ams", "fra")
    groups: tuple[str, ...] = ()
    cut_off: str | None = None
    link: str | None = None
    by_name: bool = False


class ClusterUnderTest(Cluster):
    """A cluster with the means to inject and heal faults of processes, links, disks and clocks. Methods block."""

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
        # If a group shares one data store, its files are here instead of in each gateway's `data_dir`.
        self.shared_dir: Path | None = None
        self.tokens: dict[tuple[str, Caller], str] = {}
        """The tokens of a member and a reader in each of the TENANTS, by gateway and caller."""
        self.disturbances = Disturbances(base / "disturbances")
        self.small_disks = SmallDisks(base / "disks")
        self.wiring.by_name = shape.by_name and not (shape.link or self.disturbances.missing)
        self.wiring.deletion_rules = {"backups_delay_h": config.BACKUPS_DELAY_S / 3600}
        self._keystone: MockKeystone | None = None
        self._parked_on_lost_disks: list[ParkedWrite] = []

    @property
    def proxy(self) -> str:
        """The name of the proxy program that carries the links, for the report."""
        version = str(json.loads(self.links.version())["version"])
        return "our own proxy (chaos.cluster.tcp_proxy)" if version.startswith("raftreg") else f"Toxiproxy {version}"

    @property
    def voters_and_observers(self) -> list[str]:
        return [*self.peers, *self.observers]

    @property
    def servers(self) -> list[str]:
        """The names of all voter, observer and gateway processes, without the proxy and the balancers."""
        return [*self.voters_and_observers, *self.gateway_processes]

    @property
    def single_gateways(self) -> list[str]:
        """The names of the gateways that are not part of a group."""
        return [gateway for gateway in self.gateways if self.zone_of(gateway) not in self.wiring.groups]

    def zone_of(self, gateway: str) -> str:
        return self.wiring.gateways[self.wiring.gateway_of(gateway)]

    def affected_by(self, name: str) -> tuple[str, ...]:
        """Return the targets at which requests may fail while the process `name` is down: that process and any group
        that it is part of.
        """
        return (name, self.wiring.gateway_of(name)) if name in self.wiring.group_peers else (name,)

    def keep_partitioned(self, zone: str | None) -> None:
        """Isolate a zone until this is called with None. Meanwhile it counts as ready although it is degraded."""
        if self.stays_cut_off is not None:
            self.reconnect(self.stays_cut_off)
        self.stays_cut_off = zone
        if zone is not None:
            self.isolate(zone)

    def prepare(self) -> None:
        """Prepare the cluster, create the further tenants' tokens, and start the mock Keystone if host names are
        used.
        """
        if self.wiring.by_name:
            self._keystone = MockKeystone(self.base)
            self.wiring.keystones = dict.fromkeys(self.wiring.gateways.values(), self._keystone.settings)
        super().prepare()
        for gateway, project, role in product(self.gateways, TENANTS, ("member", "reader")):
            self.tokens[gateway, Caller(project, role)] = self.create_token(gateway, project, role)

    def create_token(self, gateway: str, project: str, role: str = "member", *, ends_s: int | None = None) -> str:
        """Create a static token in a gateway's zone. All have one user, so only project and role differ."""
        return auth.create_token(self._tokens_file(gateway), user="guest", project=project, roles=[role], ends_s=ends_s)

    def revoke_token(self, gateway: str, token: str) -> None:
        auth.revoke_token(self._tokens_file(gateway), token)

    def _tokens_file(self, gateway: str) -> Path:
        return self.wiring.gateway_dir(gateway) / "tokens.json"

    def as_admin(self, gateway: str) -> Zone:
        """Return the zone of a gateway, with an administrator's token."""
        return replace(self.zones[self.zone_of(gateway)], token=self.wiring.admin_token(gateway))

    def start_process(self, name: str, extra_env: Mapping[str, str] | None = None) -> None:
        """Start one stopped process, and preload the library that injects disk, clock and DNS faults."""
        super().start_process(name, {**self.disturbances.environment(name), **(extra_env or {})})

    def stop(self) -> None:
        """Stop the cluster and the mock Keystone, and delete the loop-mounted file systems of disk faults with their
        contents.
        """
        super().stop()
        if self._keystone is not None:
            self._keystone.close()
        self.small_disks.remove_all()

    def store_of(self, name: str) -> Path:
        """Return the directory of the LMDB environment of a voter, an observer or a gateway that is not in a group."""
        if name in self.gateways:
            return self.wiring.gateway_dir(name) / "data" / "store"
        return store_path(self.wiring.peer_dir(name))

    def pretend_reboot(self, name: str) -> None:
        """Make a stopped gateway process believe that its machine has rebooted, so that its downtime is unknown."""
        file = self.wiring.gateway_dir(name) / "data" / floor_file.FILE_NAME
        with contextlib.suppress(FileNotFoundError):
            stored = msgspec.json.decode(file.read_bytes(), type=floor_file.StoredFloor)
            rebooted = msgspec.structs.replace(stored, boot_id="an earlier boot")
            file.write_bytes(msgspec.json.encode(rebooted.with_checksum()))

    def responds(self, name: str) -> bool:
        """Return whether the process responds to a status request, even if it is not ready."""
        if name in self.gateway_processes:
            return self.gateway_status(name) is not None
        return self.query_peer(name) is not None

    def pause(self, name: str) -> None:
        """Pause a process with SIGSTOP. Its connections stay open."""
        self.processes[name].send(signal.SIGSTOP)

    def resume(self, name: str) -> None:
        """Resume a paused process with SIGCONT. Has no effect if the process is not paused or has ended."""
        process = self.processes[name]
        if process.running:
            process.send(signal.SIGCONT)

    def restart(self, *names: str) -> None:
        """Start each of the named processes that is not running."""
        self.start_processes(name for name in names if not self.processes[name].running)

    def heal_all(self) -> list[str]:
        """Heal every link, resume paused processes and start those that are down.

        Returns a problem description for each process that was down.
        """
        self.stays_cut_off = None
        self.links.heal(self.links.broken())
        for link in self.wan.values():
            link.heal()
        down = self.ended()
        problems = [f"{name} was down without a fault: {self.processes[name].ending()}" for name in down]
        for name in self._servers_and_balancers:
            self.resume(name)
        self.restart(*down)
        return problems

    @property
    def _servers_and_balancers(self) -> list[str]:
        return [*self.servers, *(group.balancer.process.name for group in self.groups.values())]

    def ended(self) -> list[str]:
        """Return the names of the peers, gateways and balancers that are not running."""
        return [name for name in self._servers_and_balancers if not self.processes[name].running]

    def is_healthy(self) -> bool:
        """Return whether all processes are ready. Gateways may still have pending writes."""
        return not self.not_ready()

    def not_ready(self) -> list[str]:
        """Return the names of the processes that are not ready, of recovering voters, and of unhealthy groups."""
        peers = [name for name in self.voters_and_observers if not self.is_ready(name)]
        recovering = [name for name in self.peers if name not in peers and self.is_recovering(name)]
        gateways = [name for name in self.gateway_processes if not self._is_linked(name)]
        groups = [group.gateway for group in self.groups.values() if not group.is_healthy()]
        return [*peers, *recovering, *gateways, *groups]

    def _is_linked(self, gateway: str) -> bool:
        status = self.gateway_status(gateway)
        return status is not None and (status["state"] != "degraded" or self.zone_of(gateway) == self.stays_cut_off)

    def is_settled(self) -> bool:
        """Return whether all processes are ready, every write queue is drained and every zone has the newest
        revision.
        """
        if not all(map(self.is_ready, self.servers)) or not all(group.is_healthy() for group in self.groups.values()):
            return False
        return not self.lagging()

    def lagging(self) -> list[str]:
        """Return the gateways that have pending writes, lack the registry's newest revision, or don't respond."""
        leader = self.leader()
        head = self.query_peer(leader) if leader else None
        if head is None:
            return self.gateway_processes
        settled = (0, f"{head['epoch']}.{head['revision']}")
        statuses = {gateway: self.gateway_status(gateway) for gateway in self.gateway_processes}
        return [
            gateway
            for gateway, status in statuses.items()
            if status is None or (status["queue_depth"], status["feed_position"]) != settled
        ]

    def settle(self, timeout_s: float) -> list[str]:
        """Wait until all processes are ready and all zones are drained and current.

        Returns an empty list on success. After the timeout, it describes each process that is not ready and each
        gateway's queue.
        """
        if wait_until(self.is_settled, timeout_s, config.POLL_S):
            return []
        troubles = []
        for name in self.not_ready():
            log = self.processes[name].log if name in self.processes else "the logs of the group's peers"
            troubles.append(f"{name} is not ready {timeout_s:.0f} s after healing; see {log}")
        for gateway in self.gateway_processes:
            status = self.gateway_status(gateway) or {}
            troubles.append(
                f"{gateway} has {status.get('queue_depth')} pending writes "
                f"and is at changefeed position {status.get('feed_position')}"
            )
        return troubles

    def wipe(self, peer: str) -> None:
        """Delete the LMDB environment of a stopped peer, as if its disk had been replaced."""
        shutil.rmtree(store_path(self.wiring.peer_dir(peer)))

    def rejoin(self, peer: str, *options: str) -> None:
        """Run `raftreg rejoin` for a stopped peer.

        Like an operator, it retries, because the other peers may be too busy to respond. Raises ProcessError after
        RECOVERY_MAX_S.
        """
        problems: list[ProcessError] = []

        def done() -> bool:
            try:
                self.raftreg("rejoin", "--config", str(self.wiring.peer_dir(peer) / "raftreg.toml"), *options)
            except ProcessError as error:
                problems.append(error)
                return False
            return True

        if not wait_until(done, config.RECOVERY_MAX_S, config.POLL_S):
            raise problems[-1]

    def restart_registry(self) -> None:
        """Start the stopped registry after its voters or its epoch changed: first the voters, then the observers with
        empty state.
        """
        self.wiring.write_peers(self.dialled())
        self.start_and_wait(*self.peers)
        for observer in self.observers:
            self.rejoin(observer, "--replace")
        self.restart(*self.observers)

    def is_recovering(self, peer: str) -> bool:
        """Return whether a peer is still recovering and can't vote yet. A peer that does not respond counts as
        recovering.
        """
        status = self.query_peer(peer)
        return status is None or bool(status["recovering"])

    def scrub(self) -> None:
        """Make every peer verify all its rows. A peer that finds corruption exits, so a failed command is ignored."""
        with contextlib.suppress(ProcessError):
            self.raftreg("verify", "--scrub", "--config", str(self.wiring.registry), timeout_s=config.SCRUB_MAX_S)

    def backup_file(self, peer: str) -> Path:
        return self.base / f"{peer}.backup"

    def back_up(self, peer: str) -> None:
        """Back up a peer, which may be partitioned, to its `backup_file`, with `raftreg backup create`."""
        configuration = self.wiring.peer_dir(peer) / "raftreg.toml"
        self.raftreg("backup", "create", str(self.backup_file(peer)), "--config", str(configuration), "--allow-stale")

    def parked(self) -> list[ParkedWrite]:
        """Return the parked writes of all zones, including those that were lost when a fault rolled back a database."""
        return [write for gateway in self.gateways for write in self.parked_at(gateway)] + self._parked_on_lost_disks

    def replace_store(self, gateway: str, older: Path) -> None:
        """Roll a stopped gateway's database back to the copy in the directory `older`.

        Writes that were parked since the copy are destroyed, but `parked` still reports them.
        """
        before = self.parked_at(gateway)
        shutil.rmtree(self.store_of(gateway))
        older.rename(self.store_of(gateway))
        left = self.parked_at(gateway)
        self._parked_on_lost_disks += [write for write in before if write not in left]

    def parked_at(self, gateway: str) -> list[ParkedWrite]:
        """Return the writes in the dead-letter queue of one gateway or group."""
        arguments = ("parked", "list", "--limit", config.HISTORY_EVENTS_MAX, "--json")
        rows = self.zonegw(gateway, *arguments, timeout_s=config.COMMAND_TIMEOUT_S)
        return [parked_write(row) for row in json.loads(rows)]
