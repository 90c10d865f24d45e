"""A cluster of real processes on this machine: registry peers, observers, and a gateway or a group in each zone.

The development cluster, the demo, the chaos suite, benchmarks and system tests use it, each in its own directory.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import secrets
import shlex
import shutil
import signal
import ssl
import sys
import uuid
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from chaos.cluster import links as proxies
from chaos.cluster.groups.group import Group
from chaos.cluster.links import LinkError, Links
from chaos.cluster.ports import Reservation, listens
from chaos.cluster.processes import Process, ProcessError, python_command, run_module, wait_until
from chaos.cluster.readout import gateway_status, get_json
from chaos.cluster.state_file import PROXY, ClusterError, describe, write_private
from chaos.cluster.wan.link import WanLink
from chaos.cluster.wan.profiles import Profile
from chaos.cluster.wiring import GATEWAYS, PEERS, Wiring, WiringError
from raftreg.client.client import Client
from raftreg.credentials import certificates
from raftreg.errors import ZoneNotAdded

# Python starts, LMDB opens, a leader is elected, sessions and blocks are granted; on two busy cores it takes seconds.
READY_TIMEOUT_S = 90.0
STATUS = "/registry/v1/status"
CONSOLE = "console"


@dataclass(frozen=True)
class Zone:
    """What a client needs to use a zone: the URL of its Images API, and the token of its demo user.

    If `status_token` is set, status requests use it instead of `token`.
    """

    url: str
    token: str
    status_token: str | None = None


class Cluster:
    """A registry and its gateways as local processes, with their files in `base`.

    `start` starts everything. Afterwards, single processes can be killed, started and isolated.

    With `proxied`, every link passes a proxy process that can cut it. All methods block: call them in a thread.

    `groups={"fra": 3}` makes that zone three gateways behind a balancer, with `group_rules` in their table [group].
    After `prepare`, `self.groups` has a `Group` for each such zone. `stores` are the [[stores]] of every gateway,
    and `image_settings` are added to its table [images].

    `wan={"fra": PROFILES["dsl"]}` puts that zone, or an observer, behind a packet-level link, whose losses follow
    `wan_seed`. After `prepare`, `self.wan` has a `WanLink` for each.
    """

    def __init__(
        self,
        base: Path,
        *,
        proxied: bool = False,
        peers: Sequence[str] = PEERS,
        gateways: Mapping[str, str] = GATEWAYS,
        state_file: Path | None = None,
        peer_limits: Mapping[str, Any] | None = None,
        gateway_limits: Mapping[str, int | float] | None = None,
        peer_timing: Mapping[str, float] | None = None,
        observers: Sequence[str] = (),
        groups: Mapping[str, int] | None = None,
        group_rules: Mapping[str, Any] | None = None,
        stores: Sequence[Mapping[str, Any]] = (),
        image_settings: Mapping[str, Any] | None = None,
        wan: Mapping[str, Profile] | None = None,
        wan_seed: int = 0,
    ) -> None:
        self.base = base
        self.wan: dict[str, WanLink] = {}
        self._wan_profiles = wan or {}
        self._wan_seed = wan_seed
        if unknown := self._wan_profiles.keys() - {*gateways.values(), *observers}:
            raise ValueError(f"`wan` takes the cluster's zones and observers, not {sorted(unknown)}")
        self.wiring = Wiring(
            base,
            tuple(peers),
            dict(gateways),
            peer_limits or {},
            gateway_limits or {},
            peer_timing or {},
            tuple(observers),
            groups or {},
            group_rules or {},
            stores,
            image_settings or {},
            self.wan,
        )
        self.state_file = state_file or base / "cluster.json"
        self.processes: dict[str, Process] = {}
        self.groups: dict[str, Group] = {}
        self._links: Links | None = None
        self._proxied = proxied
        self._proxy_port: Reservation | None = None

    @property
    def peers(self) -> list[str]:
        return list(self.wiring.peers)

    @property
    def observers(self) -> list[str]:
        return list(self.wiring.observers)

    @property
    def gateways(self) -> list[str]:
        """The names of the gateways as the registry and clients see them: a whole group has one name."""
        return list(self.wiring.gateways)

    @property
    def gateway_processes(self) -> list[str]:
        """The names of all gateway processes: the single gateways, and each gateway of a group."""
        return [name for gateway in self.gateways for name in self.wiring.processes_of(gateway)]

    # -- processes ------------------------------------------------------------------------------------------------

    def prepare(self) -> None:
        """Write the configuration files and set up the links, without starting peers or gateways.

        Raises ClusterError.
        """
        try:
            self.base.mkdir(parents=True, exist_ok=True)
            for site, profile in self._wan_profiles.items():
                self.wan[site] = WanLink(profile, f"{self._wan_seed}.{site}")
            if self._proxied:
                self._start_links()
            self.wiring.write(self._links)
        except (WiringError, LinkError) as error:
            raise ClusterError(str(error)) from error
        for peer in self.peers:
            self._add_peer(peer)
        for observer in self.observers:
            path = self.wiring.peer_dir(observer)
            self._add(observer, python_command("raftreg.cli.main", "serve", "--observer", path), path)
        for gateway, zone in self.wiring.gateways.items():
            if zone in self.wiring.groups:
                group = Group(self.wiring, gateway, self.processes, self.start_process)
                self.groups[zone] = group
                self.processes[group.balancer.process.name] = group.balancer.process
        for gateway in self.gateway_processes:
            path = self.wiring.gateway_dir(gateway)
            command = python_command("zonegw.cli.main", "serve", "--config", path / "zonegw.toml")
            self._add(gateway, command, path / "data")

    def start(self, timeout_s: float = READY_TIMEOUT_S) -> None:
        """Prepare and start everything, and wait until it is ready. On failure, stops what was started."""
        try:
            self.prepare()
            for names in (self.peers, self.observers):
                self.start_and_wait(*names, timeout_s=timeout_s)
            self.start_gateways(timeout_s)
        except BaseException:
            self.stop()
            raise

    def start_gateways(self, timeout_s: float = READY_TIMEOUT_S) -> None:
        """Add the zones, start the gateways for the first time, bootstrap the groups, and wait until all are ready."""
        self.add_zones(timeout_s)
        self.start_processes(name for name in self.gateways if name in self.processes)
        for group in self.groups.values():
            group.bootstrap(self.dialled())
        self.wait_ready(self.gateway_processes, timeout_s)

    def add_zones(self, timeout_s: float = READY_TIMEOUT_S) -> None:
        """Give all projects to each zone that is not registered yet."""

        async def add_all() -> None:
            async with self.client(timeout_s) as registry:
                for zone in dict.fromkeys(self.wiring.gateways.values()):
                    await add_zone(registry, zone)

        with ThreadPoolExecutor(1) as thread:  # the caller may run an event loop
            thread.submit(asyncio.run, add_all()).result()

    def dialled(self) -> dict[str, str]:
        """Return the address that processes connect to for each link: the proxy's if there is one, or else the
        server's.
        """
        return self.wiring.named(self._links.addresses()) if self._links else self.wiring.link_upstreams()

    def start_console(self, timeout_s: float = READY_TIMEOUT_S) -> None:
        """Run `raftreg console` beside the cluster, and wait until it listens. Raises ClusterError."""
        file = self.base / "console-token"
        address = self.wiring.listen(CONSOLE)
        if not file.exists():
            write_private(file, secrets.token_urlsafe(24))
        options = ["--tls", self.wiring.operator_tls().cert.parent, "--listen", address, "--token-file", file]
        options += [f"--endpoint={url}" for url in self.registry_urls]
        self._add(CONSOLE, python_command("raftreg.cli.main", "console", *options), self.base)
        self.start_process(CONSOLE)
        self.wait_ready([CONSOLE], timeout_s)

    def start_process(self, name: str, extra_env: Mapping[str, str] | None = None) -> None:
        """Start one stopped process, without waiting until it is ready."""
        self.processes[name].start(extra_env)
        self.save()

    def adopt(self, others: Iterable[Process]) -> None:
        """Add other processes to the cluster, so that the state file lists them and `stop` stops them."""
        self.processes |= {process.name: process for process in others}
        self.save()

    def start_processes(self, names: Iterable[str]) -> None:
        for name in names:
            self.start_process(name)

    def start_and_wait(self, *names: str, timeout_s: float = READY_TIMEOUT_S) -> None:
        """Start stopped processes and wait until all are ready, `timeout_s` for each. Raises ClusterError."""
        self.start_processes(names)
        self.wait_ready(names, timeout_s)

    def kill(self, *names: str) -> None:
        """Send SIGKILL to all the named processes at once, then wait until they have ended."""
        for name in names:
            with contextlib.suppress(ProcessError):
                self.processes[name].send(signal.SIGKILL)
        for name in names:
            self.processes[name].kill()

    def stop_process(self, name: str) -> None:
        """Stop a process with SIGTERM, or with SIGKILL after the grace period, and wait until it has ended."""
        self.processes[name].stop()

    def stop(self) -> None:
        """Stop all processes, gateways first and the proxy last, and remove the state file."""
        # Signal the gateways of groups together. Stopped in turn, each would wait for its balancer and transfer
        # leadership.
        for name in self.wiring.group_peers:
            with contextlib.suppress(KeyError, ProcessError):
                self.processes[name].send(signal.SIGTERM)
        # Voters that were added later are in `self.processes`, but not in `self.peers`.
        servers = [name for name in self.processes if name != PROXY]
        for name in dict.fromkeys((*self.gateway_processes, *self.observers, *servers, PROXY)):
            if name in self.processes:
                self.processes[name].stop()
        if self._links is not None and PROXY not in self.processes:
            self._links.close()
        self.release_ports()
        for link in self.wan.values():
            link.close()
        self.state_file.unlink(missing_ok=True)

    def release_ports(self) -> None:
        """Release the reservations of the cluster's ports. Running processes keep listening."""
        self.wiring.release()
        if self._proxy_port:
            self._proxy_port.release()

    # -- status ---------------------------------------------------------------------------------------------------

    def wait_ready(self, names: Iterable[str], timeout_s: float = READY_TIMEOUT_S) -> None:
        """Wait up to `timeout_s` for each named process to be ready. Raises ClusterError if one times out or ends."""
        for name in names:
            process = self.processes[name]
            ready = wait_until(lambda name=name: self._is_ready_or_ended(name), timeout_s)  # type: ignore[misc]
            if not (ready and process.running):
                raise ClusterError(f"{name} is not ready after {timeout_s:.0f} s, or has ended. {process.ending()}")

    def _is_ready_or_ended(self, name: str) -> bool:
        return not self.processes[name].running or self.is_ready(name)

    def is_ready(self, name: str) -> bool:
        """Return whether a process is ready: a peer serves linearizable reads, a gateway is online, a console
        listens.
        """
        if name == CONSOLE:
            return listens(self.wiring.listen(CONSOLE))
        if name in (*self.peers, *self.observers):
            health = self.query_peer(name, "/healthcheck")
            return health is not None and health.get("serves") == "linearizable"
        status = self.gateway_status(name)
        return status is not None and status.get("state") == "online"

    def query_peer(self, peer: str, path: str = STATUS) -> dict[str, Any] | None:
        """Return the JSON response of one voter or observer to a GET of `path`; None if the request fails."""
        context = certificates.client_context(self.wiring.operator_tls())
        return get_json(self.wiring.listen(f"api-{peer}"), path, context)

    def gateway_status(self, gateway: str, address: str | None = None) -> dict[str, Any] | None:
        """Return a gateway's status document, requested at `address` if given; None if the request fails."""
        return gateway_status(self.wiring, gateway, address)

    def leader(self) -> str | None:
        """Return the peer that reports leadership in the highest term; None if no peer does."""
        leading: dict[int, str] = {}
        for peer in self.peers:
            status = self.query_peer(peer) if self.processes[peer].running else None
            if status and status.get("role") == "leader":
                leading[status["term"]] = peer
        return leading[max(leading)] if leading else None

    def wait_leader(self, timeout_s: float = READY_TIMEOUT_S) -> str:
        """Wait for a leader and return its name. Raises ClusterError."""
        found: list[str] = []

        def leads() -> bool:
            found.extend(filter(None, [self.leader()]))
            return bool(found)

        if not wait_until(leads, timeout_s):
            raise ClusterError(f"no peer became leader in {timeout_s:.0f} s; see the logs in {self.base / 'logs'}")
        return found[0]

    def head(self) -> tuple[int, int]:
        """Return the registry's epoch and newest revision, as its leader reports them. Raises ClusterError."""
        while (status := self.query_peer(self.wait_leader())) is None:
            pass
        return status["epoch"], status["revision"]

    # -- links ----------------------------------------------------------------------------------------------------

    @property
    def links(self) -> Links:
        """The links of a proxied cluster. Raises ClusterError for a cluster without a proxy."""
        if self._links is None:
            raise ClusterError("the links of this cluster have no proxy and can't be cut; start it with proxied=True")
        return self._links

    def isolate(self, name: str, mode: proxies.Mode = "blackhole") -> None:
        """Partition a zone from the registry (and all zones from each other), or a voter or observer from the voters.

        Clients can still connect to `name`. A gateway of a group is partitioned from its group, but not from the
        registry.
        """
        self.links.cut(self.wiring.links_of(name), mode=mode)

    def delay(self, name: str, ms: int) -> None:
        """Add `ms` of latency in each direction to the links of a zone, peer or observer that `isolate` would cut."""
        self.links.latency(self.wiring.links_of(name), ms)

    def reconnect(self, name: str) -> None:
        """Heal the links of a zone, peer or observer, which undoes `isolate` and `delay`."""
        self.links.heal(self.wiring.links_of(name))

    # -- clients --------------------------------------------------------------------------------------------------

    def url(self, peer: str) -> str:
        """Return the API URL of one voter or observer. It bypasses the proxy."""
        return f"https://{self.wiring.listen(f'api-{peer}')}"

    @property
    def registry_urls(self) -> list[str]:
        """The API URLs of the registry's initial voters, without those from `add_voter`."""
        return [self.url(peer) for peer in self.peers]

    def client_context(self) -> ssl.SSLContext:
        """Return a TLS context with the operator's certificate, for HTTP clients of the registry."""
        return certificates.api_client_context(self.wiring.operator_tls())

    def client(self, deadline_s: float = 10.0, *, at: str | None = None) -> Client:
        """Return a client of the registry with the operator's certificate; `at` restricts it to one peer or observer.

        `deadline_s` limits each call, including retries.
        """
        urls = self.registry_urls if at is None else [self.url(at)]
        return Client(urls, ssl=self.client_context(), deadline_s=deadline_s)

    @property
    def zones(self) -> dict[str, Zone]:
        """The URL and tokens of each zone's Images API, which a single gateway or a group's balancer serves."""
        return {
            zone: Zone(
                f"http://{self.wiring.listen(f'images-{gateway}')}",
                self.wiring.token(gateway),
                self.wiring.status_token(gateway),
            )
            for gateway, zone in self.wiring.gateways.items()
        }

    @property
    def consoles(self) -> dict[str, str]:
        """The URLs of the web consoles, including login tokens.

        Each zone has an entry with an administrator's token. After `start_console`, there is also the entry "registry".
        """
        urls = {
            zone: f"{self.zones[zone].url}/console/#token={self.wiring.admin_token(gateway)}"
            for gateway, zone in self.wiring.gateways.items()
        }
        if CONSOLE in self.processes:
            token = (self.base / "console-token").read_text(encoding="utf-8")
            urls["registry"] = f"http://{self.wiring.listen(CONSOLE)}/console/#token={token}"
        return urls

    def raftreg(self, *arguments: object, timeout_s: float = 60.0) -> str:
        """Run a `raftreg` command and return its output. Raises ProcessError if it fails."""
        return run_module("raftreg.cli.main", *arguments, timeout_s=timeout_s)

    def zonegw(self, gateway: str, *arguments: object, timeout_s: float = 60.0) -> str:
        """Run a `zonegw` command at a gateway or a group, and return its output. Raises ProcessError."""
        configuration = self.wiring.gateway_dir(self.wiring.processes_of(gateway)[0]) / "zonegw.toml"
        return run_module("zonegw.cli.main", *arguments, "--config", configuration, timeout_s=timeout_s)

    def add_voter(self, name: str) -> None:
        """Add a voter while the registry runs: `raftreg peer add`, and `raftreg join` and `serve` on its machine."""
        addresses = ("--raft", self.wiring.listen(f"raft-{name}"), "--api", self.wiring.listen(f"api-{name}"))
        adding = ("peer", "add", name, *addresses, "--config", self.wiring.registry)
        added = json.loads(self.raftreg(*adding, "--no-wait", "--json"))
        self.raftreg("join", added["token"], self.wiring.peer_dir(name))
        self._add_peer(name)
        self.start_process(name)
        self.raftreg(*adding, timeout_s=READY_TIMEOUT_S)  # waits until it votes

    def voters(self) -> list[str]:
        """Return the names of the registry's current voters and learners."""
        rows = json.loads(self.raftreg("peer", "list", "--json", "--config", self.wiring.registry))["peers"]
        return [row["name"] for row in rows]

    def remove_voter(self, name: str) -> None:
        """Remove a voter while the registry runs. Its process ends by itself, and its directory is deleted."""
        self.raftreg("peer", "remove", name, "--config", self.wiring.registry)
        if name in self.processes:
            process = self.processes.pop(name)
            if not wait_until(lambda: not process.running, READY_TIMEOUT_S):
                process.kill()
                raise ClusterError(f"{name} did not stop after it was removed; see {process.log}")
        shutil.rmtree(self.wiring.peer_dir(name), ignore_errors=True)

    # -- the state file -------------------------------------------------------------------------------------------

    def save(self) -> None:
        """Write the cluster's URLs, tokens and processes to the state file, from which other programs find the
        cluster.
        """
        tls = self.wiring.operator_tls()
        links = self._links
        state = {
            "registry": self.registry_urls,
            "zones": {name: {"url": zone.url, "token": zone.token} for name, zone in self.zones.items()},
            "operator": {name: str(getattr(tls, name)) for name in ("ca", "cert", "key")},
            "commands": self._status_commands(),
            "consoles": self.consoles,
            "gateways": dict(self.wiring.gateways),
            "links": links.addresses() if links else {},
            "proxy": {"control": links.control, "run": links.run} if links else None,
            "processes": [describe(process) for process in self.processes.values() if process.identity],
        }
        write_private(self.state_file, json.dumps(state, indent=2))

    def _status_commands(self) -> list[str]:
        """Return the shell commands that show the status of the registry and of each gateway."""
        configs = [("raftreg", self.wiring.registry)]
        configs += [("zonegw", self.wiring.gateway_dir(gateway) / "zonegw.toml") for gateway in self.gateway_processes]
        programs = Path(sys.executable).parent
        return [shlex.join([str(programs / name), "status", "--config", str(config)]) for name, config in configs]

    def _add_peer(self, peer: str) -> None:
        path = self.wiring.peer_dir(peer)
        self._add(peer, python_command("raftreg.cli.main", "serve", "--config", path / "raftreg.toml"), path)

    def _add(self, name: str, command: Sequence[str], data_dir: Path) -> None:
        log = self.base / "logs" / f"{name}.log"
        self.processes[name] = Process(name, command, log=log, data_dir=data_dir, launcher=self.wiring.launcher(name))

    def _start_links(self) -> None:
        # A server on the host can't be reached from the namespaces of packet-level links.
        control = None if self.wan else proxies.external_server()
        if control is None:
            self._proxy_port = Reservation()
            control = self._proxy_port.address
            self._add(PROXY, proxies.server_command(control), self.base)
            self.processes[PROXY].start()
        self._links = Links(control, run=uuid.uuid4().hex[:12])
        try:
            ready = wait_until(self._proxy_responds, READY_TIMEOUT_S)
        finally:
            # The full state file needs certificates, which don't exist yet. This one is enough to stop the proxy.
            if PROXY in self.processes:
                state = {"registry": [], "zones": {}, "processes": [describe(self.processes[PROXY])]}
                write_private(self.state_file, json.dumps(state, indent=2))
        if not ready:
            ending = self.processes[PROXY].ending() if PROXY in self.processes else ""
            raise ClusterError(f"the proxy at {control} does not respond. {ending}")

    def _proxy_responds(self) -> bool:
        try:
            return bool(self.links.version())
        except LinkError:
            return False


async def add_zone(registry: Client, zone: str) -> None:
    """Register a zone with all projects, also at peers of the previous release. A registered zone keeps its list."""
    try:
        await registry.register_zone(zone)
    except ZoneNotAdded:
        await registry.register_zone(zone, all_projects=True)


@contextlib.asynccontextmanager
async def started(cluster: Cluster, *, gateways_run: bool = True) -> AsyncIterator[Cluster]:
    """Run a cluster during the block. If `gateways_run` is false, neither gateways nor observers are started."""

    def start() -> None:
        if gateways_run:
            cluster.start()
        else:
            cluster.prepare()
            cluster.start_and_wait(*cluster.peers)

    starting = asyncio.ensure_future(asyncio.to_thread(start))
    try:
        await asyncio.shield(starting)
        yield cluster
    finally:
        # When this task is cancelled, the thread goes on, and could start processes that `stop` would miss.
        await asyncio.gather(starting, return_exceptions=True)
        await asyncio.to_thread(cluster.stop)
