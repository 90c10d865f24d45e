"""Plans the ports of a server in the target zone: reuses those that exist, and gives no address to two servers."""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from ipaddress import ip_address, ip_network

from msgspec.structs import replace

from zonegw.servers.model.topology import FloatingIp, Group, Network, Port, R, Subnet, Topology, family
from zonegw.servers.restore.networks.counterparts import NoTwin, Twins
from zonegw.servers.restore.networks.missing_resources import NEW, planned


@dataclass
class Wiring:
    """`ports` has each old port with its new one, in their order, and `floating` each old floating IP likewise.

    In a new port, a subnet's range stands for an address that Neutron chooses. `temporary` has an address for
    each port that is to have none, but needs one while Nova checks the request.
    """

    ports: list[tuple[Port, Port]] = field(default_factory=list)
    floating: list[tuple[FloatingIp, FloatingIp]] = field(default_factory=list)
    temporary: dict[str, str] = field(default_factory=dict)
    missing: list[str] = field(default_factory=list)

    def twin(self, twins: Twins, kind: type[R], key: str) -> R | None:
        try:
            found = twins.require(kind, key)
        except NoTwin as error:
            self.missing.append(str(error))
            return None
        if found and found.is_unfinished:
            self.missing.append(f"a part of {found.title} (repeat the command with --create-networks)")
        return found


class PortPlanner:
    """For the servers of one project. `wanted` has all their old addresses, which replace no other address.

    Nova accepts a port without an address only if Neutron `shows_allocation`, which takes its segments plugin.
    """

    def __init__(self, target: Topology, wanted: Iterable[str], *, shows_allocation: bool) -> None:
        self._target, self._wanted, self._shows_allocation = target, set(wanted), shows_allocation
        self._taken: set[tuple[str, str]] = set()
        self._reused: set[str] = set()
        for port in target.all(Port):
            self._take(port)
        self._taken |= {
            (subnet.network_id, link.address) for subnet in target.all(Subnet) for link in target.interfaces(subnet.id)
        }

    def _take(self, port: Port) -> None:
        self._taken |= {(port.network_id, address) for address in (port.mac_address, *port.addresses)}

    def wire(self, ports: Iterable[Port], twins: Twins, server: str | None) -> Wiring:
        """`server` is the ID of the new server, if an earlier run has created it."""
        wiring = Wiring()
        for old in ports:
            if twins.mapped(twins.source.table(Network)[old.network_id]) == "":
                continue
            network = wiring.twin(twins, Network, old.network_id)
            groups = {group.id for key in old.security_groups if (group := wiring.twin(twins, Group, key))}
            if network is None:
                continue
            if network.is_external and not network.shared_with:
                wiring.missing.append(f"a member's right to attach a server to {network.title}, which is not shared")
            new = self._survivor(old, network, server) or self._new(old, network, sorted(groups), wiring)
            if new.is_unfinished:  # a killed run has begun it
                new = replace(
                    new, tags=old.tags, addresses=new.addresses if old.addresses or not old.mac_address else []
                )
            if not new.addresses and ((old.mac_address and not old.addresses) or not new.id.startswith(NEW)):
                self._plan_unaddressed(new, network, wiring)
            self._take(new)
            self._reused.add(new.id)
            wiring.ports.append((old, new))
        return wiring

    def _plan_unaddressed(self, port: Port, network: Network, wiring: Wiring) -> None:
        choices = (self._address_in(subnet, "", "") for subnet in self._target.subnets(network.id))
        if address := next(filter(None, choices), None):
            if not (self._shows_allocation and port.id.startswith(NEW)):
                wiring.temporary[port.id] = address
                self._taken.add((network.id, address))
        elif network.port_security_enabled or not self._shows_allocation:
            wiring.missing.append(f"a subnet in {network.title}, without which Nova refuses its port")

    def _survivor(self, old: Port, network: Network, server: str | None) -> Port | None:
        def likeness(port: Port) -> tuple[bool, bool, bool]:
            has_address = bool(old.mac_address and not port.origin and {*port.addresses} & {*old.addresses})
            return port.identity == old.identity, port.mac_address == old.mac_address, has_address

        ports = (port for port in self._target.all(Port) if port.network_id == network.id and not port.owner)
        usable = (port for port in ports if port.device in ("", server) and port.id not in self._reused)
        alike = (port for port in usable if any(likeness(port)))
        return max(alike, key=lambda port: (bool(port.device), likeness(port), port.id), default=None)

    def _new(self, old: Port, network: Network, groups: list[str], wiring: Wiring) -> Port:
        """By Neutron's default policy, only a network's owner chooses addresses, port security and address pairs."""
        is_own, is_described = not network.owner, bool(old.mac_address)
        is_secured = old.port_security_enabled if is_own and is_described else network.port_security_enabled
        mac = old.mac_address if is_own and (network.id, old.mac_address) not in self._taken else ""
        addresses = list(dict.fromkeys(self._addresses(old, network, mac)))
        if not addresses and (old.addresses or not is_described):
            lack = "a free address" if self._target.subnets(network.id) else "a subnet"
            wiring.missing.append(f"{lack} in {network.title}" + "".join(f" for {at}" for at in old.addresses[:1]))
        new = planned(old, network_id=network.id, mac_address=mac, addresses=addresses, device="")
        pairs = old.allowed_address_pairs if is_own and is_secured else []
        return replace(
            new, port_security_enabled=is_secured, security_groups=groups * is_secured, allowed_address_pairs=pairs
        )

    def _addresses(self, old: Port, network: Network, mac: str) -> Iterator[str]:
        subnets = self._target.subnets(network.id)
        for address in old.addresses:
            alike = [subnet for subnet in subnets if family(subnet.cidr) == family(address)]
            choices = (
                self._address_in(subnet, address, mac)
                for subnet in sorted(alike, key=lambda subnet: not subnet.has(address))
            )
            if chosen := next(filter(None, choices), None):
                self._taken.add((network.id, chosen))
                yield chosen
        families = {family(subnet.cidr): subnet for subnet in subnets}
        if not old.mac_address and families.keys().isdisjoint(map(family, old.addresses)):  # as Nova would create it
            yield from filter(None, (self._address_in(subnet, "", mac) for subnet in families.values()))
        # Neutron adds these to every new port.
        yield from (_derived(subnet, mac) for subnet in subnets if subnet.is_automatic)

    def _address_in(self, subnet: Subnet, old: str, mac: str) -> str | None:
        if subnet.is_automatic or self._target.table(Network)[subnet.network_id].owner:
            return _derived(subnet, mac)
        cidr = ip_network(subnet.cidr)
        is_reserved = cidr.num_addresses > 2 and old in (str(cidr[0]), cidr.version == 4 and str(cidr[-1]))
        if subnet.has(old) and not is_reserved and (subnet.network_id, old) not in self._taken:
            return old
        # Neutron's own choice could be the address of a server that is restored a moment later.
        for pool in subnet.allocation_pools:
            last = ip_address(pool.end)
            for address in (str(last - step) for step in range(int(last) - int(ip_address(pool.start)) + 1)):
                if address not in self._wanted and (subnet.network_id, address) not in self._taken:
                    return address
        return None


def _derived(subnet: Subnet, mac: str) -> str:
    """The EUI-64 address (RFC 4291); without a MAC address, the subnet's range."""
    with suppress(ValueError, IndexError):
        octets = bytes.fromhex(mac.replace(":", ""))
        return str(ip_network(subnet.cidr)[int.from_bytes([octets[0] ^ 2, *octets[1:3], 0xFF, 0xFE, *octets[3:]])])
    return subnet.cidr


def plan_floating_ips(wiring: Wiring, twins: Twins) -> None:
    """Add the floating IPs of the wiring's ports, and those of their virtual addresses."""
    source, target = twins.source, twins.target
    for old_port, new_port in wiring.ports:
        for old in source.floating_ips(old_port):
            _plan_floating_ip(wiring, twins, old, new_port)
        for old in (old for virtual in source.virtual_ports(old_port) for old in source.floating_ips(virtual)):
            if found := [port for port in target.virtual_ports(new_port) if old.fixed_ip_address in port.addresses]:
                _plan_floating_ip(wiring, twins, old, found[0])
            else:
                wiring.missing.append(f"a free port with the virtual address {old.fixed_ip_address}")


def _plan_floating_ip(wiring: Wiring, twins: Twins, old: FloatingIp, port: Port) -> None:
    if (external := wiring.twin(twins, Network, old.floating_network_id)) is None:
        return
    used = {new.fixed_ip_address for _, new in wiring.floating if new.port_id == port.id}
    free = [address for address in port.addresses if family(address) == 4 and address not in used]
    fixed = min(free, key=lambda address: address != old.fixed_ip_address, default=None)
    network = twins.target.table(Network)[port.network_id]
    gateways = {router.gateway for router in twins.target.routers(network.id, [fixed or ""])}
    if fixed is None or not (external.id in gateways or (network.owner and external.is_external)):
        wiring.missing.append(f"a router from {network.title} to {external.title}, for its floating IP")
        return
    new = planned(old, floating_network_id=external.id, floating_ip_address="")
    for other in twins.target.all(FloatingIp):
        if other.floating_network_id == external.id and (other.port_id, other.fixed_ip_address) == (port.id, fixed):
            new = other
            break
        is_same = other.identity == old.identity or other.floating_ip_address == old.floating_ip_address
        if other.floating_network_id == external.id and is_same and not other.port_id:
            new = other
    wiring.floating.append((old, replace(new, tags=old.tags, port_id=port.id, fixed_ip_address=fixed)))
