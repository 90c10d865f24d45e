"""Reports how a server's new port, with its network and its firewall, differs from the port in its backup."""

from collections.abc import Iterable, Iterator
from enum import IntEnum

from msgspec.structs import replace

from raftreg.service.human_values import listed
from zonegw.servers.model.topology import (
    UNKNOWN_OWNER,
    Group,
    Network,
    Port,
    Resource,
    Router,
    Rule,
    Subnet,
    Topology,
    ip_version,
)
from zonegw.servers.restore.networks.counterparts import Counterparts
from zonegw.servers.restore.networks.firewall import are_same_rules, describe_rules, uncovered_rules

_SUBNET_SETTINGS = ("gateway_ip", "enable_dhcp", "dns_nameservers", "host_routes", "ipv6_address_mode", "ipv6_ra_mode")


class _Routing(IntEnum):
    """How far routers connect a port to other networks. A higher value exposes the port more."""

    NONE = 0
    INTERNAL = 1
    SNAT = 2
    DIRECT = 3


_ROUTING_PHRASES = {
    _Routing.NONE: "no router",
    _Routing.INTERNAL: "a router without a gateway",
    _Routing.SNAT: "a router with a gateway",
    _Routing.DIRECT: "a router with a gateway without SNAT",
}


class _PortContext:
    """A port with its network, security groups and routers, in either the source or the target."""

    def __init__(self, port: Port, topology: Topology) -> None:
        self.port = port
        self.topology = topology
        self.network = topology.table(Network)[port.network_id]
        self.groups = [topology.table(Group)[group_id] for group_id in port.security_groups]
        self.rules = [rule for group in self.groups for rule in group.rules]
        self.is_stateful = all(group.stateful for group in self.groups)
        self.is_enabled = port.admin_state_up and self.network.admin_state_up
        # A planned port can have a subnet's range in place of an address.
        self.routers = topology.routers(port.network_id, (address.partition("/")[0] for address in port.addresses))
        self.routing = max(map(_routing_of, self.routers), default=_Routing.NONE)

    def routed_subnet_ids(self) -> set[str]:
        """Return the IDs of the subnets to which the port's routers are attached."""
        return {
            interface.subnet_id for router in self.routers for interface in self.topology.router_interfaces(router.id)
        }


class Comparison:
    """Compares a port in a backup with the port that replaces it. Methods yield phrases for the server's report."""

    def __init__(self, old: Port, new: Port, counterparts: Counterparts) -> None:
        self._counterparts = counterparts
        self._old = _PortContext(old, counterparts.source)
        self._new = _PortContext(new, counterparts.target)
        self._translated_rules = list(self._translate(self._old.rules))
        network = self._new.network
        self._owns_both_networks = not (self._old.network.owner or network.owner)
        subject = f"its port {new.id}" if new.id in counterparts.target.table(Port) else "its port"
        self._port_title = f"{subject} in {network.name or network.identity!r}"

    def exposures(self) -> Iterator[str]:
        """Yield each difference that lets the new port send or receive more traffic than the old port."""
        old, new = self._old, self._new
        if old.port.port_security_enabled:
            yield from self._firewall_exposures()
        if new.is_enabled and not old.is_enabled:
            yield f"{self._port_title} is enabled, and was not"
        for version in set(map(ip_version, new.port.addresses)) - set(map(ip_version, old.port.addresses)):
            yield f"{self._port_title} has an IPv{version} address, and had none"
        if _openness(new.network) > _openness(old.network):
            yield f"{new.network.title} is open to more projects or hosts than {old.network.name!r} was"
        if self._owns_both_networks and new.routing > old.routing:
            yield self._describe_routing()
        if gained := self._rerouted_subnets(is_gained=True):
            yield f"a router connects {new.network.title} to {listed(gained)}, and did not before"
        floating_addresses = [floating.floating_ip_address for floating in new.topology.floating_ips(new.port)]
        if len(floating_addresses) > len(old.topology.floating_ips(old.port)):
            yield f"{self._port_title} has the floating IP {listed(floating_addresses)}"

    def missing(self) -> Iterator[str]:
        """Yield the security group `default` as a missing prerequisite, if it is untouched and lacks old rules.

        The server must wait for those rules: once a port uses that group, no later run may change it.
        """
        for old in self._old.groups:
            new = self._counterparts.find(Group, old.id)
            if new is None or not new.is_untouched or self._counterparts.map_entry(old):
                continue
            if uncovered_rules(self._translate(old.rules), new.rules):
                yield f"{new.title} with its old rules"

    def notes(self) -> Iterator[str]:
        """Yield the differences that are only noted, and don't keep the server from being restored."""
        old, new = self._old.port, self._new.port
        title = self._port_title
        if len(new.addresses) > len(old.addresses):
            yield f"{title} has more addresses than before"
        if new.mac_address != old.mac_address:
            yield f"{title} does not keep its MAC address {old.mac_address}"
        yield from self._firewall_notes()
        if pairs := _extra_pairs(old, new):
            yield f"{title} lacks the address pairs {listed(pairs)}"
        elif len(self._new.topology.virtual_ports(new)) < len(self._old.topology.virtual_ports(old)):
            yield f"no free port reserves the virtual address of {title}"
        if new.vnic_type != old.vnic_type:
            yield f"{title} has the type {new.vnic_type}: it had {old.vnic_type}"
        elif new.vnic_type != "normal":
            yield f"{title} has the type {new.vnic_type}: a host must offer that"
        if old.admin_state_up and not new.admin_state_up:
            yield f"{title} is disabled"
        yield from _lost_features(title, old, new)
        for group in self._old.groups:
            yield from _lost_features(group.title, group, self._counterparts.find(Group, group.id))
        yield from self._network_notes()

    def _firewall_exposures(self) -> Iterator[str]:
        if not self._new.port.port_security_enabled:
            yield f"{self._port_title} has no port security, and so no firewall"
            return
        for group in self._new.groups:
            if group.owner == UNKNOWN_OWNER:
                yield f"{self._port_title} has {group.title}, whose rules the project can't read"
            if added := uncovered_rules(group.rules, self._translated_rules):
                yield f"{group.title} also allows {self._describe_rules(added)}"
            if group.stateful and not self._old.is_stateful:
                yield f"{group.title} is stateful, and was not"
        if pairs := _extra_pairs(self._new.port, self._old.port):
            yield f"{self._port_title} also has the address pairs {listed(pairs)}"

    def _firewall_notes(self) -> Iterator[str]:
        old, new = self._old, self._new
        if new.port.port_security_enabled and not old.port.port_security_enabled:
            yield f"{self._port_title} has port security, and had none: only what its groups allow passes"
        elif new.port.port_security_enabled:
            if removed := uncovered_rules(self._translated_rules, new.rules):
                yield f"the security groups of {self._port_title} no longer allow {self._describe_rules(removed)}"
            if old.is_stateful:
                yield from (f"{group.title} is stateless, and was not" for group in new.groups if not group.stateful)
        expected_ids = set()
        for group in old.groups:
            if counterpart := self._counterparts.find(Group, group.id):
                expected_ids.add(counterpart.id)
                if not are_same_rules(counterpart.rules, self._translate(group.rules)):
                    yield f"{counterpart.title} has other rules than before"
        if new.port.port_security_enabled and set(new.port.security_groups) != expected_ids:
            yield f"{self._port_title} has other security groups than before"

    def _network_notes(self) -> Iterator[str]:
        old, new = self._old.network, self._new.network
        if old.mtu != new.mtu:
            yield f"{new.title} has the MTU {new.mtu}, and had {old.mtu}"
        if old.admin_state_up and not new.admin_state_up:
            yield f"{new.title} is disabled"
        if not self._owns_both_networks:
            return
        if old.shared_with and not new.shared_with:
            yield f"{new.title} is no longer shared with {listed(old.shared_with)}"
        yield from _lost_features(new.title, old, new)
        for subnet in self._old.topology.subnets(old.id):
            counterpart = self._counterparts.find_subnet(subnet)
            if counterpart is None:
                yield f"{new.title} lacks {subnet.title}"
                continue
            yield from _lost_features(subnet.title, subnet, counterpart)
            if changed := [name for name in _SUBNET_SETTINGS if getattr(subnet, name) != getattr(counterpart, name)]:
                yield f"{subnet.title} differs in {listed(changed)}"
        yield from self._router_notes()

    def _router_notes(self) -> Iterator[str]:
        old, new = self._old, self._new
        if new.routing < old.routing:
            yield self._describe_routing()
        elif len(new.routers) < len(old.routers):
            yield f"{new.network.title} has fewer routers than before"
        if lost := self._rerouted_subnets(is_gained=False):
            yield f"no router connects {new.network.title} to {listed(lost)} any longer"
        new_routes = {route for router in new.routers for route in router.routes}
        for router in old.routers:
            yield from _lost_features(router.title, router, self._counterparts.find(Router, router.id))
            if destinations := sorted(route.destination for route in set(router.routes) - new_routes):
                yield f"{router.title} lacks its routes to {listed(destinations)}"

    def _rerouted_subnets(self, *, is_gained: bool) -> list[str]:
        """Return the titles of the subnets that the port's routers have gained, or without `is_gained` have lost.

        Only subnets that exist in both zones count, and only if the port has a router in both zones.
        """
        if not (self._owns_both_networks and self._old.routers and self._new.routers):
            return []
        routed_before = self._old.routed_subnet_ids()
        routed_now = self._new.routed_subnet_ids()
        titles = []
        for old in self._old.topology.all(Subnet):
            was_routed = old.id in routed_before
            if was_routed == is_gained:
                continue
            new = self._counterparts.find_subnet(old)
            if new and (new.id in routed_now) != was_routed:
                titles.append(old.title)
        return sorted(titles)

    def _translate(self, old_rules: Iterable[Rule]) -> Iterator[Rule]:
        """Yield the rules with each remote group replaced by its counterpart, if it has a counterpart."""
        for rule in old_rules:
            remote = self._counterparts.find(Group, rule.remote_group_id) if rule.remote_group_id else None
            yield replace(rule, remote_group_id=remote.id) if remote else rule

    def _describe_rules(self, rules: list[Rule]) -> str:
        return describe_rules(rules, self._old.topology.table(Group) | self._new.topology.table(Group))

    def _describe_routing(self) -> str:
        old, new = self._old, self._new
        return f"{new.network.title} has {_ROUTING_PHRASES[new.routing]}, and had {_ROUTING_PHRASES[old.routing]}"


def _lost_features(title: str, old: Resource, new: Resource | None) -> Iterator[str]:
    """Yield a note if the old resource had features that no restore recreates, and that the new resource lacks."""
    present = new.lost if new else []
    if features := [feature for feature in old.lost if feature not in present]:
        yield f"{title} lacks its {listed(features)}"


def _extra_pairs(port: Port, other: Port) -> list[str]:
    """Return the addresses of the allowed address pairs that `port` has and `other` lacks in either spelling."""
    present = {pair.with_prefix() for pair in other.allowed_address_pairs}
    return sorted(pair.ip_address for pair in set(port.allowed_address_pairs) if pair.with_prefix() not in present)


def _routing_of(router: Router) -> _Routing:
    if not router.admin_state_up:
        return _Routing.NONE
    if not router.gateway:
        return _Routing.INTERNAL
    return _Routing.SNAT if router.has_snat else _Routing.DIRECT


def _openness(network: Network) -> tuple[bool, bool, int]:
    """Return a sort key that is higher for a network that is open to more hosts or projects.

    Projects are only counted, because the two zones may have different IDs for them.
    """
    if "*" in network.shared_with:
        return network.is_external, True, 0
    other_projects_min = 1 if network.owner else 0
    return network.is_external, False, max(len(network.shared_with), other_projects_min)
