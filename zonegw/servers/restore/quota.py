"""Counts the quota that a plan needs, and names the quotas that are too low."""

from collections import Counter
from collections.abc import Iterable
from itertools import groupby

from raftreg.service.human_values import listed
from zonegw.servers.adapters.cinder import Quota
from zonegw.servers.adapters.inventory import FUTURE_DEFAULT
from zonegw.servers.adapters.neutron import NEUTRON
from zonegw.servers.adapters.nova import NOVA
from zonegw.servers.model.topology import Group, Resource, ServerGroup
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


def resource_needs(resources: Iterable[Resource]) -> Quota:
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


def server_needs(plan: ServerPlan) -> Quota:
    """Return the quota that the server still needs in Nova and Neutron."""
    needs = resource_needs([*plan.new_ports, *(new for _, new in plan.match.wiring.floating)])
    flavor = plan.match.flavor
    if flavor and (plan.unfinished is None or plan.unfinished.status == "ERROR"):
        needs[NOVA.name, "instances"] = 1
        needs[NOVA.name, "cores"] = flavor.vcpus
        needs[NOVA.name, "ram"] = flavor.ram
    return needs
