"""Reads what each project may use in this zone. It changes nothing, and needs no role in the projects."""

from collections import Counter
from functools import cached_property

from zonegw.servers.adapters.inventory import Inventory
from zonegw.servers.cloud import NEUTRON, NOVA, Cloud, Document
from zonegw.servers.model.details import KeyPair
from zonegw.servers.restore.key_pairs import KeyPairs
from zonegw.servers.restore.matching import Offer

_QUOTAS = {"instances": "Instances", "cores": "Cores", "ram": "RAM", "server_groups": "ServerGroups"}
_LIMITS = {"ram": "maxTotalRAMSize", "server_groups": "maxServerGroups"}


class Offers:
    """What is common to all projects is read once. Methods raise ServerError."""

    def __init__(self, cloud: Cloud) -> None:
        self._cloud, self._inventory = cloud, Inventory(cloud)

    def of(self, project: str) -> Offer:
        flavors = [flavor for flavor, users in self._flavors if users is None or project in users]
        return Offer(
            flavors,
            self._inventory.of(project),
            self._hosts,
            self._key_pairs,
            self._cloud.has_nova,
            self._shows_allocation,
        )

    def room(self, project: str) -> Counter[tuple[str, str]]:
        """What the project's quotas have left, by service and name. Those without a limit are not in it."""
        limits = self._cloud.ask(NOVA, "GET", "limits", tenant_id=project)["limits"]["absolute"]
        most = {name: limits[_LIMITS.get(name, f"maxTotal{word}")] for name, word in _QUOTAS.items()}
        left = {(NOVA, name): most[name] - limits[f"total{_QUOTAS[name]}Used"] for name in most if most[name] >= 0}
        quotas = (self._cloud.find(NEUTRON, f"v2.0/quotas/{project}/details") or {}).get("quota", {})
        return Counter(
            left | {(NEUTRON, name): row["limit"] - row["used"] for name, row in quotas.items() if row["limit"] >= 0}
        )

    @cached_property
    def _shows_allocation(self) -> bool:
        return self._cloud.find(NEUTRON, "v2.0/extensions/ip_allocation") is not None

    @cached_property
    def _hosts(self) -> int:
        services = self._cloud.ask(NOVA, "GET", "os-services", binary="nova-compute")["services"]
        return sum((service["status"], service["state"]) == ("enabled", "up") for service in services)

    @cached_property
    def _key_pairs(self) -> dict[str, KeyPair]:
        return KeyPairs(self._cloud).permanent()

    @cached_property
    def _flavors(self) -> list[tuple[Document, set[str] | None]]:
        """Each with the projects that may use it; None means all."""
        flavors = self._cloud.each(NOVA, "flavors/detail", "flavors", is_public="None")
        return [(one, self._users(one)) for one in flavors if not one.get("OS-FLV-DISABLED:disabled")]

    def _users(self, flavor: Document) -> set[str] | None:
        if flavor["os-flavor-access:is_public"]:
            return None
        access = self._cloud.ask(NOVA, "GET", f"flavors/{flavor['id']}/os-flavor-access")["flavor_access"]
        return {one["tenant_id"] for one in access}
