"""Reads what each project may use in this zone. It changes nothing, and needs no role in the projects."""

from functools import cached_property

from zonegw.servers.adapters.cloud import Cloud
from zonegw.servers.adapters.inventory import Inventory
from zonegw.servers.adapters.neutron_records import Backend
from zonegw.servers.adapters.nova_records import NovaFlavor
from zonegw.servers.model.details import KeyPair
from zonegw.servers.restore.key_pairs import KeyPairs
from zonegw.servers.restore.matching import Offer


class Offers:
    """Reads what Nova and Neutron offer to each project. Zone-wide facts are read once. Methods raise ServerError."""

    def __init__(self, cloud: Cloud) -> None:
        self._cloud = cloud
        self._inventory = Inventory(cloud)

    def read(self, project: str) -> Offer:
        return Offer(
            flavors=[flavor for flavor, projects in self._flavors if flavor.is_public or project in projects],
            topology=self._inventory.read_topology(project),
            hosts=self.working_hosts,
            key_pairs=self._key_pairs,
            nova_supports=self._cloud.nova.supports,
            shows_allocation=self._shows_allocation,
            backend=self._backend,
        )

    @cached_property
    def _backend(self) -> Backend:
        return self._cloud.neutron.detect_backend()

    @cached_property
    def _shows_allocation(self) -> bool:
        return self._cloud.neutron.has_extension("ip_allocation")

    @cached_property
    def working_hosts(self) -> int:
        services = self._cloud.nova.list_compute_services()
        return sum(service.status == "enabled" and service.state == "up" for service in services)

    @cached_property
    def _key_pairs(self) -> dict[str, KeyPair]:
        return KeyPairs(self._cloud.nova).list_permanent()

    @cached_property
    def _flavors(self) -> list[tuple[NovaFlavor, set[str]]]:
        """The enabled flavors, each with the projects that have access to it if it is private."""
        nova = self._cloud.nova
        enabled = [flavor for flavor in nova.list_flavors() if not flavor.is_disabled]
        return [(flavor, set() if flavor.is_public else nova.list_flavor_projects(flavor.id)) for flavor in enabled]
