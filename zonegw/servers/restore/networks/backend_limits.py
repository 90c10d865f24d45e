"""Adapts planned ports to OVN, and reports what OVN or distributed routers may do to them.

With OVN, Neutron treats a port as *virtual* if an allowed address pair in its network has the port's address without a
prefix length. A virtual port can't be bound to a host. Adding the pairs after the boot would not help, because the
port's next update makes it virtual. But Neutron compares strings, so the same pair with `/32` or `/128` is harmless.
"""

from collections.abc import Iterable, Iterator

from msgspec.structs import replace

from zonegw.servers.adapters.neutron_records import Backend
from zonegw.servers.model.topology import Pair, Port, Router, Subnet, Topology, ip_version
from zonegw.servers.restore.networks.missing_resources import is_planned

# The virtual MAC addresses of VRRP, by IP version.
_VRRP_MAC_PREFIXES = {4: "00:00:5e:00:01:", 6: "00:00:5e:00:02:"}


def adapt_pairs_to_ovn(old: Port, new: Port, source: Topology, target: Topology) -> Port:
    """Return the planned port `new` with a prefix length on each address pair that may name a server's address.

    That server may be restored only by a later run, so each address in the network's subnets counts. The exception is
    an address that a free port reserved in the source: that port must become virtual, for its floating IP to work.
    """
    virtual_addresses = {address for port in source.virtual_ports(old) for address in port.addresses}
    subnets = target.subnets(new.network_id)

    def may_belong_to_server(address: str) -> bool:
        if address in virtual_addresses:
            return any(port.device for port in target.ports_with(new.network_id, [address]))
        return any(subnet.has(address) for subnet in subnets)

    pairs = {
        pair.with_prefix() if may_belong_to_server(pair.ip_address) else pair for pair in new.allowed_address_pairs
    }
    return replace(new, allowed_address_pairs=sorted(pairs))


def ovn_binding_obstacles(port: Port, all_ports: Iterable[Port]) -> Iterator[str]:
    """Yield a missing prerequisite for each address pair of `all_ports` that would keep OVN from binding `port`."""
    for other in all_ports:
        if other.network_id != port.network_id:
            continue
        for pair in other.allowed_address_pairs:
            if pair.ip_address in port.addresses and "/" not in pair.ip_address:
                owner = f"the restored {other.title}" if is_planned(other) else f"port {other.id}"
                yield (
                    f"the address pair {pair.with_prefix().ip_address} instead of {pair.ip_address} on {owner} "
                    "(OVN can't bind the server's port otherwise: change the pair, and repeat the command)"
                )


def ovn_mac_obstacles(port: Port) -> Iterator[str]:
    """Yield a missing prerequisite for each address pair whose MAC address only older releases of Neutron accept."""
    for pair in port.allowed_address_pairs:
        if not _has_mac_for_ovn(pair, port):
            yield (
                f"a Neutron that accepts the MAC address {pair.mac_address} in its address pair {pair.ip_address} "
                "(with OVN, release 29 doesn't: if the build fails, remove the pair from its new port, and repeat)"
            )


def backend_notes(port: Port, target: Topology, backend: Backend) -> Iterator[str]:
    """Yield a warning for each address of an unbound port that the zone's backend may not grant."""
    for subnet in target.subnets(port.network_id):
        for address in filter(subnet.has, port.addresses):
            if is_planned(port) and (rival := _rival_for(address, subnet, target, backend)):
                yield f"{rival} may take its address {address}: --networks-only shows whether it does"


def _has_mac_for_ovn(pair: Pair, port: Port) -> bool:
    """Return whether the pair has its port's MAC address or a VRRP address. Neutron 29 binds no other pair with OVN."""
    is_vrrp = pair.mac_address.lower().startswith(_VRRP_MAC_PREFIXES[ip_version(pair.ip_address)])
    return is_vrrp or pair.mac_address in ("", port.mac_address)


def _rival_for(address: str, subnet: Subnet, target: Topology, backend: Backend) -> str | None:
    """Name the port that Neutron adds for a planned subnet or router interface, if that port may get the address."""
    pools = [pool for pool in subnet.allocation_pools if pool.has(address)]
    if subnet.is_automatic or not pools:
        return None
    if backend.has_ovn and is_planned(subnet) and subnet.enable_dhcp and address == pools[0].start:
        return "OVN's metadata port"
    new_interfaces = filter(is_planned, target.subnet_interfaces(subnet.id))
    if backend.has_dvr and any(target.table(Router)[interface.router_id].gateway for interface in new_interfaces):
        return "the SNAT port of a distributed router"
    return None
