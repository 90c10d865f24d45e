"""Plans a server's ports and floating IPs in the target zone. It reuses existing ports, and gives no address twice."""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from ipaddress import ip_address, ip_network

from msgspec.structs import replace

from zonegw.servers.adapters.neutron_records import Backend
from zonegw.servers.model.topology import FloatingIp, Group, Network, Port, R, Subnet, Topology, ip_version
from zonegw.servers.restore.networks.backend_limits import (
    adapt_pairs_to_ovn,
    backend_notes,
    ovn_binding_obstacles,
    ovn_mac_obstacles,
)
from zonegw.servers.restore.networks.counterparts import Counterparts, NoCounterpart
from zonegw.servers.restore.networks.missing_resources import is_planned, plan_counterpart


@dataclass
class Wiring:
    """The ports and floating IPs that one server will get, and the prerequisites that the target lacks for them."""

    ports: list[tuple[Port, Port]] = field(default_factory=list)
    """Each old port with its new port, in the guest's order. A subnet's range stands for an address that Neutron
    chooses.
    """
    floating: list[tuple[FloatingIp, FloatingIp]] = field(default_factory=list)
    """Each old floating IP with its replacement."""
    temporary: dict[str, str] = field(default_factory=dict)
    """The temporary addresses, by port ID, of ports that need an address only while Nova checks the request."""
    missing: list[str] = field(default_factory=list)
    probably_missing: list[str] = field(default_factory=list)
    """The prerequisites that no API shows. They fail a dry run, and a real run lets Neutron decide."""
    notes: list[str] = field(default_factory=list)

    def require_counterpart(self, counterparts: Counterparts, kind: type[R], old_id: str) -> R | None:
        """Return the counterpart of a source resource, or None. An absent or unfinished one is added to `missing`."""
        try:
            new = counterparts.require(kind, old_id)
        except NoCounterpart as error:
            self.missing.append(str(error))
            return None
        if new and new.is_unfinished:
            self.missing.append(f"a part of {new.title} (repeat the command with --create-networks)")
        return new


class PortPlanner:
    """Plans the ports of one project's servers, and remembers which addresses and ports it has given out.

    `old_addresses` are the addresses of all those servers, and are never chosen to replace another address. Nova
    accepts a port without an address only if Neutron `shows_allocation`, which needs Neutron's segments plugin.
    """

    def __init__(
        self, target: Topology, old_addresses: Iterable[str], backend: Backend, *, shows_allocation: bool
    ) -> None:
        self._backend = backend
        self._target = target
        self._old_addresses = set(old_addresses)
        self._shows_allocation = shows_allocation
        self._taken: set[tuple[str, str]] = set()  # pairs of a network's ID and an IP or MAC address
        self._assigned_ports: dict[str, Port] = {}
        for port in target.all(Port):
            self._take_addresses(port)
        for subnet in target.all(Subnet):
            for interface in target.subnet_interfaces(subnet.id):
                self._taken.add((subnet.network_id, interface.address))

    def plan_ports(self, old_ports: Iterable[Port], counterparts: Counterparts, server: str | None) -> Wiring:
        """Plan the ports of one server. `server` is the ID of the new server, if an earlier run has created it."""
        wiring = Wiring()
        for old in old_ports:
            is_left_out = counterparts.map_entry(counterparts.source.table(Network)[old.network_id]) == ""
            if is_left_out:
                continue
            network = wiring.require_counterpart(counterparts, Network, old.network_id)
            groups = [wiring.require_counterpart(counterparts, Group, group_id) for group_id in old.security_groups]
            if network is None:
                continue
            if network.is_external and not network.shared_with:
                wiring.missing.append(f"a member's right to attach a server to {network.title}, which is not shared")
            new = self._find_reusable(old, network, server)
            if new is None:
                new = self._plan_new(old, network, sorted({group.id for group in groups if group}), wiring)
                if self._backend.has_ovn:
                    new = adapt_pairs_to_ovn(old, new, counterparts.source, self._target)
            elif new.is_unfinished:  # a killed run may have left it without tags, or with a temporary address
                new = replace(new, tags=old.tags, addresses=[] if _had_no_address(old) else new.addresses)
            if not new.addresses and (_had_no_address(old) or not is_planned(new)):
                self._plan_temporary_address(new, network, wiring)
            self._take_addresses(new)
            self._assigned_ports[new.id] = new
            if not new.device:
                self._check_backend_limits(new, wiring)
            wiring.ports.append((old, new))
        return wiring

    def _check_backend_limits(self, port: Port, wiring: Wiring) -> None:
        wiring.notes += backend_notes(port, self._target, self._backend)
        if self._backend.has_ovn:
            all_ports = self._target.table(Port) | self._assigned_ports
            wiring.missing += ovn_binding_obstacles(port, all_ports.values())
            wiring.probably_missing += ovn_mac_obstacles(port)

    def _take_addresses(self, port: Port) -> None:
        self._taken.update((port.network_id, address) for address in (port.mac_address, *port.addresses))

    def _plan_temporary_address(self, port: Port, network: Network, wiring: Wiring) -> None:
        """Plan a temporary address for a port without addresses, if Nova would refuse the port otherwise."""
        if address := self._choose_address(self._target.subnets(network.id)):
            if not (self._shows_allocation and is_planned(port)):
                wiring.temporary[port.id] = address
                self._taken.add((network.id, address))
        elif network.port_security_enabled or not self._shows_allocation:
            wiring.missing.append(f"a subnet in {network.title}, without which Nova refuses its port")

    def _find_reusable(self, old: Port, network: Network, server: str | None) -> Port | None:
        """Return the project's existing port that best matches the old port by identity, MAC address or IP address.

        The port must be free, or belong to `server`. A port of that server is preferred.
        """

        def similarity(port: Port) -> tuple[bool, bool, bool]:
            shares_address = not set(port.addresses).isdisjoint(old.addresses)
            is_prepared = shares_address and _has_details(old) and not port.origin
            return port.identity == old.identity, port.mac_address == old.mac_address, is_prepared

        own = (port for port in self._target.all(Port) if port.network_id == network.id and not port.owner)
        available = (port for port in own if port.device in ("", server) and port.id not in self._assigned_ports)
        matching = (port for port in available if any(similarity(port)))
        return max(matching, key=lambda port: (bool(port.device), similarity(port), port.id), default=None)

    def _plan_new(self, old: Port, network: Network, group_ids: list[str], wiring: Wiring) -> Port:
        """Return the port to create in `network`, with as many of the old port's settings as a member may choose.

        By Neutron's default policy, only a network's owner chooses addresses, port security and address pairs.
        """
        is_own = not network.owner
        is_secured = old.port_security_enabled if is_own and _has_details(old) else network.port_security_enabled
        mac = old.mac_address if is_own and (network.id, old.mac_address) not in self._taken else ""
        addresses = list(dict.fromkeys(self._plan_addresses(old, network, mac)))
        if not addresses and not _had_no_address(old):
            needed = "a free address" if self._target.subnets(network.id) else "a subnet"
            purpose = f" for {old.addresses[0]}" if old.addresses else ""
            wiring.missing.append(f"{needed} in {network.title}{purpose}")
        return plan_counterpart(
            old,
            network_id=network.id,
            mac_address=mac,
            addresses=addresses,
            device="",
            port_security_enabled=is_secured,
            security_groups=group_ids if is_secured else [],
            allowed_address_pairs=old.allowed_address_pairs if is_own and is_secured else [],
        )

    def _plan_addresses(self, old: Port, network: Network, mac: str) -> Iterator[str]:
        """Yield the addresses of a new port that has the MAC address `mac`. An address can occur twice."""
        subnets = self._target.subnets(network.id)
        for old_address in old.addresses:
            candidates = [subnet for subnet in subnets if ip_version(subnet.cidr) == ip_version(old_address)]
            candidates.sort(key=lambda subnet: not subnet.has(old_address))
            if address := self._choose_address(candidates, old_address, mac):
                self._taken.add((network.id, address))
                yield address
        subnets_by_version = {ip_version(subnet.cidr): subnet for subnet in subnets}
        if not _has_details(old) and subnets_by_version.keys().isdisjoint(map(ip_version, old.addresses)):
            for subnet in subnets_by_version.values():  # a port that Nova creates gets an address of each IP version
                if address := self._choose_address([subnet], mac=mac):
                    yield address
        # Neutron adds these addresses to every new port.
        yield from (_automatic_address(subnet, mac) for subnet in subnets if subnet.is_automatic)

    def _choose_address(self, subnets: list[Subnet], preferred: str = "", mac: str = "") -> str | None:
        """Return an address in the first subnet that has a free address, or its range if Neutron must choose."""
        for subnet in subnets:
            if subnet.is_automatic or self._target.table(Network)[subnet.network_id].owner:
                return _automatic_address(subnet, mac)
            if _is_host_address(subnet, preferred) and (subnet.network_id, preferred) not in self._taken:
                return preferred
            # Neutron's own choice could be the address of a server that is restored a moment later.
            for address in _pool_addresses(subnet):
                if address not in self._old_addresses and (subnet.network_id, address) not in self._taken:
                    return address
        return None


def _has_details(old: Port) -> bool:
    """Return whether the backup records the port's settings. A port that is inferred from a description has no MAC."""
    return bool(old.mac_address)


def _had_no_address(old: Port) -> bool:
    return _has_details(old) and not old.addresses


def _is_host_address(subnet: Subnet, address: str) -> bool:
    """Return whether the address is in the subnet, and is neither its network address nor its broadcast address."""
    cidr = ip_network(subnet.cidr)
    is_reserved = address == str(cidr[0]) or (cidr.version == 4 and address == str(cidr[-1]))
    return subnet.has(address) and (cidr.num_addresses <= 2 or not is_reserved)


def _pool_addresses(subnet: Subnet) -> Iterator[str]:
    """Yield the addresses of each of the subnet's allocation pools, from its last to its first."""
    for pool in subnet.allocation_pools:
        last = ip_address(pool.end)
        for offset in range(int(last) - int(ip_address(pool.start)) + 1):
            yield str(last - offset)


def _automatic_address(subnet: Subnet, mac: str) -> str:
    """Return the EUI-64 address (RFC 4291) for `mac` in the subnet, or the subnet's range if there is none."""
    with suppress(ValueError, IndexError):
        octets = bytes.fromhex(mac.replace(":", ""))
        interface_id = int.from_bytes([octets[0] ^ 2, *octets[1:3], 0xFF, 0xFE, *octets[3:]])
        return str(ip_network(subnet.cidr)[interface_id])
    return subnet.cidr


def plan_floating_ips(wiring: Wiring, counterparts: Counterparts) -> None:
    """Add to `wiring` a replacement for each floating IP of its old ports and of their virtual addresses."""
    source = counterparts.source
    for old_port, new_port in wiring.ports:
        for old in source.floating_ips(old_port):
            _plan_floating_ip(wiring, counterparts, old, new_port)
        virtual_ports = counterparts.target.virtual_ports(new_port)
        for old_virtual_port in source.virtual_ports(old_port):
            for old in source.floating_ips(old_virtual_port):
                if holders := [port for port in virtual_ports if old.fixed_ip_address in port.addresses]:
                    _plan_floating_ip(wiring, counterparts, old, holders[0])
                else:
                    wiring.missing.append(f"a free port with the virtual address {old.fixed_ip_address}")


def _plan_floating_ip(wiring: Wiring, counterparts: Counterparts, old: FloatingIp, port: Port) -> None:
    target = counterparts.target
    external = wiring.require_counterpart(counterparts, Network, old.floating_network_id)
    if external is None:
        return
    used = {new.fixed_ip_address for _, new in wiring.floating if new.port_id == port.id}
    unused = [address for address in port.addresses if ip_version(address) == 4 and address not in used]
    address = old.fixed_ip_address if old.fixed_ip_address in unused else next(iter(unused), None)
    network = target.table(Network)[port.network_id]
    if address is None or not _may_be_routed(target, network, address, external):
        wiring.missing.append(f"a router from {network.title} to {external.title}, for its floating IP")
        return
    new = plan_counterpart(old, floating_network_id=external.id, floating_ip_address="")
    for existing in target.all(FloatingIp):
        if existing.floating_network_id != external.id:
            continue
        if (existing.port_id, existing.fixed_ip_address) == (port.id, address):
            new = existing
            break
        is_same = existing.identity == old.identity or existing.floating_ip_address == old.floating_ip_address
        if is_same and not existing.port_id:
            new = existing
    wiring.floating.append((old, replace(new, tags=old.tags, port_id=port.id, fixed_ip_address=address)))


def _may_be_routed(target: Topology, network: Network, address: str, external: Network) -> bool:
    """Return whether a router connects the address to the external network. In a foreign network, this is assumed."""
    if network.owner and external.is_external:
        return True
    return any(router.gateway == external.id for router in target.routers(network.id, [address]))
