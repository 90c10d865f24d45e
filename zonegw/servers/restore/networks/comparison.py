"""How a server's new port, with its network and its firewall, differs from the old one."""

from collections.abc import Iterable, Iterator

from msgspec.structs import replace

from raftreg.service.human_values import listed
from zonegw.servers.model.topology import (
    Group,
    Interface,
    Network,
    Pair,
    Port,
    Resource,
    Router,
    Rule,
    Subnet,
    Topology,
    family,
)
from zonegw.servers.restore.networks.counterparts import Twins
from zonegw.servers.restore.networks.firewall import beyond, normal, worded

_REACH = ("no router", "a router without a gateway", "a router with a gateway", "a router with a gateway without SNAT")
_SUBNET_SETTINGS = ("gateway_ip", "enable_dhcp", "dns_nameservers", "host_routes", "ipv6_address_mode", "ipv6_ra_mode")


class Comparison:
    """The methods yield clauses about the server."""

    def __init__(self, old: Port, new: Port, twins: Twins) -> None:
        self._old, self._new, self._twins = old, new, twins
        source, target = twins.source, twins.target
        self._old_network, self._network = source.table(Network)[old.network_id], target.table(Network)[new.network_id]
        self._old_groups = [source.table(Group)[key] for key in old.security_groups]
        self._groups = [target.table(Group)[key] for key in new.security_groups]
        self._old_rules = [self._translated(rule) for group in self._old_groups for rule in group.rules]
        self._old_routers, self._routers = _routers(source, old), _routers(target, new)
        self._are_own = not (self._old_network.owner or self._network.owner)
        name = self._network.name or self._network.identity
        self._port = f"its port {f'{new.id} ' * (new.id in target.table(Port))}in {name!r}"

    def exposures(self) -> Iterator[str]:
        """What the new port allows beyond the old one."""
        old, new, port, network = self._old, self._new, self._port, self._network
        if old.port_security_enabled and not new.port_security_enabled:
            yield f"{port} has no port security, and so no firewall"
        elif old.port_security_enabled:
            for group in self._groups:
                if group.owner == "unknown":
                    yield f"{port} has {group.title}, whose rules the project can't read"
                if more := beyond(group.rules, self._old_rules):
                    yield f"{group.title} also allows {self._worded(more)}"
                if group.stateful and not all(old_group.stateful for old_group in self._old_groups):
                    yield f"{group.title} is stateful, and was not"
            if pairs := {*new.allowed_address_pairs} - {*old.allowed_address_pairs}:
                yield f"{port} also has the address pairs {_worded_pairs(pairs)}"
        if (
            new.admin_state_up
            and network.admin_state_up
            and not (old.admin_state_up and self._old_network.admin_state_up)
        ):
            yield f"{port} is enabled, and was not"
        for version in {*map(family, new.addresses)} - {*map(family, old.addresses)}:
            yield f"{port} has an IPv{version} address, and had none"
        if _openness(network) > _openness(self._old_network):
            yield f"{network.title} is open to more projects or hosts than {self._old_network.name!r} was"
        if self._are_own and (reach := _reach(self._routers)) > _reach(self._old_routers):
            yield f"{network.title} has {_REACH[reach]}, and had {_REACH[_reach(self._old_routers)]}"
        if gained := self._rerouted(is_gained=True):
            yield f"a router connects {network.title} to {listed(gained)}, and did not before"
        if len(floating := self._twins.target.floating_ips(new)) > len(self._twins.source.floating_ips(old)):
            yield f"{port} has the floating IP {listed([row.floating_ip_address for row in floating])}"

    def missing(self) -> Iterator[str]:
        """Once a port uses the group `default`, no later run may give that group its old rules."""
        for group in self._old_groups:
            twin = self._twins.find(Group, group.id)
            if (
                twin
                and twin.is_untouched
                and not self._twins.mapped(group)
                and beyond(map(self._translated, group.rules), twin.rules)
            ):
                yield f"{twin.title} with its old rules"

    def losses(self) -> Iterator[str]:
        """All other differences."""
        old, new, port = self._old, self._new, self._port
        if len(new.addresses) > len(old.addresses):
            yield f"{port} has more addresses than before"
        if new.mac_address != old.mac_address:
            yield f"{port} does not keep its MAC address {old.mac_address}"
        if new.port_security_enabled and not old.port_security_enabled:
            yield f"{port} has port security, and had none: only what its groups allow passes"
        elif new.port_security_enabled:
            if fewer := beyond(self._old_rules, (rule for group in self._groups for rule in group.rules)):
                yield f"the security groups of {port} no longer allow {self._worded(fewer)}"
            if all(group.stateful for group in self._old_groups):
                yield from (f"{group.title} is stateless, and was not" for group in self._groups if not group.stateful)
        twins = [self._twins.find(Group, key) for key in old.security_groups]
        for group, twin in zip(self._old_groups, twins, strict=True):
            if twin and {*map(normal, twin.rules)} != {normal(self._translated(rule)) for rule in group.rules}:
                yield f"{twin.title} has other rules than before"
        if new.port_security_enabled and {twin.id for twin in twins if twin} != {*new.security_groups}:
            yield f"{port} has other security groups than before"
        if pairs := {*old.allowed_address_pairs} - {*new.allowed_address_pairs}:
            yield f"{port} lacks the address pairs {_worded_pairs(pairs)}"
        elif len(self._twins.target.virtual_ports(new)) < len(self._twins.source.virtual_ports(old)):
            yield f"no free port reserves the virtual address of {port}"
        if {old.vnic_type, new.vnic_type} != {"normal"}:
            was = "a host must offer that" if old.vnic_type == new.vnic_type else f"it had {old.vnic_type}"
            yield f"{port} has the type {new.vnic_type}: {was}"
        if old.admin_state_up and not new.admin_state_up:
            yield f"{port} is disabled"
        yield from _lost(port, old, new)
        for group in self._old_groups:
            yield from _lost(group.title, group, self._twins.find(Group, group.id))
        yield from self._network_losses()

    def _network_losses(self) -> Iterator[str]:
        old, new, twins = self._old_network, self._network, self._twins
        if old.mtu != new.mtu:
            yield f"{new.title} has the MTU {new.mtu}, and had {old.mtu}"
        if old.admin_state_up and not new.admin_state_up:
            yield f"{new.title} is disabled"
        if not self._are_own:
            return
        if old.shared_with and not new.shared_with:
            yield f"{new.title} is no longer shared with {listed(old.shared_with)}"
        yield from _lost(new.title, old, new)
        for subnet in twins.source.subnets(old.id):
            if (twin := twins.subnet(subnet)) is None:
                yield f"{new.title} lacks {subnet.title}"
                continue
            yield from _lost(subnet.title, subnet, twin)
            if fields := [name for name in _SUBNET_SETTINGS if getattr(subnet, name) != getattr(twin, name)]:
                yield f"{subnet.title} differs in {listed(fields)}"
        if (reach := _reach(self._routers)) < _reach(self._old_routers):
            yield f"{new.title} has {_REACH[reach]}, and had {_REACH[_reach(self._old_routers)]}"
        elif len(self._routers) < len(self._old_routers):
            yield f"{new.title} has fewer routers than before"
        if lost := self._rerouted(is_gained=False):
            yield f"no router connects {new.title} to {listed(lost)} any longer"
        for router in self._old_routers:
            yield from _lost(router.title, router, twins.find(Router, router.id))
            if routes := {*router.routes} - {route for other in self._routers for route in other.routes}:
                yield f"{router.title} lacks its routes to {listed(sorted(route.destination for route in routes))}"

    def _rerouted(self, *, is_gained: bool) -> list[str]:
        """The titles of the subnets that both zones have, and that the port's routers have gained, or else lost."""
        if not (self._are_own and self._old_routers and self._routers):
            return []
        twins = self._twins
        before, now = _attached(twins.source, self._old_routers), _attached(twins.target, self._routers)
        candidates = (subnet for subnet in twins.source.all(Subnet) if (subnet.id in before) != is_gained)
        return sorted(old.title for old in candidates if (twin := twins.subnet(old)) and (twin.id in now) == is_gained)

    def _translated(self, rule: Rule) -> Rule:
        twin = self._twins.find(Group, rule.remote_group_id) if rule.remote_group_id else None
        return replace(rule, remote_group_id=twin.id) if twin else rule

    def _worded(self, rules: list[Rule]) -> str:
        return worded(rules, self._twins.source.table(Group) | self._twins.target.table(Group))


def _lost(title: str, old: Resource, new: Resource | None) -> Iterator[str]:
    if features := [feature for feature in old.lost if not (new and feature in new.lost)]:
        yield f"{title} lacks its {listed(features)}"


def _worded_pairs(pairs: Iterable[Pair]) -> str:
    return listed(sorted(pair.ip_address for pair in pairs))


def _routers(topology: Topology, port: Port) -> list[Router]:
    return topology.routers(port.network_id, (address.partition("/")[0] for address in port.addresses))


def _attached(topology: Topology, routers: list[Router]) -> set[str]:
    """The IDs of the routers' subnets."""
    keys = {router.id for router in routers}
    return {link.subnet_id for link in topology.all(Interface) if link.router_id in keys}


def _reach(routers: list[Router]) -> int:
    """An index of _REACH."""
    enabled = (router for router in routers if router.admin_state_up)
    return max((1 if not router.gateway else 2 if router.has_snat else 3 for router in enabled), default=0)


def _openness(network: Network) -> tuple[bool, bool, int]:
    """Projects are only counted: the two zones may have different IDs for them."""
    is_public = "*" in network.shared_with
    return network.is_external, is_public, 0 if is_public else len(network.shared_with) or bool(network.owner)
