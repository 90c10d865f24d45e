"""Reads the settings that a backup records of its server: the description and the details.

They may contain secrets, which `NewPoint` omits when it encodes them.
"""

import threading
import time
from collections.abc import Callable, Iterable
from functools import cache

from msgspec.structs import replace

from zonegw.servers.adapters.client import seconds_of
from zonegw.servers.adapters.cloud import Cloud
from zonegw.servers.adapters.gateway import Image
from zonegw.servers.adapters.inventory import Inventory
from zonegw.servers.adapters.nova_records import Server
from zonegw.servers.model.description import Description, Flavor, description_in, is_own_tag
from zonegw.servers.model.description import Network as DescribedNetwork
from zonegw.servers.model.details import Details, KeyPair, details_in
from zonegw.servers.model.topology import Group, Network, Port, Resource, Router, ServerGroup, Topology

# A run takes hours, and a project's topology takes ten requests.
_TOPOLOGY_AGE_MAX_S = 300


class SettingsReader:
    """Reads the settings of servers for all threads of a run, and caches the topologies of their projects."""

    def __init__(self, cloud: Cloud) -> None:
        self._cloud = cloud
        self._lock = threading.Lock()
        self._cached_topology: Callable[[str], Topology] = Inventory(cloud).read_topology
        self._expires_s = 0.0

    def read(self, server: Server, earlier_backups: Iterable[Image]) -> tuple[Description, Details]:
        """Return the server's description, and its details without the volumes. Raises ServerError."""
        topology = self._topology(server)
        own_networks = {network.name for network in topology.all(Network) if not network.owner}
        description = describe(server, self._cloud.keystone.project_name(server.project), own_networks)
        details = details_of(server, topology)
        if server.key_name:
            details.key_pair = self._key_in_nova(server, server.key_name) or self._key_in_images(
                server, earlier_backups
            )
        if server.locked:
            details.lock = self._cloud.nova.lock_reason(server.id)
        return description, details

    def _topology(self, server: Server) -> Topology:
        """Return the topology of the server's project: the cached one, if that has the server's present ports."""
        with self._lock:
            if time.monotonic() > self._expires_s:
                self._cached_topology = cache(Inventory(self._cloud).read_topology)
                self._expires_s = time.monotonic() + _TOPOLOGY_AGE_MAX_S
            topology = self._cached_topology(server.project)
        cached_macs = {port.mac_address for port in topology.all(Port) if port.device == server.id and port.addresses}
        macs = {address.mac for addresses in server.addresses.values() for address in addresses}
        return topology if cached_macs == macs else Inventory(self._cloud).read_topology(server.project)

    def _key_in_nova(self, server: Server, name: str) -> KeyPair | None:
        """Return the server's key pair if it still exists. A pair that is newer than the server only has its name."""
        pair = self._cloud.nova.find_key_pair(name, server.user_id)
        if pair and seconds_of(pair.created_at) <= seconds_of(server.launched_at or server.created):
            return KeyPair(pair.name, pair.public_key, pair.type)
        return None

    def _key_in_images(self, server: Server, backups: Iterable[Image]) -> KeyPair | None:
        """Find a deleted key pair, such as that of a restored server, in the server's backups or its base image."""
        base_id = self._cloud.source_image(server)
        base = self._cloud.gateway.find_image(base_id) if base_id else None
        for image in (*backups, base):
            if image and image.owner == server.project:
                details = details_in(image.properties, description_in(image.properties, image.created_s))
                pair = details.key_pair if details else None
                if pair and server.key_name in (pair.name, pair.receipt):
                    return pair
        return None


def describe(server: Server, project_name: str, own_networks: set[str]) -> Description:
    """Return the server's description. `own_networks` are the names of its project's networks."""
    interfaces: dict[tuple[str, str], list[str]] = {}
    floating_ips = []
    for network, addresses in server.addresses.items():
        for address in addresses:
            if address.type == "floating":
                floating_ips.append(address.ip)
            else:
                interfaces.setdefault((network, address.mac), []).append(address.ip)
    flavor = server.flavor
    return Description(
        Flavor(flavor.name, flavor.vcpus, flavor.ram, flavor.disk, flavor.ephemeral),
        project=project_name,
        networks=[DescribedNetwork(name, name in own_networks, ips) for (name, _), ips in interfaces.items()],
        floating=floating_ips,
        groups=sorted({group.name for group in server.security_groups}),
        key=server.key_name,
        metadata=server.metadata,
        tags=[tag for tag in server.tags if not is_own_tag(tag)],
        volumes=[volume.id for volume in server.volumes],
        stopped=server.status in ("SHUTOFF", "SUSPENDED", "PAUSED"),
        config_drive=bool(server.config_drive),
        ancestors=server.ancestors,
        restored_s=int(seconds_of(server.created)) if server.ancestors and server.created else 0,
    )


def details_of(server: Server, topology: Topology) -> Details:
    """Return the server's details, without its volumes, its key pair and the reason of its lock."""
    ports, is_ordered = _ports_in_order(server, topology)
    remarks = []
    if not is_ordered:
        remarks.append("Nova did not show the order of its ports, which may differ")
    if server.has_user_data:
        remarks.append("its user data are in no backup")
    groups = topology.all(ServerGroup)
    roots: list[Resource] = [*ports, *(replace(group, members=[]) for group in groups)]
    roots += [
        resource for resource in topology if isinstance(resource, Network | Router | Group) and not resource.owner
    ]
    return Details(
        ports=[port.id for port in ports],
        server_group=next((group.id for group in groups if server.id in group.members), None),
        lock="" if server.locked else None,
        hostname=server.hostname,
        description=server.description,
        extra_specs=server.flavor.extra_specs,
        remarks=remarks,
    ).holding(topology.part(roots))


def _ports_in_order(server: Server, topology: Topology) -> tuple[list[Port], bool]:
    """Return the server's ports in the order of its interfaces, and whether that order is certain.

    Only Nova knows the order, and it shows the addresses grouped by the names of their networks.
    """
    ports = [port for port in topology.all(Port) if port.device == server.id]
    ordered: list[Port] = []
    is_certain = True
    for name, addresses in server.addresses.items():
        positions = {address.mac: position for position, address in enumerate(addresses)}
        in_network = [port for port in ports if topology.table(Network)[port.network_id].name == name]
        ordered += sorted(in_network, key=lambda port: positions.get(port.mac_address, len(addresses)))
        if len(in_network) > 1:
            is_certain &= len(positions) == len(in_network) and len(ordered) == len(ports)
    unlisted = [port for port in ports if port not in ordered]
    return ordered + unlisted, is_certain and (not unlisted or len(ports) == 1)
