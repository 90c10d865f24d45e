"""Reads a project's topology from Neutron and Nova, as the operator. It changes nothing in that project."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from functools import cached_property

from msgspec.structs import asdict, replace

from zonegw.servers.adapters.cloud import Cloud
from zonegw.servers.adapters.neutron import PARENT_GROUP
from zonegw.servers.adapters.neutron_records import (
    NeutronFloatingIp,
    NeutronGroup,
    NeutronNetwork,
    NeutronPort,
    NeutronResource,
    NeutronRouter,
    NeutronRule,
    NeutronSubnet,
    RbacPolicy,
)
from zonegw.servers.adapters.nova_records import NovaServerGroup
from zonegw.servers.errors import ServerError
from zonegw.servers.model.topology import (
    UNKNOWN_OWNER,
    FloatingIp,
    Group,
    Interface,
    Network,
    Pair,
    Port,
    R,
    Resource,
    Router,
    Rule,
    ServerGroup,
    Subnet,
    Topology,
    ip_version,
    parse_mark,
)

FUTURE_DEFAULT = "default"
"""The placeholder ID of a project's security group `default` that Neutron has not created yet."""
# A read is repeated if resources were created or deleted between two of its lists.
_READS_MAX = 3
_SHARED = "access_as_shared"
_EXTERNAL = "access_as_external"


class Inventory:
    """Reads the topologies of projects. Methods raise ServerError.

    The zone's RBAC policies, default rules and server groups are read only once for each Inventory.
    """

    def __init__(self, cloud: Cloud) -> None:
        self._cloud = cloud
        self._neutron = cloud.neutron

    def read_topology(self, project: str) -> Topology:
        """Return the project's resources, the resources that are shared with it, and all ports in its networks."""
        for _ in range(_READS_MAX):
            topology = Topology(self._read_resources(project))
            for kind, resource_id in topology.dangling():
                if kind is Group:  # a port or rule can name a group that the project may not read
                    topology.add(Group(id=resource_id, owner=UNKNOWN_OWNER))
            if not topology.dangling():
                return topology
        raise ServerError("its project's networks changed while they were read: repeat the command")

    def _read_resources(self, project: str) -> Iterator[Resource]:
        neutron = self._neutron
        ports = neutron.list_all(NeutronPort, project_id=project)
        networks = neutron.list_all(NeutronNetwork, project_id=project)
        own_networks = {network.id for network in networks}
        attached_ports = neutron.list_by_ids(NeutronPort, "network_id", own_networks)
        ports += [port for port in attached_ports if port.project_id != project]
        floating_ips = neutron.list_all(NeutronFloatingIp, project_id=project)

        router_ports = [port for port in ports if port.is_router_interface]
        routers = neutron.list_all(NeutronRouter, project_id=project)
        foreign_routers = {port.device_id for port in router_ports} - {router.id for router in routers}
        routers += neutron.list_by_ids(NeutronRouter, "id", foreign_routers)

        usable_networks = self._shared_with(project, NeutronNetwork)
        usable_networks.update(port.network_id for port in ports)
        usable_networks.update(floating_ip.floating_network_id for floating_ip in floating_ips)
        usable_networks.update(filter(None, (router.external_gateway_info.network_id for router in routers)))
        networks += neutron.list_by_ids(NeutronNetwork, "id", usable_networks - own_networks)

        yield from (self._convert_network(network, project) for network in networks)
        for subnet in neutron.list_by_ids(NeutronSubnet, "network_id", [network.id for network in networks]):
            owner = project if subnet.network_id in own_networks else subnet.project_id
            yield _convert(Subnet, replace(subnet, project_id=owner), project)
        for router in routers:
            interfaces = [port for port in router_ports if port.device_id == router.id]
            yield from _convert_router(router, project, interfaces, own_networks)
        yield from self._read_groups(project, {group_id for port in ports for group_id in port.security_groups})
        forwarded = {rule.internal_ip_address for floating_ip in floating_ips for rule in floating_ip.port_forwardings}
        yield from (_convert_port(port, project, forwarded) for port in ports)
        yield from (_convert(FloatingIp, floating_ip, project) for floating_ip in floating_ips)
        yield from rank_server_groups(self._server_groups_by_project.get(project, ()))

    @cached_property
    def _grants(self) -> dict[tuple[str, str], dict[str, set[str]]]:
        """The projects that may use each shared resource: by resource type and RBAC action, and then by resource ID.

        Neutron's field `shared` can't replace this, because it describes only the caller's access.
        """
        grants: dict[tuple[str, str], dict[str, set[str]]] = defaultdict(dict)
        for policy in self._neutron.list_all(RbacPolicy):
            grants[policy.object_type, policy.action].setdefault(policy.object_id, set()).add(policy.target)
        return grants

    def _shared_with(self, project: str, kind: type[NeutronResource]) -> set[str]:
        """Return the IDs of the resources of this kind that RBAC policies offer the project as shared or external."""
        return {
            resource_id
            for action in (_SHARED, _EXTERNAL)
            for resource_id, projects in self._grants[kind.noun, action].items()
            if projects & {"*", project}
        }

    def _convert_network(self, network: NeutronNetwork, project: str) -> Network:
        users = self._grants[network.noun, _SHARED].get(network.id, set()) - {network.project_id}
        if network.project_id != project:  # the project must not learn who else uses a foreign network
            users &= {"*", project}
        return _convert(Network, network, project, shared_with=sorted(users))

    def _read_groups(self, project: str, used_ids: set[str]) -> Iterator[Group]:
        # A list creates the group `default` for the first project of its filter, so the operator's comes first.
        groups = self._neutron.list_all(NeutronGroup, project_id=[self._cloud.project, project])
        groups = [group for group in groups if group.project_id == project]
        if not any(group.name == "default" for group in groups):
            yield Group(id=FUTURE_DEFAULT, name="default", rules=self._default_rules, is_untouched=True)
        foreign_ids = self._shared_with(project, NeutronGroup) - {group.id for group in groups}
        for group in groups + self._neutron.list_by_ids(NeutronGroup, "id", foreign_ids):
            lost = []
            if any(rule.remote_address_group_id for rule in group.security_group_rules):
                lost.append("link to address groups")
            if group.project_id == project and group.id in self._grants[group.noun, _SHARED]:
                lost.append("sharing")
            rules = sorted(self._expand_rules(group.security_group_rules), key=str)
            is_untouched = group.name == "default" and group.is_unchanged and group.id not in used_ids
            yield _convert(Group, group, project, rules=rules, is_untouched=is_untouched, lost=lost)

    def _expand_rules(self, rules: Iterable[NeutronRule]) -> Iterator[Rule]:
        """Convert Neutron's rules. A rule with an address group becomes one rule for each range of its IP version."""
        for rule in rules:
            if not rule.remote_address_group_id:
                yield rule.to_rule()
                continue
            for cidr in self._neutron.list_address_ranges(rule.remote_address_group_id):
                if rule.ethertype == f"IPv{ip_version(cidr)}":
                    yield replace(rule, remote_ip_prefix=cidr).to_rule()

    @cached_property
    def _default_rules(self) -> list[Rule]:
        """The rules that Neutron will give a project's security group `default`."""
        return [
            replace(rule, remote_group_id=FUTURE_DEFAULT) if rule.remote_group_id == PARENT_GROUP else rule
            for rule in self._expand_rules(self._neutron.list_default_rules())
        ]

    @cached_property
    def _server_groups_by_project(self) -> dict[str, list[NovaServerGroup]]:
        groups = defaultdict(list)
        for group in self._cloud.nova.list_server_groups():  # Nova has no filter for a project
            groups[group.project_id].append(group)
        return groups


def rank_server_groups(groups: Iterable[NovaServerGroup]) -> Iterator[ServerGroup]:
    """Convert all server groups of one project, and number those with equal name and policy in the order of IDs."""
    counts: Counter[tuple[str, str]] = Counter()
    for group in sorted(groups, key=lambda group: group.id):
        rank = counts[group.name, group.policy]
        counts[group.name, group.policy] += 1
        yield ServerGroup(
            id=group.id, name=group.name, policy=group.policy, rules=group.rules, rank=rank, members=group.members
        )


def _convert(kind: type[R], record: NeutronResource, project: str, **overrides: object) -> R:
    """Convert Neutron's record to a resource of the project's topology. Fields with equal names are copied.

    A foreign resource loses its description and tags: they don't belong in this project's backups, and a restore mark
    in them can't be trusted.
    """
    fields = {name: value for name, value in asdict(record).items() if name in kind.__struct_fields__}
    if record.project_id == project:
        fields.update(parse_mark(record.description)._asdict(), lost=record.unrestorable_features())
    else:
        fields.update(owner=record.project_id or UNKNOWN_OWNER, description="", tags=[])
    fields.update(overrides)
    return kind(**fields)


def _convert_router(
    record: NeutronRouter, project: str, ports: list[NeutronPort], own_networks: set[str]
) -> Iterator[Resource]:
    """Yield the router, and an Interface for each address that its `ports` have in the project's own networks."""
    gateway = record.external_gateway_info
    router = _convert(Router, record, project, gateway=gateway.network_id, has_snat=gateway.enable_snat)
    own_ports = [port for port in ports if port.network_id in own_networks]
    lost = list(router.lost)
    if len(own_ports) < len(ports):
        lost.append("interface in another project's network")
    if len(record.external_gateways) > 1:
        lost.append("further gateways")
    yield replace(router, name="", routes=[]) if router.owner else replace(router, lost=lost)
    for port in own_ports:
        for fixed in port.fixed_ips:
            interface_id = f"{fixed.subnet_id}:{fixed.ip_address}"
            yield Interface(id=interface_id, router_id=router.id, subnet_id=fixed.subnet_id, address=fixed.ip_address)


def _convert_port(record: NeutronPort, project: str, forwarded_addresses: set[str]) -> Port:
    addresses = [fixed.ip_address for fixed in record.fixed_ips]
    pairs = sorted(
        Pair(pair.ip_address) if pair.mac_address == record.mac_address else pair
        for pair in record.allowed_address_pairs
    )
    port = _convert(Port, record, project, addresses=addresses, device=record.device, allowed_address_pairs=pairs)
    if forwarded_addresses.isdisjoint(addresses):
        return port
    return replace(port, lost=[*port.lost, "port forwarding"])
