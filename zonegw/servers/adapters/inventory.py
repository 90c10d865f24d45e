"""Reads a project's topology from Neutron and Nova, as the operator. It changes nothing."""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator
from functools import cached_property

import msgspec
from msgspec.structs import replace

from zonegw.servers.cloud import NEUTRON, NOVA, Cloud, Document
from zonegw.servers.errors import ServerError
from zonegw.servers.model.topology import (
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
    fields_in,
)

FUTURE_DEFAULT = "default"
"""The ID of the group `default` of a project for which Neutron has not created it yet."""
# A request line may have 8 KiB.
_IDS_IN_QUERY_MAX = 100
# Resources can be deleted between two lists.
_READS_MAX = 3
_ROUTER_PORTS = ("network:router_interface", "network:ha_router_replicated_interface")
_NOT_RESTORED = {
    "qos_policy_id": "QoS policy", "trunk_details": "trunk", "extra_dhcp_opts": "DHCP options",
    "dns_domain": "DNS domain", "subnetpool_id": "subnet pool", "segment_id": "segment",
    "service_types": "service types", "vlan_transparent": "VLAN transparency", "flavor_id": "flavor",
    "provider:physical_network": "physical network", "numa_affinity_policy": "NUMA policy",
    "device_profile": "device profile",
}  # fmt: skip
_STANDARD_RULES = [
    {"direction": direction, "ethertype": ethertype, "remote_group_id": remote}
    for direction, remote in (("egress", None), ("ingress", "PARENT"))
    for ethertype in ("IPv4", "IPv6")
]


class Inventory:
    """What is common to all projects is read once. Methods raise ServerError."""

    def __init__(self, cloud: Cloud) -> None:
        self._cloud = cloud

    def of(self, project: str) -> Topology:
        """Return the project's resources, those that are shared with it, and all ports in its networks."""
        for _ in range(_READS_MAX):
            topology = Topology(self._resources(project))
            for kind, key in topology.dangling():
                if kind is Group:  # the project may not read it
                    topology.add(Group(id=key, owner="unknown"))
            if not topology.dangling():
                return topology
        raise ServerError("its project's networks changed while they were read: repeat the command")

    def _resources(self, project: str) -> Iterator[Resource]:
        listed = self._cloud.in_neutron
        ports = listed("ports", project_id=project)
        networks = listed("networks", project_id=project)
        own = {network["id"] for network in networks}
        ports += [port for port in self._among("ports", "network_id", own) if port["project_id"] != project]
        floating = listed("floatingips", project_id=project)
        links = [port for port in ports if port["device_owner"].startswith(_ROUTER_PORTS)]
        routers = listed("routers", project_id=project)
        routers += self._among("routers", "id", {port["device_id"] for port in links} - {row["id"] for row in routers})
        used = {port["network_id"] for port in ports} | {row["floating_network_id"] for row in floating}
        used |= {row["external_gateway_info"]["network_id"] for row in routers if row["external_gateway_info"]}
        networks += self._among("networks", "id", (used | self._offered("network", project)) - own)
        for row in networks:
            users = self._shares["network", "access_as_shared"].get(row["id"], set()) - {row["project_id"]}
            visible = users if row["id"] in own else users & {"*", project}
            yield _record(Network, row, project, is_external=row.get("router:external"), shared_with=sorted(visible))
        for row in self._among("subnets", "network_id", [network["id"] for network in networks]):
            yield _record(Subnet, row | ({"project_id": project} if row["network_id"] in own else {}), project)
        for row in routers:
            yield from _router(row, project, [port for port in links if port["device_id"] == row["id"]], own)
        yield from self._groups(project, {group for port in ports for group in port.get("security_groups", ())})
        forwarded = {rule["internal_ip_address"] for row in floating for rule in row.get("port_forwardings", ())}
        yield from (_port(row, project, forwarded) for row in ports)
        yield from (_record(FloatingIp, row, project) for row in floating)
        yield from server_groups_in(self._server_groups.get(project, ()))

    def _among(self, collection: str, field: str, values: Collection[str]) -> list[Document]:
        ordered = sorted(values)
        batches = (ordered[start : start + _IDS_IN_QUERY_MAX] for start in range(0, len(ordered), _IDS_IN_QUERY_MAX))
        return [row for batch in batches for row in self._cloud.in_neutron(collection, **{field: batch})]

    @cached_property
    def _shares(self) -> dict[tuple[str, str], dict[str, set[str]]]:
        """The projects that may use each object, by type and action. The field `shared` is about the caller only."""
        found: dict[tuple[str, str], dict[str, set[str]]] = defaultdict(dict)
        for row in self._cloud.in_neutron("rbac-policies"):
            target = row.get("target_tenant") or row["target_project"]
            found[row["object_type"], row["action"]].setdefault(row["object_id"], set()).add(target)
        return found

    def _offered(self, kind: str, project: str) -> set[str]:
        shares = (self._shares[kind, action] for action in ("access_as_shared", "access_as_external"))
        return {key for users in shares for key in users if users[key] & {"*", project}}

    def _groups(self, project: str, in_use: set[str]) -> Iterator[Group]:
        # A list creates the group `default` for the first project of its filter.
        rows = self._cloud.in_neutron("security-groups", project_id=[self._cloud.project, project])
        rows = [row for row in rows if row["project_id"] == project]
        if not any(row["name"] == "default" for row in rows):
            yield Group(id=FUTURE_DEFAULT, name="default", rules=self._default_rules, is_untouched=True)
        shared = self._offered("security_group", project) - {row["id"] for row in rows}
        for row in rows + self._among("security-groups", "id", shared):
            rules = row["security_group_rules"]
            is_untouched = row["name"] == "default" and row.get("revision_number", 2) <= 1 and row["id"] not in in_use
            group = _record(Group, row, project, is_untouched=is_untouched)
            lost = ["link to address groups"] * any(rule.get("remote_address_group_id") for rule in rules)
            lost += ["sharing"] * (row["id"] in self._shares["security_group", "access_as_shared"] and not group.owner)
            yield replace(
                group, lost=lost, rules=sorted((part for rule in rules for part in self._rules(rule)), key=str)
            )

    def _rules(self, row: Document) -> list[Rule]:
        """A rule with an address group becomes one for each of its ranges."""
        if not (key := row.get("remote_address_group_id")):
            return [rule_in(row)]
        ranges = self._cloud.ask(NEUTRON, "GET", f"v2.0/address-groups/{key}")["address_group"]["addresses"]
        is_six = row["ethertype"] == "IPv6"
        return [rule_in(row | {"remote_ip_prefix": cidr}) for cidr in ranges if (":" in cidr) == is_six]

    @cached_property
    def _default_rules(self) -> list[Rule]:
        found = self._cloud.find(NEUTRON, "v2.0/default-security-group-rules")
        rows = found["default_security_group_rules"] if found else _STANDARD_RULES
        rules = [rule for row in rows if row.get("used_in_default_sg", True) for rule in self._rules(row)]
        return [
            replace(rule, remote_group_id=FUTURE_DEFAULT) if rule.remote_group_id == "PARENT" else rule
            for rule in rules
        ]

    @cached_property
    def _server_groups(self) -> dict[str, list[Document]]:
        """By project. Nova has neither a filter nor a marker for this list."""
        cloud, found, offset = self._cloud, defaultdict(list), 0
        query: Document = {"all_projects": True, "version": cloud.nova_version}
        while page := cloud.ask(NOVA, "GET", "os-server-groups", offset=offset, **query)["server_groups"]:
            offset += len(page)
            for row in page:
                found[row["project_id"]].append(row)
        return found


def server_groups_in(rows: Iterable[Document]) -> Iterator[ServerGroup]:
    """`rows` are one project's, as Nova lists them."""
    seen: Counter[tuple[str, str]] = Counter()
    for row in sorted(rows, key=lambda row: row["id"]):
        key = name, policy = row["name"], row.get("policy") or row["policies"][0]
        rules = {rule: int(value) for rule, value in row.get("rules", {}).items()}
        yield ServerGroup(id=row["id"], name=name, policy=policy, rules=rules, rank=seen[key], members=row["members"])
        seen[key] += 1


def rule_in(row: Document) -> Rule:
    return msgspec.convert([row.get(field) for field in Rule.__struct_fields__], Rule)


def _record(kind: type[R], row: Document, project: str, **more: object) -> R:
    """Another project's mark counts for nothing, and its notes stay out of this project's backups."""
    if row["project_id"] == project:
        more |= fields_in(row.get("description") or "")
        more["lost"] = [feature for field, feature in _NOT_RESTORED.items() if row.get(field)]
    else:
        more |= {"owner": row["project_id"] or "unknown", "description": "", "tags": []}
    return msgspec.convert({key: value for key, value in (row | more).items() if value is not None}, kind)


def _router(row: Document, project: str, ports: list[Document], networks: set[str]) -> Iterator[Resource]:
    gateway = row["external_gateway_info"] or {}
    router = _record(Router, row, project, gateway=gateway.get("network_id"), has_snat=gateway.get("enable_snat"))
    features = {
        "interface in another project's network": any(port["network_id"] not in networks for port in ports),
        "further gateways": len(row.get("external_gateways", ())) > 1,
    }
    lost = router.lost + [feature for feature in features if features[feature]]
    yield replace(router, name="", routes=[]) if router.owner else replace(router, lost=lost)
    for fixed in (fixed for port in ports if port["network_id"] in networks for fixed in port["fixed_ips"]):
        subnet, address = fixed["subnet_id"], fixed["ip_address"]
        yield Interface(id=f"{subnet}:{address}", router_id=router.id, subnet_id=subnet, address=address)


def _port(row: Document, project: str, forwarded: set[str]) -> Port:
    addresses = [fixed["ip_address"] for fixed in row["fixed_ips"]]
    device = row["device_id"] or row["device_owner"]
    port = _record(Port, row, project, addresses=addresses, device=device, vnic_type=row.get("binding:vnic_type"))
    pairs = (
        Pair(pair.ip_address) if pair.mac_address == port.mac_address else pair for pair in port.allowed_address_pairs
    )
    lost = port.lost + ["port forwarding"] * bool(forwarded & {*addresses})
    return replace(port, allowed_address_pairs=sorted(pairs), lost=lost)
