"""The adapter for Neutron."""

from collections import Counter
from collections.abc import Collection, Iterable
from typing import TypeVar

import msgspec

from zonegw.openstack_client.service import Service, Token
from zonegw.servers.adapters.cinder import Quota
from zonegw.servers.adapters.client import Client, Fields
from zonegw.servers.adapters.neutron_records import (
    Backend,
    NeutronGroup,
    NeutronPort,
    NeutronRecord,
    NeutronRule,
    RbacPolicy,
)
from zonegw.servers.errors import Refused
from zonegw.servers.model.topology import Rule

N = TypeVar("N", bound=NeutronRecord)

NEUTRON = Service("Neutron", "network")
PARENT_GROUP = "PARENT"
"""The remote group in a rule template that stands for the new group itself."""
_OVN_AGENTS = ("OVN Controller agent", "OVN Controller Gateway agent")
# A request line may have 8 KiB.
_IDS_IN_QUERY_MAX = 100
# The rules of a new group `default` in a Neutron without configurable templates.
_BUILT_IN_TEMPLATES = [
    NeutronRule(direction="egress", ethertype="IPv4"),
    NeutronRule(direction="egress", ethertype="IPv6"),
    NeutronRule(direction="ingress", ethertype="IPv4", remote_group_id=PARENT_GROUP),
    NeutronRule(direction="ingress", ethertype="IPv6", remote_group_id=PARENT_GROUP),
]


class _QuotaUsage(msgspec.Struct):
    limit: int
    used: int


class _Agent(msgspec.Struct):
    agent_type: str
    configurations: dict[str, object] = {}


class Neutron:
    """The networks, routers, security groups and ports of the zone. A method's `kind` selects the collection."""

    def __init__(self, client: Client) -> None:
        self._client = client

    def has_extension(self, alias: str) -> bool:
        return self._client.find(object, f"v2.0/extensions/{alias}") is not None

    def detect_backend(self) -> Backend:
        # This list is not paged, because OVN's part of it ignores the marker.
        query = {"agent_type": [*_OVN_AGENTS, "L3 agent"]}
        agents = self._client.find(list[_Agent], "v2.0/agents", "agents", query=query) or []
        return Backend(
            has_ovn=any(agent.agent_type in _OVN_AGENTS for agent in agents),
            has_dvr=any(agent.configurations.get("agent_mode") == "dvr_snat" for agent in agents),
        )

    def check_access(self, token: Token) -> None:
        """Send a read request with the token, and raise Refused if it fails."""
        self._client.get("v2.0/ports", query={"limit": 1}, token=token)

    def count_ports(self, server_id: str) -> int:
        query = {"device_id": server_id, "fields": "id"}
        return len(self._client.list_all(list[object], "v2.0/ports", "ports", query=query))

    def free_quota(self, project: str) -> Quota:
        """Return the project's unused quota. Quotas without a limit are left out."""
        quotas = self._client.find(dict[str, _QuotaUsage], f"v2.0/quotas/{project}/details", "quota") or {}
        return Counter(
            {(NEUTRON.name, name): usage.limit - usage.used for name, usage in quotas.items() if usage.limit >= 0}
        )

    # Any collection.

    def list_all(self, kind: type[N], **filters: str | list[str]) -> list[N]:
        """Return the records that match all filters. A list matches each of its values.

        The result is empty if Neutron lacks the collection, as it can for routers or security groups.
        """
        try:
            return self._client.list_all(list[kind], _path(kind), _plural(kind), query=filters)  # type: ignore[valid-type]
        except Refused as error:
            if error.status != 404 or kind is NeutronPort:  # every Neutron has ports
                raise
            if self._client.find(object, _path(kind), query={"limit": 1}) is not None:
                raise  # the collection exists, and a page's marker was deleted
            return []

    def list_by_ids(self, kind: type[N], field: str, ids: Collection[str]) -> list[N]:
        """Return the records whose `field` holds one of the `ids`, which may be too many for one request."""
        ordered = sorted(ids)
        records = []
        for start in range(0, len(ordered), _IDS_IN_QUERY_MAX):
            records += self.list_all(kind, **{field: ordered[start : start + _IDS_IN_QUERY_MAX]})
        return records

    def create(self, kind: type[NeutronRecord], fields: Fields, token: Token) -> None:
        self._client.request("POST", _path(kind), {kind.noun: msgspec.to_builtins(fields)}, token=token)

    def update(self, kind: type[N], resource_id: str, fields: Fields, token: Token) -> N:
        body = {kind.noun: msgspec.to_builtins(fields)}
        return self._client.request("PUT", f"{_path(kind)}/{resource_id}", body, token=token).read(kind, kind.noun)

    def set_tags(self, kind: type[NeutronRecord], resource_id: str, tags: list[str], token: Token) -> None:
        self._client.request("PUT", f"{_path(kind)}/{resource_id}/tags", {"tags": tags}, token=token)

    def delete(self, kind: type[NeutronRecord], resource_id: str, token: Token) -> None:
        self._client.delete(f"{_path(kind)}/{resource_id}", token=token)

    # Routers.

    def add_router_interface(self, router_id: str, fields: Fields, token: Token) -> None:
        """Attach the router to the `subnet_id` or `port_id` in `fields`."""
        self._client.request("PUT", f"v2.0/routers/{router_id}/add_router_interface", fields, token=token, retry=False)

    # Security groups.

    def ensure_default_group(self, token: Token) -> str:
        """Return the ID of the project's security group `default`. Listing it makes Neutron create it if needed."""
        query = {"project_id": token.project, "name": "default"}
        response = self._client.get(_path(NeutronGroup), query=query, token=token, is_change=True)
        return response.read(list[NeutronGroup], "security_groups")[0].id

    def list_rules(self, group_id: str, token: Token) -> list[NeutronRule]:
        response = self._client.get(f"{_path(NeutronGroup)}/{group_id}", token=token)
        return response.read(list[NeutronRule], "security_group", "security_group_rules")

    def create_rules(self, group_id: str, rules: Iterable[Rule], token: Token) -> None:
        bodies = [
            msgspec.structs.asdict(rule) | {"security_group_id": group_id, "description": rule.description or ""}
            for rule in rules
        ]
        self._client.request("POST", _path(NeutronRule), {"security_group_rules": bodies}, token=token)

    def list_default_rules(self) -> list[NeutronRule]:
        """Return the templates of the rules that a project's new security group `default` gets."""
        path = "v2.0/default-security-group-rules"
        templates = self._client.find(list[NeutronRule], path, "default_security_group_rules")
        if templates is None:
            templates = _BUILT_IN_TEMPLATES
        return [template for template in templates if template.used_in_default_sg]

    def list_address_ranges(self, address_group_id: str) -> list[str]:
        return self._client.get(f"v2.0/address-groups/{address_group_id}").read(list[str], "address_group", "addresses")


def _plural(kind: type[NeutronRecord]) -> str:
    return "rbac_policies" if kind is RbacPolicy else f"{kind.noun}s"


def _path(kind: type[NeutronRecord]) -> str:
    return f"v2.0/{_plural(kind).replace('_', '-')}"
