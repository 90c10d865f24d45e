"""The incidents of the alerts workload: real faults, each with the notification that it must cause.

A fault is a generator. It injects the fault, yields while the fault lasts, and then repairs it. Its steps block.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

from cryptography import x509
from cryptography.hazmat.primitives import hashes

from chaos import config
from chaos.alerts.clients import NEW_IMAGE
from chaos.alerts.cluster import GATEWAY, QUEUE_DEPTH_MAX, ZONE, MonitoredCluster
from chaos.checker.notifications import Expectation
from chaos.cluster.cluster import Zone
from chaos.cluster.processes import wait_until
from chaos.cluster.state_file import ClusterError
from chaos.workloads.images_api import PATCH, ImagesApi
from raftreg.credentials import certificates
from raftreg.storage.durable import replace_file

Steps = Iterator[None]

# Free space that deserves a warning, and free space below the reserve of 256 MiB, at which writes are refused.
_LOW_BYTES = 900 << 20
_FULL_BYTES = 200 << 20
_AUTHORITY_LEFT = timedelta(days=30)
_BURST_CLIENTS = 8


@dataclass(frozen=True)
class Incident:
    """A fault, and the notification that it must cause. It may need ZONE to be a group, or the right to mount."""

    name: str
    fault: Callable[[MonitoredCluster], Steps]
    expected: Expectation
    needs_group: bool = False
    needs_mounts: bool = False

    def why_unavailable(self, cluster: MonitoredCluster) -> str | None:
        """Return the reason why the incident can't happen in this cluster; None if it can."""
        if self.needs_group and not cluster.groups:
            return "they need GROUPS=1"
        return cluster.small_disks.missing if self.needs_mounts else None


def _stay_healthy(cluster: MonitoredCluster) -> Steps:
    yield


def _restart_in_turn(cluster: MonitoredCluster) -> Steps:
    for name in cluster.servers:
        cluster.stop_process(name)
        cluster.start_and_wait(name)
        _wait(cluster.is_healthy, f"the cluster is not healthy after the restart of {name}")
    yield


def _fail_over(cluster: MonitoredCluster) -> Steps:
    """Kill the leaders of the registry and of a group, and restart them at once, as a service manager does."""
    leaders = [cluster.wait_leader(), *(group.wait_leader() for group in cluster.groups.values())]
    cluster.kill(*leaders)
    cluster.start_and_wait(*leaders)
    yield


def _keep_down(cluster: MonitoredCluster, names: Sequence[str]) -> Steps:
    cluster.kill(*names)
    yield
    cluster.restart(*names)


def _kill_leader(cluster: MonitoredCluster) -> Steps:
    return _keep_down(cluster, [cluster.wait_leader()])


def _kill_quorum(cluster: MonitoredCluster) -> Steps:
    return _keep_down(cluster, cluster.peers[1:])


def _kill_zone(cluster: MonitoredCluster) -> Steps:
    return _keep_down(cluster, cluster.zone_gateways)


def _kill_group_leader(cluster: MonitoredCluster) -> Steps:
    return _keep_down(cluster, [cluster.zone_leader()])


def _kill_group_majority(cluster: MonitoredCluster) -> Steps:
    return _keep_down(cluster, cluster.zone_gateways[1:])


def _partition_zone(cluster: MonitoredCluster) -> Steps:
    """Partition the zone from the registry, and also from Prometheus."""
    links = [*cluster.wiring.links_of_zone(ZONE), *map(cluster.scrape_link, cluster.zone_gateways)]
    cluster.links.cut(links, mode="blackhole")
    yield
    cluster.links.heal(links)


def _cut_uplink(cluster: MonitoredCluster) -> Steps:
    """Partition the zone from the registry, while Prometheus still reaches it."""
    cluster.isolate(ZONE)
    yield
    cluster.reconnect(ZONE)


def _stop_keystone(cluster: MonitoredCluster) -> Steps:
    cluster.keystone.close()
    yield
    cluster.keystone.open()


def _fill_disks(cluster: MonitoredCluster, names: Sequence[str], left_bytes: int) -> Steps:
    for name in names:
        cluster.small_disks.fill(cluster.disk_of(name), left_bytes)
    yield
    for name in names:
        cluster.small_disks.remove_filler(cluster.disk_of(name))


def _nearly_fill_gateway_disk(cluster: MonitoredCluster) -> Steps:
    return _fill_disks(cluster, [cluster.zone_leader()], _LOW_BYTES)


def _fill_leaders_disk(cluster: MonitoredCluster) -> Steps:
    return _fill_disks(cluster, [cluster.zone_leader()], _FULL_BYTES)


def _fill_gateway_disks(cluster: MonitoredCluster) -> Steps:
    return _fill_disks(cluster, cluster.zone_gateways, _FULL_BYTES)


def _fill_registry_disks(cluster: MonitoredCluster) -> Steps:
    return _fill_disks(cluster, cluster.peers, _FULL_BYTES)


def _break_all_stores(cluster: MonitoredCluster) -> Steps:
    return _make_stores_read_only(cluster, cluster.zone_gateways)


def _break_leaders_store(cluster: MonitoredCluster) -> Steps:
    return _make_stores_read_only(cluster, [cluster.zone_leader()])


def _make_stores_read_only(cluster: MonitoredCluster, names: Sequence[str]) -> Steps:
    stores = [cluster.disk_of(name) / "data" / "data" for name in names]
    for store in stores:
        cluster.small_disks.make_read_only(store)
    yield
    for store in stores:
        cluster.small_disks.make_writable(store)


def _park_write(cluster: MonitoredCluster) -> Steps:
    asyncio.run(_rename_on_both_sides(cluster))
    yield
    for row in json.loads(cluster.zonegw(GATEWAY, "parked", "list", "--json")):
        cluster.zonegw(GATEWAY, "parked", "discard", row["write"]["position"], "--yes")


async def _rename_on_both_sides(cluster: MonitoredCluster) -> None:
    """Rename an image in the registry and in its zone during a short partition, so that the zone's write conflicts."""
    patch = json.dumps([{"op": "replace", "path": "/name", "value": "renamed in the zone"}])
    async with ImagesApi(cluster.zones[ZONE]) as api, cluster.client() as registry:
        image = (await api.expect(201, "POST", "/v2/images", json=NEW_IMAGE)).document()
        _wait(lambda: _gateway_status(cluster, "queue_depth") == 0, "the new image does not reach the registry")
        cluster.isolate(ZONE, "reset")
        _wait(lambda: _gateway_status(cluster, "state") == "degraded", "the zone does not notice its partition")
        await registry.update_image(image["id"], {"name": "renamed in the registry"})
        await api.expect(200, "PATCH", image["self"], data=patch, headers=PATCH)
    cluster.reconnect(ZONE)


def _shorten_authority(cluster: MonitoredCluster) -> Steps:
    """Give every process a certificate of the same authority that expires soon. The repair extends the authority."""
    registry = cluster.wiring.registry
    authority = certificates.load_authority(registry)
    old = authority.certificate
    builder = x509.CertificateBuilder(
        issuer_name=old.issuer,
        subject_name=old.subject,
        public_key=old.public_key(),
        serial_number=old.serial_number,
        not_valid_before=old.not_valid_before_utc,
        not_valid_after=datetime.now(UTC) + _AUTHORITY_LEFT,
        extensions=list(old.extensions),
    )
    expiring = certificates.certificate_pem(builder.sign(authority.key, hashes.SHA256())).decode()
    files = list(registry.glob("**/tls/ca.pem"))
    for file in files:
        replace_file(file, expiring)
    yield
    cluster.raftreg("certificate", "extend", registry)
    for file in files:
        replace_file(file, (registry / "ca.pem").read_text(encoding="ascii"))


def _fill_queue(cluster: MonitoredCluster) -> Steps:
    """Cut the zone's uplink, and create images until its image numbers are used up and its write queue refuses more."""
    cluster.isolate(ZONE)
    asyncio.run(_create_until_refused(Zone(cluster.zones[ZONE].url, "a token of the tenant")))
    yield
    cluster.reconnect(ZONE)


async def _create_until_refused(zone: Zone) -> None:
    async def create(api: ImagesApi) -> None:
        for _ in range(QUEUE_DEPTH_MAX):
            if (await api.request("POST", "/v2/images", json=NEW_IMAGE)).status != 201:
                return

    async with ImagesApi(zone) as api:
        await asyncio.gather(*(create(api) for _ in range(_BURST_CLIENTS)))


def _gateway_status(cluster: MonitoredCluster, field: str) -> object:
    return (cluster.gateway_status(cluster.zone_leader()) or {}).get(field)


def _wait(condition: Callable[[], bool], problem: str) -> None:
    if not wait_until(condition, config.RECOVERY_MAX_S, config.POLL_S):
        raise ClusterError(problem)


_NONE = Expectation(None)
_ALL = (
    Incident("healthy", _stay_healthy, _NONE),
    Incident("rolling-restart", _restart_in_turn, _NONE),
    Incident("failover", _fail_over, _NONE),
    Incident("leader-killed", _kill_leader, Expectation("RegistryPeerDown")),
    Incident("quorum-lost", _kill_quorum, Expectation("RegistryNoQuorum")),
    Incident("zone-partitioned", _partition_zone, Expectation("ZoneAway", ZONE, is_ambiguous=True)),
    Incident("uplink-cut", _cut_uplink, Expectation("ZoneDegraded", ZONE)),
    Incident("zone-down", _kill_zone, Expectation("ZoneAway", ZONE)),
    Incident("group-leader-down", _kill_group_leader, Expectation("GatewayDown", ZONE), needs_group=True),
    Incident("group-majority-down", _kill_group_majority, Expectation("GroupNoLeader", ZONE), needs_group=True),
    Incident("keystone-down", _stop_keystone, Expectation("KeystoneUnreachable", ZONE)),
    Incident("disk-low", _nearly_fill_gateway_disk, Expectation("GatewayStorageLow", ZONE), needs_mounts=True),
    Incident("disk-full", _fill_gateway_disks, Expectation("GatewayStorageFull", ZONE), needs_mounts=True),
    Incident("registry-disks-full", _fill_registry_disks, Expectation("RegistryStorageFull"), needs_mounts=True),
    Incident("store-read-only", _break_all_stores, Expectation("DataStoreFailing", ZONE), needs_mounts=True),
    Incident(
        "group-disk-full",
        _fill_leaders_disk,
        Expectation("GatewayStorageLow", ZONE),
        needs_group=True,
        needs_mounts=True,
    ),
    Incident(
        "group-store-read-only",
        _break_leaders_store,
        Expectation("GatewayError", ZONE),
        needs_group=True,
        needs_mounts=True,
    ),
    Incident("parked-write", _park_write, Expectation("ZoneWritesParked", ZONE)),
    Incident("authority-expiring", _shorten_authority, Expectation("CertificateEndsSoon")),
    Incident("queue-full", _fill_queue, Expectation("ZoneRefusesWrites", ZONE)),
)
INCIDENTS = {incident.name: incident for incident in _ALL}
