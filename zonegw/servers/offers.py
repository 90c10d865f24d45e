"""Reads what each project may use in this zone. It changes nothing, and needs no role in the projects."""

from collections import Counter
from functools import cached_property

from zonegw.servers.cloud import NEUTRON, NOVA, Cloud, Document
from zonegw.servers.matching import Offer

_QUOTAS = {"instances": "Instances", "cores": "Cores", "ram": "RAM"}


class Offers:
    """What is common to all projects is read once. Methods raise ServerError."""

    def __init__(self, cloud: Cloud) -> None:
        self._cloud = cloud

    def of(self, project: str, *, with_networks: bool) -> Offer:
        offer = Offer([flavor for flavor, users in self._flavors if users is None or project in users])
        if not with_networks:
            return offer
        for network in self._networks:
            is_own = network["project_id"] == project
            (offer.own if is_own else offer.shared if network["shared"] else offer.others).append(network)
        offer.groups = self._listed("security-groups", project_id=project, fields=["id", "name"])
        # Neutron lets only the owner of a network choose addresses.
        for own in offer.own:
            offer.ranges[own["id"]] = [one["cidr"] for one in self._listed("subnets", network_id=own["id"])]
            for port in self._listed("ports", network_id=own["id"], fields=["id", "device_id", "fixed_ips"]):
                offer.taken |= {(own["id"], one["ip_address"]): port["device_id"] for one in port["fixed_ips"]}
        return offer

    def room(self, project: str) -> Counter[str]:
        """What the project's quotas in Nova have left. Those without a limit are not in it."""
        limits = self._cloud.ask(NOVA, "GET", "limits", tenant_id=project)["limits"]["absolute"]
        most = {name: limits[f"maxTotal{word}{'Size' if name == 'ram' else ''}"] for name, word in _QUOTAS.items()}
        return Counter({name: most[name] - limits[f"total{_QUOTAS[name]}Used"] for name in most if most[name] >= 0})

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

    @cached_property
    def _networks(self) -> list[Document]:
        return self._listed("networks", fields=["id", "name", "project_id", "shared"])

    def _listed(self, kind: str, **query: object) -> list[Document]:
        return list(self._cloud.each(NEUTRON, f"v2.0/{kind}", kind.replace("-", "_"), **query))
