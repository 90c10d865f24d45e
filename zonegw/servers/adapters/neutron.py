"""The adapter for Neutron."""

from collections import Counter

import msgspec

from zonegw.servers.adapters.cinder import Quota
from zonegw.servers.adapters.client import Client, Service

NEUTRON = Service("Neutron", "network")


class _QuotaUsage(msgspec.Struct):
    limit: int
    used: int


class Neutron:
    """The networks, routers, security groups and ports of the zone."""

    def __init__(self, client: Client) -> None:
        self._client = client

    def has_extension(self, alias: str) -> bool:
        return self._client.find(object, f"v2.0/extensions/{alias}") is not None

    def count_ports(self, server_id: str) -> int:
        query = {"device_id": server_id, "fields": "id"}
        return len(self._client.list_all(list[object], "v2.0/ports", "ports", query=query))

    def free_quota(self, project: str) -> Quota:
        """Return the project's unused quota. Quotas without a limit are left out."""
        quotas = self._client.find(dict[str, _QuotaUsage], f"v2.0/quotas/{project}/details", "quota") or {}
        return Counter(
            {(NEUTRON.name, name): usage.limit - usage.used for name, usage in quotas.items() if usage.limit >= 0}
        )
