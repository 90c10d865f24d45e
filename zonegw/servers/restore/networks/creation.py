"""Creates planned resources in a project, with a member's rights.

The request that creates a Neutron resource also puts the restore's mark into its description. If the resource needs
further requests, the mark says that it is unfinished until the last of them. So a later run can continue a killed run.
"""

from collections.abc import Sequence
from contextlib import suppress
from functools import cached_property
from typing import TypeVar

from msgspec.structs import replace

from zonegw.openstack_client.service import Token
from zonegw.servers.adapters.client import Fields
from zonegw.servers.adapters.cloud import Cloud
from zonegw.servers.adapters.inventory import FUTURE_DEFAULT, rank_server_groups
from zonegw.servers.adapters.neutron_records import (
    NeutronFloatingIp,
    NeutronGroup,
    NeutronNetwork,
    NeutronPort,
    NeutronResource,
    NeutronRouter,
    NeutronRule,
    NeutronSubnet,
)
from zonegw.servers.errors import Refused, ServerError
from zonegw.servers.model.topology import (
    FloatingIp,
    Group,
    Interface,
    Network,
    Port,
    Resource,
    Router,
    ServerGroup,
    Subnet,
    Topology,
    ip_version,
    parse_mark,
)
from zonegw.servers.restore.networks.firewall import normalise_rule
from zonegw.servers.restore.networks.missing_resources import NEW, is_planned

N = TypeVar("N", bound=NeutronResource)

_NEUTRON_KINDS: dict[type[Resource], type[NeutronResource]] = {
    Network: NeutronNetwork,
    Subnet: NeutronSubnet,
    Router: NeutronRouter,
    Group: NeutronGroup,
    Port: NeutronPort,
    FloatingIp: NeutronFloatingIp,
}
QUOTA_NAMES = {kind: neutron_kind.noun for kind, neutron_kind in _NEUTRON_KINDS.items()}
"""The name of Neutron's quota for each type of resource that has its own quota."""


class Creator:
    """Creates one project's planned resources, and finishes those that an earlier run has begun.

    `target` is the project's topology, including the planned resources. Methods raise ServerError.
    """

    def __init__(self, cloud: Cloud, project: str, target: Topology) -> None:
        self._cloud = cloud
        self._neutron = cloud.neutron
        self._project = project
        self._target = target
        self._real_ids: dict[str, str] = {}

    def create_all(self, resources: Sequence[Resource]) -> dict[str, str]:
        """Create or finish the resources, and return the error messages by their planned IDs.

        A failure stops only the resources that depend on the failed resource.
        """
        errors: dict[str, str] = {}
        # Rules can name any group, and routes need their router's interfaces, so all resources are begun first.
        for step in (self._begin, self._finish):
            for resource in resources:
                if resource.id in errors:
                    continue
                try:
                    step(resource)
                except ServerError as error:
                    errors[resource.id] = str(error)
                    if isinstance(resource, Interface):
                        errors.setdefault(resource.router_id, f"it lacks its {resource.title}")
        return errors

    def ensure_port(self, port: Port, temporary_address: str | None = None) -> str:
        """Create the port unless it exists, and return its ID.

        With a `temporary_address`, the port stays unfinished until `remove_temporary_address`.
        """
        if is_planned(port):
            self._begin(port)
        if temporary_address:
            fixed_ips = self._fixed_ips(port.network_id, [temporary_address])
            self._update(port, {"fixed_ips": fixed_ips, "description": port.marked_description(is_unfinished=True)})
        elif is_planned(port) or port.is_unfinished:
            self._finish(replace(port, is_unfinished=False))
        return self._real_id(port.id)

    def remove_temporary_address(self, port: Port) -> None:
        """Remove the address that the port needed only for Nova's check of the request, and finish the port."""
        self._update(port, {"fixed_ips": []})
        self._finish(replace(port, id=self._real_id(port.id), is_unfinished=False))

    def delete_free_ports(self, ports: Sequence[Port]) -> None:
        """Delete each port of the project that has the same mark as one of `ports`, and that no device uses."""
        for port in ports:
            for record in self._list_marked(NeutronPort, port):
                if not record.device:
                    self._neutron.delete(NeutronPort, record.id, self._token())

    def assign_floating_ip(self, floating: FloatingIp) -> str:
        """Assign the floating IP to its port, and return its address. It is allocated unless it exists."""
        port_id = self._real_id(floating.port_id)
        fields = {"port_id": port_id}
        if "/" not in floating.fixed_ip_address:
            fields["fixed_ip_address"] = floating.fixed_ip_address
        if is_planned(floating):
            fields["floating_network_id"] = floating.floating_network_id
            record = self._create(NeutronFloatingIp, floating, fields, port_id=port_id)
        else:
            record = self._neutron.update(NeutronFloatingIp, floating.id, fields, self._token())
        if is_planned(floating) or floating.is_unfinished:
            self._finish(replace(floating, is_unfinished=False))
        return record.floating_ip_address

    # The two steps for each resource.

    def _begin(self, resource: Resource) -> None:
        """Create a planned resource. An existing security group is marked as unfinished, before its rules change."""
        if not is_planned(resource):
            if isinstance(resource, Group):
                description = resource.marked_description(is_unfinished=True)
                self._update(resource, {"description": description, **self._statefulness(resource)})
            return
        match resource:
            case Network():
                self._create_network(resource)
            case Subnet():
                self._create_subnet(resource)
            case Group():
                self._create(NeutronGroup, resource, {"name": resource.name, **self._statefulness(resource)})
            case Router():
                self._create_router(resource)
            case Interface():
                self._create_interface(resource)
            case Port():
                self._create_port(resource)
            case ServerGroup():
                self._create_server_group(resource)

    def _finish(self, resource: Resource) -> None:
        """Set the resource's rules, tags and routes, and mark it as finished.

        A security group that the plan leaves unfinished gets only its rules.
        """
        if isinstance(resource, Group):
            self._set_rules(resource)
        kind = _NEUTRON_KINDS.get(type(resource))
        if kind is None or resource.is_unfinished:
            return
        if resource.tags:
            self._neutron.set_tags(kind, self._real_id(resource.id), resource.tags, self._token())
        if _takes_several_requests(resource) or not is_planned(resource):
            fields: dict[str, object] = {"description": resource.marked_description()}
            if isinstance(resource, Router) and resource.routes:
                fields["routes"] = resource.routes
            self._update(resource, fields)

    # The requests for each type.

    def _create_network(self, network: Network) -> None:
        fields = _fields_of(network, "name", "admin_state_up")
        if not network.port_security_enabled:
            fields["port_security_enabled"] = False
        mtu = {"mtu": network.mtu} if network.mtu else {}
        try:
            self._create(NeutronNetwork, network, fields | mtu)
        except Refused as error:
            if error.status != 400:
                raise
            # The MTU may exceed this zone's maximum, which no API shows. The next plan notes the difference.
            self._create(NeutronNetwork, network, fields)

    def _create_subnet(self, subnet: Subnet) -> None:
        fields = _fields_of(
            subnet, "name", "cidr", "gateway_ip", "allocation_pools", "enable_dhcp", "dns_nameservers", "host_routes"
        )
        fields |= _nonempty_fields_of(subnet, "ipv6_address_mode", "ipv6_ra_mode")
        fields["network_id"] = self._real_id(subnet.network_id)
        fields["ip_version"] = ip_version(subnet.cidr)
        self._create(NeutronSubnet, subnet, fields)

    def _create_router(self, router: Router) -> None:
        fields = _fields_of(router, "name", "admin_state_up")
        if router.gateway:
            fields["external_gateway_info"] = {"network_id": router.gateway}
        self._create(NeutronRouter, router, fields)

    def _create_interface(self, interface: Interface) -> None:
        """Attach a router to a subnet. Any address other than the subnet's gateway address needs a port first."""
        subnet = self._target.table(Subnet)[interface.subnet_id]
        router_id = self._real_id(interface.router_id)
        fields = {"subnet_id": self._real_id(subnet.id)}
        if interface.address != subnet.gateway_ip:
            port = Port(
                id=interface.id,
                origin=interface.origin,
                network_id=subnet.network_id,
                addresses=[interface.address],
                port_security_enabled=False,
            )
            leftovers = self._list_marked(NeutronPort, port, network_id=self._real_id(subnet.network_id))
            fields = {"port_id": leftovers[0].id if leftovers else self.ensure_port(port)}
        self._neutron.add_router_interface(router_id, fields, self._token())

    def _statefulness(self, group: Group) -> Fields:
        """Return the group's request field `stateful`, so that no default of the zone applies.

        A Neutron that has only stateful groups refuses the field, so there it is left out for a stateful group.
        """
        if group.stateful and not self._supports_stateless_groups:
            return {}
        return {"stateful": group.stateful}

    @cached_property
    def _supports_stateless_groups(self) -> bool:
        return self._neutron.has_extension("stateful-security-group")

    def _set_rules(self, group: Group) -> None:
        """Give the security group exactly its planned rules. This also deletes unwanted default rules of Neutron."""
        group_id = self._real_id(group.id)
        rules = [
            replace(rule, remote_group_id=self._real_id(rule.remote_group_id)) if rule.remote_group_id else rule
            for rule in group.rules
        ]
        missing = {normalise_rule(rule): rule for rule in rules}
        for existing in self._neutron.list_rules(group_id, self._token()):
            rule = normalise_rule(existing.to_rule())
            if rule in missing and not existing.remote_address_group_id:
                del missing[rule]
            else:
                self._neutron.delete(NeutronRule, existing.id, self._token())
        if missing:
            self._neutron.create_rules(group_id, missing.values(), self._token())

    def _create_port(self, port: Port) -> None:
        network = self._target.table(Network)[port.network_id]
        network_id = self._real_id(network.id)
        fields = _fields_of(port, "name", "admin_state_up")
        fields["network_id"] = network_id
        fields["security_groups"] = [self._real_id(group_id) for group_id in port.security_groups]
        # In another project's network, Neutron's policy refuses some fields even if they have their default values.
        fields |= _nonempty_fields_of(port, "mac_address", "allowed_address_pairs")
        if port.port_security_enabled != network.port_security_enabled:
            fields["port_security_enabled"] = port.port_security_enabled
        if port.vnic_type != "normal":
            fields["binding:vnic_type"] = port.vnic_type
        versions = sorted({ip_version(subnet.cidr) for subnet in self._target.subnets(network.id)})
        has_one_address_per_version = port.addresses and sorted(map(ip_version, port.addresses)) == versions
        # Without `fixed_ips`, Neutron finds a subnet that has free addresses, and is in the host's segment.
        if not (network.owner and has_one_address_per_version):
            fields["fixed_ips"] = self._fixed_ips(network.id, port.addresses)
        self._create(NeutronPort, port, fields, network_id=network_id)

    def _fixed_ips(self, network_id: str, addresses: list[str]) -> list[Fields]:
        """Return a port's `fixed_ips` for the planned addresses. For a subnet's range, Neutron chooses the address."""
        fixed_ips: list[Fields] = []
        for address in addresses:
            for subnet in self._target.subnets(network_id):
                if address == subnet.cidr or (subnet.is_automatic and subnet.has(address)):
                    fixed_ips.append({"subnet_id": self._real_id(subnet.id)})
                elif subnet.has(address):
                    fixed_ips.append({"subnet_id": self._real_id(subnet.id), "ip_address": address})
        return fixed_ips

    def _create_server_group(self, group: ServerGroup) -> None:
        """Create the server group, unless another run has done so since the plan was made."""
        nova = self._cloud.nova
        for existing in rank_server_groups(nova.list_server_groups(self._token())):
            if (existing.name, existing.policy, existing.rank) == (group.name, group.policy, group.rank):
                return
        nova.create_server_group(group.name, group.policy, group.rules, self._token())

    # The requests for any type.

    def _create(self, kind: type[N], resource: Resource, fields: Fields, **filters: str) -> N:
        """Create the resource with its mark, delete unused duplicates that match `filters`, and return its record.

        Neutron has no idempotency key, and a request of a killed or concurrent run may take effect after this run's
        plan was made. So all runs keep the oldest marked resource that their plan has not seen.
        """
        description = resource.marked_description(is_unfinished=_takes_several_requests(resource))
        failure = ServerError(f"its new {resource.title} was deleted by another client: repeat the command")
        try:
            self._neutron.create(kind, {**fields, "description": description}, self._token())
        except Refused as error:
            failure = error
        known = self._target.table(type(resource))
        created = [record for record in self._list_marked(kind, resource, **filters) if record.id not in known]
        if not created:
            raise failure
        oldest, *duplicates = created
        for duplicate in duplicates:
            # Neutron refuses to delete other resources that are in use, but would delete a server's port.
            if not (isinstance(duplicate, NeutronPort) and duplicate.device_id):
                with suppress(Refused):
                    self._neutron.delete(kind, duplicate.id, self._token())
        self._real_ids[resource.id] = oldest.id
        return oldest

    def _list_marked(self, kind: type[N], resource: Resource, **filters: str) -> list[N]:
        """Return the project's records that have the resource's mark, finished or not, with the oldest first."""
        descriptions = [resource.marked_description(), resource.marked_description(is_unfinished=True)]
        records = self._neutron.list_all(kind, project_id=self._project, description=descriptions, **filters)
        marked = [record for record in records if parse_mark(record.description).origin == resource.identity]
        return sorted(marked, key=lambda record: (record.created_at, record.id))

    def _update(self, resource: Resource, fields: Fields) -> None:
        self._neutron.update(_NEUTRON_KINDS[type(resource)], self._real_id(resource.id), fields, self._token())

    def _real_id(self, planned_id: str) -> str:
        """Return Neutron's ID for an ID in the plan. For FUTURE_DEFAULT, this creates the security group `default`."""
        if planned_id not in self._real_ids:
            if planned_id.startswith(NEW):
                raise ServerError("it needs another resource that could not be created")
            if planned_id == FUTURE_DEFAULT:
                self._real_ids[planned_id] = self._neutron.ensure_default_group(self._token())
        return self._real_ids.get(planned_id, planned_id)

    def _token(self) -> Token:
        return self._cloud.keystone.member_token(self._project)


def _fields_of(resource: Resource, *names: str) -> dict[str, object]:
    return {name: getattr(resource, name) for name in names}


def _nonempty_fields_of(resource: Resource, *names: str) -> dict[str, object]:
    return {name: value for name, value in _fields_of(resource, *names).items() if value}


def _takes_several_requests(resource: Resource) -> bool:
    return bool(resource.tags) or isinstance(resource, Group | Router)
