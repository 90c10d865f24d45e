"""Decides what to create so that the target has a twin of each resource. The plan and the real run both call it."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from ipaddress import ip_network
from typing import Any

from msgspec.structs import replace

from zonegw.servers.model.topology import (
    Group,
    Interface,
    Network,
    Port,
    R,
    Resource,
    Router,
    Rule,
    ServerGroup,
    Subnet,
    Topology,
)
from zonegw.servers.restore.networks.counterparts import NoTwin, Twins
from zonegw.servers.restore.networks.firewall import normal

NEW = "new:"
"""Begins the ID of a resource that is only planned."""


@dataclass
class Lacking:
    """`resources` are to be created in this order; those without NEW exist, and are to be finished. They refer to the
    target's IDs. `missing` is what the operator must supply first."""

    resources: list[Resource] = field(default_factory=list)
    missing: list[str] = field(default_factory=list)


def planned(old: R, **fields: Any) -> R:
    return replace(old, id=NEW + old.identity, origin=old.identity, is_unfinished=False, lost=[], **fields)


def supply(part: Topology, twins: Twins) -> Lacking:
    """Return what the target lacks of this part of the source, and add that to `twins.target`."""
    return _Supply(part, twins).lacking


class _Supply:
    def __init__(self, part: Topology, twins: Twins) -> None:
        self._part, self._twins, self._target, self.lacking = part, twins, twins.target, Lacking()
        for network in part.all(Network):
            self._network(network)
        self._groups()
        for router in part.all(Router):
            with self._noting_missing():
                self._router(router)
        for port in part.all(Port):
            with self._noting_missing():
                self._virtual_port(port)
        for group in sorted(part.all(ServerGroup), key=lambda group: group.rank):
            if new := self._due(group):
                self._add(new)

    @contextmanager
    def _noting_missing(self) -> Iterator[None]:
        try:
            yield
        except NoTwin as error:
            self.lacking.missing.append(str(error))

    def _add(self, resource: Resource) -> None:
        self._target.add(resource)
        self.lacking.resources.append(resource)

    def _due(self, old: R) -> R | None:
        """The twin that is to be created or finished."""
        try:
            twin = self._twins.require(type(old), old.id)
        except NoTwin as error:
            return planned(old) if error.is_creatable else None
        if twin is None or twin.owner or self._twins.mapped(old):
            return None
        is_open = twin.is_unfinished or (isinstance(twin, Group) and twin.is_untouched)
        return replace(planned(old), id=twin.id) if is_open else None

    def _network(self, old: Network) -> None:
        if new := self._due(old):
            self._add(replace(new, shared_with=[]))
        if (network := self._twins.find(Network, old.id)) is None or network.owner:
            return
        # A further subnet would change a network that the operator has prepared.
        prepared = self._target.subnets(network.id)
        if not network.origin and not all(subnet.origin for subnet in prepared):
            return
        for subnet in self._part.subnets(old.id):
            if (twin := self._twins.subnet(subnet)) and twin.is_unfinished:
                self._add(replace(planned(subnet, network_id=network.id), id=twin.id))
            elif not any(ip_network(subnet.cidr).overlaps(ip_network(other.cidr)) for other in prepared):
                self._add(planned(subnet, network_id=network.id))

    def _groups(self) -> None:
        before = dict(self._target.table(Group))
        due = [new for old in self._part.all(Group) if (new := self._due(old))]
        for group in due:  # rules can name any of them
            self._target.add(group)
        for group in due:
            rules = list(self._rules(group))
            twin = before.get(group.id)
            is_equal = twin and (twin.stateful, {*map(normal, twin.rules)}) == (group.stateful, {*map(normal, rules)})
            if twin and twin.is_untouched and is_equal:
                self._target.add(replace(twin, is_untouched=False))
            else:
                self._add(replace(group, rules=rules, is_untouched=False, is_unfinished=not self._has_remotes(group)))

    def _rules(self, group: Group) -> Iterator[Rule]:
        for rule in group.rules:
            if not rule.remote_group_id:
                yield rule
            elif remote := self._twins.find(Group, rule.remote_group_id):
                yield replace(rule, remote_group_id=remote.id)

    def _has_remotes(self, group: Group) -> bool:
        """If not, the group stays unfinished, so that a later run may add its other rules."""
        count = len(self.lacking.missing)
        for _, key in group.references():
            with self._noting_missing():
                self._twins.require(Group, key)
        return count == len(self.lacking.missing)

    def _router(self, old: Router) -> None:
        links = [link for link in self._part.all(Interface) if link.router_id == old.id]
        subnets = [(link, self._twins.subnet(self._part.table(Subnet)[link.subnet_id])) for link in links]
        unserved = [(link, subnet) for link, subnet in subnets if subnet and self._is_free(subnet, link)]
        new = self._due(old)
        if old.owner or (links and not unserved and (new is None or new.id.startswith(NEW))):
            return
        if new:
            external = self._twins.require(Network, old.gateway) if old.gateway else None
            if external and not external.is_external:
                raise NoTwin(f"an external network for {old.title}: {external.name!r} is not external")
            reached = [subnet for _, subnet in subnets if subnet]
            routes = [route for route in old.routes if any(subnet.has(route.nexthop) for subnet in reached)]
            self._add(replace(new, gateway=external.id if external else "", has_snat=True, routes=routes))
        router = self._twins.require(Router, old.id)
        for link, subnet in unserved:
            if router and (router.origin or subnet.origin):
                with self._noting_missing():
                    self._check_overlap(router, subnet)
                    self._add(planned(link, router_id=router.id, subnet_id=subnet.id))

    def _check_overlap(self, router: Router, subnet: Subnet) -> None:
        """A prepared router may still have the subnet of a network that the tenant has since replaced."""
        for link in (link for link in self._target.all(Interface) if link.router_id == router.id):
            other = self._target.table(Subnet)[link.subnet_id]
            if other.id != subnet.id and ip_network(other.cidr).overlaps(ip_network(subnet.cidr)):
                network = self._target.table(Network)[other.network_id]
                raise NoTwin(
                    f"an interface of {router.title} in {subnet.title} (detach {network.title}, which overlaps)"
                )

    def _is_free(self, subnet: Subnet, link: Interface) -> bool:
        """A killed run may have left the interface's own port."""
        if subnet.owner or any(other.address == link.address for other in self._target.interfaces(subnet.id)):
            return False
        return all(port.origin == link.id for port in self._holders(subnet.network_id, [link.address]))

    def _holders(self, network: str, addresses: list[str]) -> list[Port]:
        return [
            port for port in self._target.all(Port) if port.network_id == network and {*port.addresses} & {*addresses}
        ]

    def _virtual_port(self, old: Port) -> None:
        if old.device or (network := self._twins.find(Network, old.network_id)) is None or network.owner:
            return
        subnets, holders = self._target.subnets(network.id), self._holders(network.id, old.addresses)
        addresses = [address for address in old.addresses if any(subnet.has(address) for subnet in subnets)]
        if addresses and all(port.is_unfinished and port.origin == old.identity for port in holders):
            groups = [group.id for key in old.security_groups if (group := self._twins.require(Group, key))]
            new = planned(old, network_id=network.id, addresses=addresses, security_groups=groups)
            self._add(replace(new, id=holders[0].id) if holders else new)
