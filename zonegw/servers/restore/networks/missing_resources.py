"""Plans the resources that give the target a counterpart of each source resource, for dry runs and real runs."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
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
from zonegw.servers.restore.networks.counterparts import Counterparts, NoCounterpart
from zonegw.servers.restore.networks.firewall import are_same_rules

NEW = "new:"
"""The prefix of the placeholder ID of a resource that is planned, and does not exist yet."""


@dataclass
class ResourcePlan:
    """The resources that a restore must create or finish in one project, and the prerequisites that it can't create."""

    resources: list[Resource] = field(default_factory=list)
    """The resources in the order of their creation. They refer to each other by their IDs in the target."""
    missing: list[str] = field(default_factory=list)
    """A noun phrase for each thing that the operator must supply first."""


def plan_counterpart(old: R, **fields: Any) -> R:
    """Return a copy of a source resource that has a placeholder ID, and the given `fields`."""
    return replace(old, id=NEW + old.identity, origin=old.identity, is_unfinished=False, lost=[], **fields)


def is_planned(resource: Resource) -> bool:
    """Return whether the resource has a placeholder ID from `plan_counterpart`, and so must be created."""
    return resource.id.startswith(NEW)


def plan_missing_resources(part: Topology, counterparts: Counterparts) -> ResourcePlan:
    """Plan the resources that the target lacks for this `part` of the source, and add them to `counterparts.target`."""
    return _ResourcePlanner(part, counterparts).plan()


class _ResourcePlanner:
    """Plans the missing counterparts of a part of the source, each after the resources that it depends on."""

    def __init__(self, part: Topology, counterparts: Counterparts) -> None:
        self._part = part
        self._counterparts = counterparts
        self._target = counterparts.target
        self._result = ResourcePlan()

    def plan(self) -> ResourcePlan:
        for network in self._part.all(Network):
            if new_network := self._pending_counterpart(network):
                self._add(replace(new_network, shared_with=[]))
            self._plan_subnets(network)
        self._plan_security_groups()
        for router in self._part.all(Router):
            with self._recording_missing():
                self._plan_router(router)
        for port in self._part.all(Port):
            if not port.device:
                with self._recording_missing():
                    self._plan_virtual_port(port)
        for group in sorted(self._part.all(ServerGroup), key=lambda group: group.rank):
            if new_group := self._pending_counterpart(group):
                self._add(new_group)
        return self._result

    @contextmanager
    def _recording_missing(self) -> Iterator[None]:
        """Catch NoCounterpart, and record its message as a missing prerequisite."""
        try:
            yield
        except NoCounterpart as error:
            self._result.missing.append(str(error))

    def _add(self, resource: Resource) -> None:
        self._target.add(resource)
        self._result.resources.append(resource)

    def _pending_counterpart(self, old: R) -> R | None:
        """Return the counterpart that the restore must create or finish, or None if it need not or may not do so."""
        try:
            existing = self._counterparts.require(type(old), old.id)
        except NoCounterpart as error:
            return plan_counterpart(old) if error.is_creatable else None
        if existing is None or existing.owner or self._counterparts.map_entry(old):
            return None
        may_change = existing.is_unfinished or (isinstance(existing, Group) and existing.is_untouched)
        return replace(plan_counterpart(old), id=existing.id) if may_change else None

    def _plan_subnets(self, old_network: Network) -> None:
        network = self._counterparts.find(Network, old_network.id)
        if network is None or network.owner:
            return
        subnets = self._target.subnets(network.id)
        if not network.origin and not all(subnet.origin for subnet in subnets):
            return  # a further subnet would change a network that the operator has prepared
        for old in self._part.subnets(old_network.id):
            new = plan_counterpart(old, network_id=network.id)
            existing = self._counterparts.find_subnet(old)
            if existing and existing.is_unfinished:
                self._add(replace(new, id=existing.id))
            elif not any(old.overlaps(subnet) for subnet in subnets):
                self._add(new)

    def _plan_security_groups(self) -> None:
        untouched = {group.id: group for group in self._target.all(Group) if group.is_untouched}
        pending = [group for group in map(self._pending_counterpart, self._part.all(Group)) if group]
        for group in pending:  # a rule can name any of these groups
            self._target.add(group)
        for group in pending:
            rules = list(self._translate_rules(group))
            existing = untouched.get(group.id)
            if existing and existing.stateful == group.stateful and are_same_rules(existing.rules, rules):
                self._target.add(replace(existing, is_untouched=False))
                continue
            missing = list(self._missing_remote_groups(group))
            self._result.missing += missing
            # The group stays unfinished if it lacks rules, so that a later run may add them.
            self._add(replace(group, rules=rules, is_untouched=False, is_unfinished=bool(missing)))

    def _translate_rules(self, group: Group) -> Iterator[Rule]:
        """Yield the group's rules with the target's IDs, except those whose remote group has no counterpart."""
        for rule in group.rules:
            if not rule.remote_group_id:
                yield rule
            elif remote := self._counterparts.find(Group, rule.remote_group_id):
                yield replace(rule, remote_group_id=remote.id)

    def _missing_remote_groups(self, group: Group) -> Iterator[str]:
        for _, remote_id in group.references():
            try:
                self._counterparts.require(Group, remote_id)
            except NoCounterpart as error:
                yield str(error)

    def _plan_router(self, old: Router) -> None:
        """Plan a router of the project, and its missing interfaces. Raises NoCounterpart."""
        if old.owner:
            return
        interfaces = self._part.router_interfaces(old.id)
        subnets = []
        attachable = []
        for interface in interfaces:
            if subnet := self._counterparts.find_subnet(self._part.table(Subnet)[interface.subnet_id]):
                subnets.append(subnet)
                if self._can_attach(interface, subnet):
                    attachable.append((interface, subnet))
        new = self._pending_counterpart(old)
        is_begun = new is not None and not is_planned(new)
        if interfaces and not attachable and not is_begun:
            return
        if new:
            routes = [route for route in old.routes if any(subnet.has(route.nexthop) for subnet in subnets)]
            self._add(replace(new, gateway=self._gateway_for(old), has_snat=True, routes=routes))
        router = self._counterparts.require(Router, old.id)
        for interface, subnet in attachable:
            if router and (router.origin or subnet.origin):  # if the operator has prepared both, they stay apart
                self._plan_interface(interface, router, subnet)

    def _gateway_for(self, old: Router) -> str:
        """Return the ID of the new router's external network, or "" if it gets none. Raises NoCounterpart."""
        network = self._counterparts.require(Network, old.gateway) if old.gateway else None
        if network and not network.is_external:
            raise NoCounterpart(f"an external network for {old.title}: {network.name!r} is not external")
        return network.id if network else ""

    def _plan_interface(self, old: Interface, router: Router, subnet: Subnet) -> None:
        # A prepared router may still have the subnet of a network that the tenant has since replaced.
        for interface in self._target.router_interfaces(router.id):
            attached = self._target.table(Subnet)[interface.subnet_id]
            if attached.id != subnet.id and attached.overlaps(subnet):
                network = self._target.table(Network)[attached.network_id]
                self._result.missing.append(
                    f"an interface of {router.title} in {subnet.title} (detach {network.title}, which overlaps)"
                )
                return
        self._add(plan_counterpart(old, router_id=router.id, subnet_id=subnet.id))

    def _can_attach(self, old: Interface, subnet: Subnet) -> bool:
        """Return whether the project owns the target's `subnet`, and the interface's address is available there."""
        if subnet.owner or any(other.address == old.address for other in self._target.subnet_interfaces(subnet.id)):
            return False
        # A killed run may have left the port that it created for this interface.
        return all(port.origin == old.id for port in self._target.ports_with(subnet.network_id, [old.address]))

    def _plan_virtual_port(self, old: Port) -> None:
        """Plan the free port that reserves a virtual address, unless the address is taken. Raises NoCounterpart."""
        network = self._counterparts.find(Network, old.network_id)
        if network is None or network.owner:
            return
        subnets = self._target.subnets(network.id)
        addresses = [address for address in old.addresses if any(subnet.has(address) for subnet in subnets)]
        holders = self._target.ports_with(network.id, old.addresses)
        if addresses and all(port.is_unfinished and port.origin == old.identity for port in holders):
            groups = [self._counterparts.require(Group, group_id) for group_id in old.security_groups]
            group_ids = [group.id for group in groups if group]
            new = plan_counterpart(old, network_id=network.id, addresses=addresses, security_groups=group_ids)
            self._add(replace(new, id=holders[0].id) if holders else new)
