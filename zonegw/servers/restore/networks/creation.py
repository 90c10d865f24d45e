"""Creates planned resources in a project, with a member's rights.

A resource has its mark from its first moment. If it takes several requests, the mark says `unfinished` until the last.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import msgspec
from msgspec.structs import asdict, replace

from zonegw.servers.adapters.inventory import FUTURE_DEFAULT, rule_in, server_groups_in
from zonegw.servers.cloud import NEUTRON, NOVA, Cloud, Document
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
    family,
    fields_in,
)
from zonegw.servers.restore.networks.firewall import normal
from zonegw.servers.restore.networks.missing_resources import NEW

NOUNS: dict[type[Resource], str] = {
    Network: "network", Subnet: "subnet", Router: "router", Group: "security_group", Port: "port",
    FloatingIp: "floatingip",
}  # fmt: skip
"""As in Neutron's requests and quotas."""
_SUBNET_FIELDS = ("name", "cidr", "gateway_ip", "allocation_pools", "enable_dhcp", "dns_nameservers", "host_routes")


def _collection(resource: Resource) -> str:
    return f"{NOUNS[type(resource)]}s".replace("_", "-")


def _fields(resource: Resource, *names: str) -> Document:
    return {name: msgspec.to_builtins(getattr(resource, name)) for name in names}


def _takes_several_requests(resource: Resource) -> bool:
    return bool(resource.tags) or isinstance(resource, Group | Router)


class Creator:
    """`target` is the project's topology with the planned resources. Methods raise ServerError."""

    def __init__(self, cloud: Cloud, project: str, target: Topology) -> None:
        self._cloud, self._project, self._target = cloud, project, target
        self._ids: dict[str, str] = {}

    def create_all(self, resources: Sequence[Resource]) -> dict[str, str]:
        """Return the errors by the resources' IDs. One stops only the resources that need it."""
        errors: dict[str, str] = {}
        steps: tuple[Callable[[Resource], None], ...] = self._begin, self._finish
        for step in steps:
            for resource in (resource for resource in resources if resource.id not in errors):
                try:
                    step(resource)
                except ServerError as error:
                    errors[resource.id] = str(error)
                    if isinstance(resource, Interface):
                        errors.setdefault(resource.router_id, f"it lacks its {resource.title}")
        return errors

    def port(self, port: Port, temporary_address: str | None = None) -> str:
        """Return the ID of a server's port, which is created unless it exists."""
        if port.id.startswith(NEW):
            self._begin(port)
        if temporary_address:
            fixed_ips = self._fixed_ips(port.network_id, [temporary_address])
            self._update(port, {"fixed_ips": fixed_ips, "description": port.marked_description(is_unfinished=True)})
        elif port.id.startswith(NEW) or port.is_unfinished:
            self._finish(replace(port, is_unfinished=False))
        return self._id(port.id)

    def remove_temporary_address(self, port: Port) -> None:
        self._update(port, {"fixed_ips": []})
        self._finish(replace(port, id=self._id(port.id), is_unfinished=False))

    def remove_free(self, ports: Sequence[Port]) -> None:
        """Delete the ports that have the mark of one of these, and no server."""
        for port in ports:
            for row in self._marked(port):
                if not (row["device_id"] or row["device_owner"]):
                    self._delete(f"ports/{row['id']}")

    def floating_ip(self, floating: FloatingIp) -> str:
        """Assign the floating IP, and return its address."""
        fields = {"port_id": self._id(floating.port_id)}
        if "/" not in floating.fixed_ip_address:
            fields["fixed_ip_address"] = floating.fixed_ip_address
        if floating.id.startswith(NEW):
            row = self._create(floating, fields | _fields(floating, "floating_network_id"), port_id=fields["port_id"])
        else:
            row = self._update(floating, fields)
        if floating.id.startswith(NEW) or floating.is_unfinished:
            self._finish(replace(floating, is_unfinished=False))
        return str(row["floating_ip_address"])

    def _token(self) -> str:
        return self._cloud.token_in(self._project, only_member=True)

    def _ask(self, method: str, path: str, body: Document | None = None, **query: Any) -> Any:
        return self._cloud.ask(NEUTRON, method, f"v2.0/{path}", body, self._token(), **query)

    def _delete(self, path: str) -> None:
        self._cloud.find(NEUTRON, f"v2.0/{path}", "DELETE", self._token())

    def _update(self, resource: Resource, fields: Document) -> Document:
        noun = NOUNS[type(resource)]
        return dict(self._ask("PUT", f"{_collection(resource)}/{self._id(resource.id)}", {noun: fields})[noun])

    def _id(self, key: str) -> str:
        if key == FUTURE_DEFAULT and key not in self._ids:  # the list creates it
            found = self._ask("GET", "security-groups", project_id=self._project, name="default")["security_groups"]
            self._ids[key] = found[0]["id"]
        if key.startswith(NEW) and key not in self._ids:
            raise ServerError("it needs another resource that could not be created")
        return self._ids.get(key, key)

    def _marked(self, resource: Resource, **query: str) -> list[Document]:
        """Those with the resource's mark, the oldest first."""
        marks = [resource.marked_description(is_unfinished=state) for state in (False, True)]
        rows = self._cloud.in_neutron(_collection(resource), project_id=self._project, description=marks, **query)
        rows = [row for row in rows if fields_in(row["description"]).get("origin") == resource.identity]
        return sorted(rows, key=lambda row: (row["created_at"], row["id"]))

    def _create(self, resource: Resource, fields: Document, **query: str) -> Document:
        """Neutron has no idempotency key, and the request of a killed or concurrent run may have its effect after this
        run's plan. All runs keep the oldest resource that the plan has not seen."""
        noun, refusal = NOUNS[type(resource)], ServerError(f"its new {resource.title} was deleted meanwhile")
        fields = fields | {"description": resource.marked_description(is_unfinished=_takes_several_requests(resource))}
        try:
            self._ask("POST", _collection(resource), {noun: fields})
        except Refused as error:
            refusal = error
        found = [row for row in self._marked(resource, **query) if row["id"] not in self._target.table(type(resource))]
        if not found:
            raise refusal
        for double in found[1:]:
            if not double.get("device_id"):
                with suppress(Refused):  # it is in use
                    self._delete(f"{_collection(resource)}/{double['id']}")
        self._ids[resource.id] = found[0]["id"]
        return found[0]

    def _begin(self, resource: Resource) -> None:
        match resource:
            case Group() if not resource.id.startswith(NEW):
                self._update(
                    resource, {"description": resource.marked_description(is_unfinished=True)} | _state(resource)
                )
            case _ if not resource.id.startswith(NEW):
                pass
            case Network():
                self._network(resource)
            case Subnet():
                modes = (name for name in ("ipv6_address_mode", "ipv6_ra_mode") if getattr(resource, name))
                place = {"network_id": self._id(resource.network_id), "ip_version": family(resource.cidr)}
                self._create(resource, _fields(resource, *_SUBNET_FIELDS, *modes) | place)
            case Group():
                self._create(resource, {"name": resource.name} | _state(resource))
            case Router():
                gateway = {"external_gateway_info": {"network_id": resource.gateway}} if resource.gateway else {}
                self._create(resource, _fields(resource, "name", "admin_state_up") | gateway)
            case Interface():
                self._interface(resource)
            case Port():
                self._create(resource, self._port_fields(resource), network_id=self._id(resource.network_id))
            case ServerGroup():
                self._server_group(resource)

    def _finish(self, resource: Resource) -> None:
        if isinstance(resource, Group):
            self._set_rules(resource)
        if type(resource) not in NOUNS or resource.is_unfinished:
            return
        if resource.tags:
            self._ask("PUT", f"{_collection(resource)}/{self._id(resource.id)}/tags", _fields(resource, "tags"))
        if _takes_several_requests(resource) or not resource.id.startswith(NEW):
            routes = _fields(resource, "routes") if isinstance(resource, Router) and resource.routes else {}
            self._update(resource, routes | {"description": resource.marked_description()})

    def _network(self, network: Network) -> None:
        fields = _fields(
            network, "name", "admin_state_up", *["port_security_enabled"] * (not network.port_security_enabled)
        )
        try:
            self._create(network, fields | ({"mtu": network.mtu} if network.mtu else {}))
        except Refused as error:
            if error.status != 400:
                raise
            self._create(network, fields)  # no API shows this zone's highest MTU; the plan notes a difference

    def _set_rules(self, group: Group) -> None:
        """Neutron gives a new group rules that the old one may have lacked."""
        key = self._id(group.id)
        rules = (
            replace(rule, remote_group_id=rule.remote_group_id and self._id(rule.remote_group_id))
            for rule in group.rules
        )
        wanted = {normal(rule): rule for rule in rules}
        for row in self._ask("GET", f"security-groups/{key}")["security_group"]["security_group_rules"]:
            if row.get("remote_address_group_id") or not wanted.pop(normal(rule_in(row)), None):
                self._delete(f"security-group-rules/{row['id']}")
        rows = [
            asdict(rule) | {"security_group_id": key, "description": rule.description or ""} for rule in wanted.values()
        ]
        if rows:
            self._ask("POST", "security-group-rules", {"security_group_rules": rows})

    def _interface(self, link: Interface) -> None:
        subnet, path = self._target.table(Subnet)[link.subnet_id], f"routers/{self._id(link.router_id)}"
        request = {"subnet_id": self._id(subnet.id)}
        if link.address != subnet.gateway_ip:
            port = Port(id=link.id, origin=link.origin, network_id=subnet.network_id, addresses=[link.address])
            left = self._marked(port, network_id=self._id(subnet.network_id))
            request = {"port_id": left[0]["id"] if left else self.port(replace(port, port_security_enabled=False))}
        self._ask("PUT", f"{path}/add_router_interface", request, repeat=False)

    def _port_fields(self, port: Port) -> Document:
        """Neutron's policy refuses some fields in another project's network, whatever their values."""
        network, subnets = self._target.table(Network)[port.network_id], self._target.subnets(port.network_id)
        fields = _fields(
            port, "name", "admin_state_up", *filter(partial(getattr, port), ("mac_address", "allowed_address_pairs"))
        )
        fields |= {"network_id": self._id(network.id), "security_groups": list(map(self._id, port.security_groups))}
        if port.port_security_enabled != network.port_security_enabled:
            fields["port_security_enabled"] = port.port_security_enabled
        if port.vnic_type != "normal":
            fields["binding:vnic_type"] = port.vnic_type
        families = sorted({family(subnet.cidr) for subnet in subnets})
        if network.owner and port.addresses and sorted(map(family, port.addresses)) == families:
            return fields  # Neutron finds a subnet with free addresses, and the host's segment
        return fields | {"fixed_ips": self._fixed_ips(network.id, port.addresses)}

    def _fixed_ips(self, network: str, addresses: list[str]) -> list[Document]:
        return [
            {"subnet_id": self._id(subnet.id)}
            | ({} if subnet.is_automatic or "/" in address else {"ip_address": address})
            for address in addresses
            for subnet in self._target.subnets(network)
            if address == subnet.cidr or subnet.has(address)
        ]

    def _server_group(self, group: ServerGroup) -> None:
        cloud = self._cloud
        ask = partial(cloud.ask, NOVA, path="os-server-groups", token=self._token(), version=cloud.nova_version)
        existing = server_groups_in(ask(method="GET")["server_groups"])
        if not any(
            (other.name, other.policy, other.rank) == (group.name, group.policy, group.rank) for other in existing
        ):
            policy = _fields(group, "policy", *["rules"] * bool(group.rules))
            fields = {"name": group.name} | (policy if cloud.has_nova("2.64") else {"policies": [group.policy]})
            ask(method="POST", body={"server_group": fields})


def _state(group: Group) -> Document:
    """Only a Neutron with stateless groups knows the field."""
    return {} if group.stateful else {"stateful": False}
