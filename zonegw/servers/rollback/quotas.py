"""The quotas that would stop a rollback after it has stopped its server. Checking them changes nothing."""

import math
from collections.abc import Iterator

from raftreg.service.human_values import listed
from zonegw.config.quotas import COUNT, SIZE
from zonegw.openstack_client.service import Token
from zonegw.servers.adapters.cloud import Cloud
from zonegw.servers.backup.snapshots import should_use_nova
from zonegw.servers.backup.volume_backup import quota_needed
from zonegw.servers.errors import Refused
from zonegw.servers.restore.quota import reserve
from zonegw.servers.rollback.plan import RollbackPlan

_MIB = 1 << 20


def find_quota_shortages(cloud: Cloud, plan: RollbackPlan, token: Token | None) -> Iterator[str]:
    """Yield a phrase for each quota that is too low. `token` is a member's of the project. Raises ServerError."""
    yield from _of_temporary_volumes(cloud, plan)
    yield from _of_unshelve(cloud, plan)
    if token:
        yield from _of_images(cloud, plan, token)


def _of_temporary_volumes(cloud: Cloud, plan: RollbackPlan) -> Iterator[str]:
    saved = [volume for volume in plan.volumes if not volume.omitted]
    if not saved:
        return
    root_first = sorted(plan.volumes, key=lambda volume: not volume.is_root)
    needs = quota_needed(plan.volumes if should_use_nova(root_first) else saved, saved)
    project = cloud.keystone.project_name(cloud.project)
    for shortage in reserve(cloud.cinder.free_quota(cloud.project), needs):
        yield f"saving its volumes needs more {shortage} for project {project}: raise it, or wait for running backups"


def _of_unshelve(cloud: Cloud, plan: RollbackPlan) -> Iterator[str]:
    """Yield the quotas that the project exceeds. If Nova counts usage in Placement, it refuses to unshelve then."""
    if plan.has_local_root:
        return
    free = cloud.nova.read_limits(plan.server.project).free
    if exceeded := [name for (_, name), amount in free.items() if amount < 0 and name != "server_groups"]:
        yield f"its project exceeds its quota of {listed(exceeded)} in Nova, which may then not unshelve it: raise that"


def _of_images(cloud: Cloud, plan: RollbackPlan, token: Token) -> Iterator[str]:
    """Yield the zone's own image quotas that the saved state exceeds, and note those that the next backup would."""
    saved = [volume for volume in plan.volumes if not volume.omitted]
    needs = {COUNT: len(saved), SIZE: 1024 * sum(volume.size for volume in saved)}
    if plan.has_local_root:
        roots = (backup for backup in plan.history.backups if backup.is_root and backup.size)
        needs[COUNT] += 1
        needs[SIZE] += math.ceil(next(roots, plan.target.backup).size / _MIB)
    try:
        quotas = cloud.gateway.read_quotas(token)
    except Refused as error:  # Keystone's limits may be unreachable in a partition
        plan.outcome.notes.append(f"not checked: the project's image quotas ({error})")
        return
    for name, quota in quotas.items():
        if name not in needs or quota.limit < 0:
            continue
        free = quota.limit - quota.usage
        remedy = "raise it, or delete earlier states with `zonegw server saved-states --expire`"
        if free < needs[name]:
            yield f"its saved state needs {needs[name]} of the quota {name}, which has {max(0, free)} left: {remedy}"
        elif free < 2 * needs[name]:
            plan.outcome.notes.append(
                f"its saved state leaves too little of the project's quota {name} for its next backup: {remedy}"
            )
