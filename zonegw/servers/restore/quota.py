"""Counts the quota that a plan needs, and names the quotas that are too low."""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from functools import cached_property
from itertools import groupby

from raftreg.service.human_values import listed
from zonegw.servers.adapters.cinder import Quota
from zonegw.servers.adapters.cloud import Cloud
from zonegw.servers.adapters.inventory import FUTURE_DEFAULT
from zonegw.servers.adapters.neutron import NEUTRON
from zonegw.servers.adapters.nova import NOVA
from zonegw.servers.adapters.nova_records import Limits, ServerFlavor
from zonegw.servers.model.details import KeyPair
from zonegw.servers.model.topology import Group, Resource, ServerGroup
from zonegw.servers.restore.key_pairs import names_to_create
from zonegw.servers.restore.networks.creation import QUOTA_NAMES
from zonegw.servers.restore.networks.missing_resources import NEW
from zonegw.servers.restore.server_plan import ServerPlan


def reserve(free: Quota, needs: Quota) -> list[str]:
    """Subtract `needs` from `free` if they fit. Otherwise return the exceeded quotas, as one phrase per service."""
    exceeded = [key for key in free if needs[key] > max(0, free[key])]
    if not exceeded:
        free.subtract({key: needs[key] for key in free})
    return [
        f"quota of {listed([name for _, name in keys])} in {service}"
        for service, keys in groupby(exceeded, lambda key: key[0])
    ]


def _resource_needs(resources: Iterable[Resource]) -> Quota:
    """Return the quota for the resources that don't exist yet."""
    needs: Quota = Counter()
    for resource in resources:
        if not resource.id.startswith(NEW) and resource.id != FUTURE_DEFAULT:
            continue
        if isinstance(resource, ServerGroup):
            needs[NOVA.name, "server_groups"] += 1
        else:
            needs[NEUTRON.name, QUOTA_NAMES.get(type(resource), "port")] += 1
        if isinstance(resource, Group):
            needs[NEUTRON.name, "security_group_rule"] += len(resource.rules)
    return needs


class ProjectQuota:
    """One project's quota in Nova and Neutron, as the planned servers use it up. Methods raise ServerError.

    `own_pairs` are the permanent key pairs of the operator's user.
    """

    def __init__(self, cloud: Cloud, project: str, own_pairs: Mapping[str, KeyPair]) -> None:
        self._cloud = cloud
        self._project = project
        self._own_pairs = own_pairs
        self._reserved_floating_ips: set[str] = set()
        self._new_members: Counter[str | None] = Counter()

    @cached_property
    def _limits(self) -> Limits:
        return self._cloud.nova.read_limits(self._project)

    @cached_property
    def _free(self) -> Quota:
        return Counter({**self._limits.free, **self._cloud.neutron.free_quota(self._project)})

    @cached_property
    def _own_server_ids(self) -> set[str]:
        return {
            server.id for server in self._cloud.nova.list_servers(tenant_id=self._project, user_id=self._cloud.user)
        }

    @cached_property
    def _free_key_pairs(self) -> float:
        return self._cloud.nova.read_limits(self._cloud.project).key_pairs - len(self._own_pairs)

    def reserve_resources(self, resources: Iterable[Resource]) -> list[str]:
        """Reserve the quota for planned networks and groups, or return the exceeded quotas."""
        return reserve(self._free, _resource_needs(resources))

    def credit(self, flavor: ServerFlavor) -> None:
        """Count the quota of an existing server with this flavor as free."""
        freed = {(NOVA.name, "instances"): 1, (NOVA.name, "cores"): flavor.vcpus, (NOVA.name, "ram"): flavor.ram}
        self._free.update({key: amount for key, amount in freed.items() if key in self._free})

    def reserve_server(self, plan: ServerPlan) -> list[str]:
        """Reserve the quota that the server still needs, and return the exceeded quotas."""
        # The servers behind a virtual IP share its floating IP.
        floating = {new.id: new for _, new in plan.match.wiring.floating if new.id not in self._reserved_floating_ips}
        needs = _resource_needs([*plan.new_ports, *floating.values()])
        flavor = plan.match.flavor
        is_new = plan.unfinished is None or plan.unfinished.status == "ERROR"
        if flavor and is_new:
            needs[NOVA.name, "instances"] = 1
            needs[NOVA.name, "cores"] = flavor.vcpus
            needs[NOVA.name, "ram"] = flavor.ram
        exceeded = reserve(self._free, needs)
        if not exceeded:
            self._reserved_floating_ips.update(floating)
        if is_new:
            self._new_members[plan.match.server_group] += 1
            exceeded += self._exceeded_limits(plan)
        return exceeded

    def _exceeded_limits(self, plan: ServerPlan) -> Iterator[str]:
        """Yield the exceeded quotas that Nova applies to a server, group or user, instead of a project."""
        if plan.description and len(plan.description.metadata) > self._limits.metadata_items:
            yield "quota of metadata_items in Nova"
        if group_id := plan.match.server_group:
            members = plan.match.target.table(ServerGroup)[group_id].members
            own_members = {member for member in members if member in self._own_server_ids and member != plan.original}
            if plan.unfinished:  # the restore replaces it
                own_members.discard(plan.unfinished.id)
            if len(own_members) + self._new_members[group_id] > self._limits.group_members:
                yield "quota of server_group_members in Nova"
        if pair := plan.match.key_pair:
            temporary = names_to_create(pair, self._own_pairs.get(pair.name))
            if temporary and len(temporary) > self._free_key_pairs:
                yield "quota of key_pairs in Nova, for the login's own project"
