"""Gathers a server's description and details for its backup."""

import threading
import time
from collections.abc import Callable, Iterable, Iterator
from functools import cache
from itertools import chain
from urllib.parse import quote

from msgspec.structs import replace

from zonegw.servers.adapters.inventory import Inventory
from zonegw.servers.cloud import GATEWAY, NOVA, Cloud, Document, seconds_of
from zonegw.servers.model.description import Description, describe, description_in
from zonegw.servers.model.details import Details, KeyPair, details_in
from zonegw.servers.model.topology import Group, Network, Port, Resource, Router, ServerGroup, Topology
from zonegw.servers.volumes.cinder import image_of

# A run takes hours, and a project's topology takes ten requests.
_TOPOLOGY_AGE_MAX_S = 300
_MAC = "OS-EXT-IPS-MAC:mac_addr"
_UNKNOWN_ORDER = "Nova did not show the order of its ports, which may differ"


class Describer:
    """For one run. Its method may be called from any thread, and raises ServerError."""

    def __init__(self, cloud: Cloud) -> None:
        self._cloud, self._lock = cloud, threading.Lock()
        self._topology_of: Callable[[str], Topology] = Inventory(cloud).of
        self._expires_s = 0.0

    def describe(self, server: Document, backups: Iterable[Document]) -> tuple[Description, Details]:
        """`backups` are the server's earlier images."""
        topology = self._topology(server)
        own = {network.name for network in topology.all(Network) if not network.owner}
        description = describe(server, self._cloud.name_of(server["tenant_id"]), own)
        details = details_of(server, topology)
        if server.get("key_name"):
            details.key_pair = next(chain(self._in_nova(server), self._in_images(server, backups)), None)
        if server.get("locked") and self._cloud.has_nova("2.73"):
            shown = self._cloud.ask(NOVA, "GET", f"servers/{server['id']}", version="2.73")["server"]
            details.lock = shown["locked_reason"] or ""
        return description, details

    def _topology(self, server: Document) -> Topology:
        with self._lock:
            if time.monotonic() > self._expires_s:
                self._topology_of = cache(Inventory(self._cloud).of)
                self._expires_s = time.monotonic() + _TOPOLOGY_AGE_MAX_S
            topology = self._topology_of(server["tenant_id"])
        known = {port.mac_address for port in topology.all(Port) if port.device == server["id"] and port.addresses}
        is_current = known == {address[_MAC] for addresses in server["addresses"].values() for address in addresses}
        return topology if is_current else Inventory(self._cloud).of(server["tenant_id"])

    def _in_nova(self, server: Document) -> Iterator[KeyPair]:
        """A pair that is younger than the server has only the name of its pair."""
        found = self._cloud.find(NOVA, f"os-keypairs/{quote(server['key_name'], safe='')}", user_id=server["user_id"])
        launched_s = seconds_of(server.get("OS-SRV-USG:launched_at") or server["created"])
        if found and seconds_of((pair := found["keypair"])["created_at"]) <= launched_s:
            yield KeyPair(pair["name"], pair["public_key"], pair["type"])

    def _in_images(self, server: Document, backups: Iterable[Document]) -> Iterator[KeyPair]:
        """For a pair that is deleted, as that of a restored server is."""
        base_id = image_of(self._cloud, server)
        base = self._cloud.find(GATEWAY, f"v2/images/{base_id}") if base_id else None
        for image in (*backups, base):
            if image and image["owner"] == server["tenant_id"]:
                details = details_in(image, description_in(image, seconds_of(image["created_at"])))
                if details and (pair := details.key_pair) and server["key_name"] in (pair.name, pair.receipt):
                    yield pair


def details_of(server: Document, topology: Topology) -> Details:
    """The details of a server as Nova shows it, without its key pair."""
    ports, is_ordered = _ports_in_order(server, topology)
    remarks = [] if is_ordered else [_UNKNOWN_ORDER]
    if server.get("OS-EXT-SRV-ATTR:user_data"):
        remarks.append("its user data are in no backup")
    groups = topology.all(ServerGroup)
    roots: list[Resource] = [*ports, *(replace(group, members=[]) for group in groups)]
    roots += [own for own in topology if isinstance(own, Network | Router | Group) and not own.owner]
    return Details(
        ports=[port.id for port in ports],
        server_group=next((group.id for group in groups if server["id"] in group.members), None),
        lock="" if server.get("locked") else None,
        hostname=server.get("OS-EXT-SRV-ATTR:hostname"),
        description=server.get("description"),
        extra_specs=server["flavor"].get("extra_specs", {}),
        remarks=remarks,
    ).holding(topology.part(roots))


def _ports_in_order(server: Document, topology: Topology) -> tuple[list[Port], bool]:
    """Also returns whether the order is certain. Only Nova knows it, and shows it grouped by the networks' names."""
    ports = [port for port in topology.all(Port) if port.device == server["id"]]
    ordered: list[Port] = []
    is_certain = True
    for name, addresses in server["addresses"].items():
        places = {address[_MAC]: place for place, address in enumerate(addresses)}
        inside = [port for port in ports if topology.table(Network)[port.network_id].name == name]
        ordered += sorted(inside, key=lambda port: places.get(port.mac_address, len(addresses)))
        is_certain &= len(inside) < 2 or (len(places) == len(inside) and len(ordered) == len(ports))
    rest = [port for port in ports if port not in ordered]
    return ordered + rest, is_certain and (not rest or len(ports) == 1)
