"""The whole cloud: a registry and two zones, and what can happen to a zone."""

from __future__ import annotations

import contextlib
import json
import shutil
import tempfile
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from chaos.cluster import ceph
from chaos.cluster.cluster import Cluster
from chaos.cluster.links import Mode
from chaos.cluster.ports import HOST
from chaos.cluster.processes import Process, run_module, wait_until
from chaos.cluster.state_file import ClusterError
from chaos.cluster.wiring import INIT_IMAGE_SETTINGS
from ops.cloud import guest, stand_in
from ops.cloud.identity import Identity, KeystoneLayout
from ops.cloud.machine import POLL_S, WAIT_MAX_S
from ops.cloud.mariadb import MariaDb
from ops.cloud.nova import USER, Nova, Settings, Site, disks_in
from ops.cloud.ovn import Ovn
from ops.cloud.services import Cinder, Neutron, Service
from ops.dev.barbican import Barbican
from ops.dev.keystone import PASSWORD, TOKEN_LIFE_S
from ops.dev.rabbitmq import RabbitMq
from raftreg.service.settings import to_toml

ZONES = HOME, OTHER = "fra", "ams"
SPARE = "lon"
HOME_GATEWAYS = 3
STORE = {"name": "default", "type": "filesystem", "directory": "data/data", "deduplicate": True}


@dataclass(frozen=True)
class Plan:
    """The options of a cloud.

    With `ceph`, images and guests of HOME are in Ceph. `nova` is added to each nova.conf. With `spare`, there is a
    third zone SPARE, which has only a gateway. With `volumes`, each zone has Cinder and Ceph. Without `networks`, a
    stand-in that has no networks replaces Neutron.
    """

    keystones: KeystoneLayout = KeystoneLayout.COMMON
    token_life_s: int = TOKEN_LIFE_S
    ceph: bool = False
    nova: Settings = field(default_factory=dict)
    spare: bool = False
    volumes: bool = False
    networks: bool = True
    rescopes: bool = False
    """Whether a scoped token can be exchanged for another, as by default. The commands of release 0.3.0 need that."""
    barbicans: bool = False
    """Whether each zone has a Barbican, which its gateways, Nova and Cinder use."""
    ceph_on_disk: bool = False
    """Whether Ceph stores its data on disk. In memory, it keeps as much as its volumes have ever taken at once."""
    ovn_zones: tuple[str, ...] = ()
    """The zones whose Neutron uses the ML2/OVN driver, each with its own OVN."""


class Cloud:
    """One cloud in `base`, whose processes end with `stack`. Methods block, and raise ClusterError or ProcessError.

    HOME has a group of gateways behind a balancer, OTHER a single gateway. The zones share MariaDB and RabbitMQ, each
    with its own databases and virtual host. Clients reach a zone's Images API through the link `images_link(zone)`.
    """

    def __init__(self, base: Path, plan: Plan, stack: contextlib.ExitStack) -> None:
        base.mkdir(0o700, parents=True)
        self.base = base
        self.logs = base / "logs"
        self.clouds_yaml = base / "clouds.yaml"
        sockets = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="cloud-", dir="/tmp")))
        with_ceph = ZONES if plan.volumes else [HOME] * plan.ceph
        self.cephs = {
            zone: stack.enter_context(ceph.running(base / f"ceph-{zone}", on_disk=plan.ceph_on_disk))
            for zone in with_ceph
        }
        for cluster in self.cephs.values():
            cluster.start_manager(stack)
        self.ceph = self.cephs[HOME] if plan.ceph else None
        gateways = {f"{zone}-1": zone for zone in (*sorted(ZONES), *[SPARE] * plan.spare)}
        self.cluster = Cluster(
            base,
            proxied=True,
            peers=("a",),
            gateways=gateways,
            groups={HOME: HOME_GATEWAYS},
            image_settings=INIT_IMAGE_SETTINGS,
        )
        stack.callback(self.cluster.stop)
        self.cluster.prepare()
        self.ovns = {zone: Ovn(zone, sockets / f"{zone}-ovn", self.logs, stack) for zone in plan.ovn_zones}
        self.neutrons: dict[str, Service] = {}
        self.cinders: dict[str, Service] = {}
        self._stand_ins = {
            zone: {} if plan.networks else {"network": stack.enter_context(stand_in.empty_neutron())} for zone in ZONES
        }
        self._database = MariaDb(base / "mariadb", sockets / "mariadb", self.logs / "mariadb.log")
        stack.callback(self._database.process.kill)
        self._rabbit = _broker(base / "rabbitmq", stack)
        directories = {zone: base / zone / "keystone" for zone in ZONES}
        self.identity = Identity(
            plan.keystones, directories, plan.token_life_s, self.cluster.links, stack, rescopes=plan.rescopes
        )
        self.novas: dict[str, Nova] = {}
        self.barbicans: dict[str, Barbican] = {}
        self.image_urls: dict[str, str] = {}
        for zone in ZONES:
            transport = f"rabbit://{USER}:{PASSWORD}@{HOST}:{self._rabbit.port}/{zone}"
            site = Site(
                zone, base / zone / "nova", sockets, self.logs, self._database, transport, self.identity.urls[zone]
            )
            disks = disks_in(self.cephs[zone], zone) if self._ceph_of(zone) else {}
            settings = disks, self.identity.nova_settings(zone), plan.nova
            self.novas[zone] = Nova(site, stack, self.cephs.get(zone), *settings)
            self.neutrons[zone] = Neutron(site, stack, self.ovns.get(zone))
            if plan.barbicans:
                self.barbicans[zone] = Barbican(base / zone / "barbican", site.auth_url, stack)
            if plan.volumes:
                self.cinders[zone] = Cinder(site, stack, self.cephs[zone])
            address = self.cluster.zones[zone].url.removeprefix("http://")
            self.image_urls[zone] = f"http://{self.cluster.links.create(self.images_link(zone), address)}"

    def services(self, zone: str) -> dict[str, Service]:
        """Return the zone's real Neutron and Cinder, by their types in the catalogue."""
        found = {"network": self.neutrons[zone], "block-storage": self.cinders.get(zone)}
        return {kind: service for kind, service in found.items() if service and kind not in self._stand_ins[zone]}

    def start(self) -> None:
        """Start all processes. Nova, Neutron and Cinder go on starting after this returns."""
        guest.build(self.base)
        self._database.start()
        keystones = [partial(keystone.start, region=zone) for zone, keystone in self.identity.own.items()]
        barbicans = [barbican.start for barbican in self.barbicans.values()]
        ovns = [ovn.start for ovn in self.ovns.values()]
        novas = [nova.prepare for nova in self.novas.values()]
        self._run_concurrently(self._rabbit.start, *keystones, *barbicans, *ovns, *novas)
        for service in (service for zone in ZONES for service in self.services(zone).values()):
            service.create_database()
            self.cluster.adopt([service])
            self.cluster.start_process(service.name)
        self.identity.add_users()
        self.identity.write_clouds_yaml(self.clouds_yaml)
        for zone, nova in self.novas.items():
            services = {"compute": nova.url, "placement": nova.placement_url, **self._stand_ins[zone]}
            services |= {kind: service.url for kind, service in self.services(zone).items()}
            if zone == OTHER and self.cinders:  # both forms of Cinder's address are common
                services["block-storage"] += "/$(project_id)s"
            if zone in self.barbicans:
                services["key-manager"] = self.barbicans[zone].url
            self.identity.offer(zone, image=self.image_urls[zone], **services)
            self._configure_gateways(zone)
            self.cluster.start_process(nova.process.name)
        self.cluster.start_and_wait(*self.cluster.peers, timeout_s=WAIT_MAX_S)
        self.cluster.start_gateways(WAIT_MAX_S)

    def _run_concurrently(self, *steps: Callable[[], None]) -> None:
        """Run the steps concurrently. Meanwhile record their processes in the state file, for `make down`."""
        others: list[Process] = [self._database.process, self._rabbit.epmd, self._rabbit.server]
        others += [keystone.process for keystone in self.identity.own.values()]
        others += [barbican.process for barbican in self.barbicans.values()]
        others += [process for nova in self.novas.values() for process in nova.processes]
        others += [process for ovn in self.ovns.values() for process in ovn.processes]
        for zone, cluster in self.cephs.items():
            for daemon in (cluster.monitor, cluster.osd, cluster.manager):
                daemon.name = f"{zone}-{daemon.name}"  # the state file needs unique names
                others.append(daemon)
        self.cluster.adopt(others)
        with ThreadPoolExecutor(len(steps)) as pool:
            futures = [pool.submit(step) for step in steps]
            while wait(futures, POLL_S).not_done:
                self.cluster.save()
        for future in futures:
            future.result()

    def _ceph_of(self, zone: str) -> ceph.Ceph | None:
        return self.ceph if zone == HOME else None

    def _configure_gateways(self, zone: str) -> None:
        own = self._ceph_of(zone)
        for gateway in self.gateways(zone):
            config = self.cluster.wiring.gateway_dir(gateway) / "zonegw.toml"
            self.identity.configure_gateway(zone, config)
            with config.open("a") as file:
                file.write(f"\n[[stores]]\n{to_toml(own.store() if own else STORE)}")
                if zone in self.barbicans:
                    file.write(to_toml({"key_manager": {"region": zone, "wait_max_s": WAIT_MAX_S}}))

    def gateways(self, zone: str) -> list[str]:
        """Return the names of the zone's gateway processes."""
        return self.cluster.wiring.processes_of(f"{zone}-1")

    @staticmethod
    def images_link(zone: str) -> str:
        return f"clients-{zone}"

    def status(self, zone: str) -> dict[str, Any]:
        """Return what `zonegw status` shows in a zone, or an empty dict if the gateway does not respond."""
        return self.cluster.gateway_status(f"{zone}-1") or {}

    def wait_state(self, zone: str, state: str) -> None:
        """Wait until the zone reports `state`, such as `online` or `degraded`."""
        if not wait_until(lambda: self.status(zone).get("state") == state, WAIT_MAX_S, POLL_S):
            raise ClusterError(f"{zone} is not {state} after {WAIT_MAX_S:.0f} s: {self.status(zone)}")

    def raftreg(self, line: str, status: int = 0) -> str:
        """Run a command of the registry's operator that must end with this exit status, and return its output."""
        words = (*line.split(), "--config", self.cluster.wiring.registry)
        return run_module("raftreg.cli.main", *words, timeout_s=WAIT_MAX_S, status=status)

    def report(self) -> dict[str, Any]:
        """Return the first page of the registry's report by server."""
        return self.cluster.query_peer(self.cluster.peers[0], "/registry/v1/servers") or {"servers": []}

    def reported(self, server_id: str) -> dict[str, Any]:
        """Return the server's row of `raftreg server list`, or an empty dict if it has none."""
        return next((row for row in self.report()["servers"] if row["server"] == server_id), {})

    def edit_nova(self, zone: str, statement: str) -> str:
        """Run SQL in the database of the zone's cell, for a state that would take days, or that no API shows."""
        return self._database.execute(f"USE {zone}_nova", statement)

    def cut(self, zone: str, mode: Mode = "blackhole") -> None:
        """Partition the zone from the rest of the cloud."""
        self.cluster.isolate(zone, mode)
        if zone not in self.identity.own:
            self.identity.cut()

    def heal(self) -> None:
        """End all partitions."""
        for zone in ZONES:
            self.cluster.reconnect(zone)
        self.identity.heal()

    @contextlib.contextmanager
    def store_missing(self, zone: str) -> Iterator[None]:
        """Make the directory of the zone's data store disappear at all its gateways during the block."""
        with contextlib.ExitStack() as stack:
            for gateway in self.gateways(zone):
                directory = self.cluster.wiring.gateway_dir(gateway) / str(STORE["directory"])
                stack.callback(directory.rename(directory.with_name("away")).rename, directory)
            yield

    def destroy(self, zone: str) -> None:
        """Kill the zone's guests, services, gateways, Ceph and Keystone, and erase their data. Can be repeated."""
        if not (self.base / zone).exists():
            return
        self.cluster.kill(*self.gateways(zone))
        self.novas[zone].destroy()
        for service in self.services(zone).values():
            service.kill()
        if zone in self.ovns:
            self.ovns[zone].kill()
        if zone in self.barbicans:
            self.barbicans[zone].process.kill()
        if own := self.cephs.get(zone):
            own.osd.kill()  # its data are in memory
        if zone in self.identity.own:
            self.identity.own[zone].process.kill()
        for directory in (
            self.base / zone,
            *(self.cluster.wiring.gateway_dir(gateway) / "data" for gateway in self.gateways(zone)),
        ):
            shutil.rmtree(directory)


def _broker(directory: Path, stack: contextlib.ExitStack) -> RabbitMq:
    """Return a RabbitMQ with a virtual host for each zone."""
    directory.mkdir()
    rights = {"user": USER, "configure": ".*", "write": ".*", "read": ".*"}
    definitions = {
        "users": [{"name": USER, "password": PASSWORD, "tags": []}],
        "vhosts": [{"name": zone} for zone in ZONES],
        "permissions": [rights | {"vhost": zone} for zone in ZONES],
    }
    (directory / "definitions.json").write_text(json.dumps(definitions))
    waits = f"{{heartbeat, 0}}, {{handshake_timeout, {1000 * WAIT_MAX_S:.0f}}}"
    return RabbitMq(directory, stack, f'{waits}, {{load_definitions, "definitions.json"}}')
