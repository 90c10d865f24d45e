"""Finds the servers of a plan that exist in this zone already, so that a repeated restore builds none twice."""

from collections import defaultdict
from collections.abc import Sequence
from enum import Enum, auto

from raftreg.service.human_values import listed
from zonegw.servers.adapters.cloud import Cloud
from zonegw.servers.adapters.nova_records import Server
from zonegw.servers.model.backups import format_time
from zonegw.servers.model.description import COPY, RESTORED_FROM, UNFINISHED
from zonegw.servers.model.volumes import failed_among
from zonegw.servers.restore.options import RestoreOptions
from zonegw.servers.restore.server_plan import EXISTS, ExistingServer, ServerPlan

_Index = defaultdict[str | tuple[str, str | None], list[ExistingServer]]
"""Servers by their ID, by each of their tags, and by the pair of their name and source image."""


class ExistingState(Enum):
    """What a server that exists already means for its restore."""

    UNFINISHED = auto()  # the restore finishes or replaces it
    BROKEN = auto()
    FROM_OTHER_BACKUP = auto()
    COMPLETE = auto()


def existing_state(server: ExistingServer, required_backup: str | None) -> ExistingState:
    """Classify an existing server. `required_backup` is the ID of the backup that --at has chosen, if any."""
    if server.status == "ERROR":
        return ExistingState.UNFINISHED if server.is_unfinished else ExistingState.BROKEN
    is_source_known = server.image or server.status != "BUILD"
    if required_backup and is_source_known and server.image != required_backup:
        return ExistingState.FROM_OTHER_BACKUP
    return ExistingState.UNFINISHED if server.is_unfinished else ExistingState.COMPLETE


def end_if_existing(plan: ServerPlan, servers: Sequence[ExistingServer], options: RestoreOptions) -> bool:
    """End the plan's outcome if its existing `servers` leave nothing to build, and return whether they do.

    An unfinished server, or one that stands in the way, is recorded in the plan.
    """
    if not servers:
        return False
    plan.unfinished = next((server for server in servers if server.is_unfinished), None)
    server = plan.unfinished or min(servers, key=lambda server: server.status == "ERROR")
    outcome = plan.outcome
    match existing_state(server, None if options.at_s is None else plan.backup.id):
        case ExistingState.UNFINISHED:
            return False
        case ExistingState.BROKEN:
            plan.conflict = f"its server {server.id} is in ERROR, and a hard reboot may repair it"
        case ExistingState.FROM_OTHER_BACKUP:
            plan.conflict = (
                f"its server {server.id} is not from the backup of {format_time(plan.backup.taken_s)}; `zonegw server "
                "rollback` goes back in place, and `zonegw server restore-beside` builds a copy"
            )
    outcome.new_server = server.id
    if plan.conflict:
        plan.original = server.id
        plan.unfinished = None
        return False
    outcome.end(EXISTS, "" if server.status in ("ACTIVE", "SHUTOFF") else f"it is {server.status}")
    if server.id != plan.series.server:
        plan.built_from = next((backup for backup in plan.series.backups if backup.id == server.image), None)
    outcome.backup = None
    outcome.age_s = None
    outcome.notes.clear()
    outcome.volumes.clear()
    for volume in failed_among(plan.built_from.volumes() if plan.built_from else plan.old_volumes):
        outcome.notes.append(f"its recovery point lacks its {volume.title}, which could not be saved")
    return True


def describe_losses(server: Server) -> str:
    """Return a phrase for all that deleting the server would destroy."""
    losses = ["its ID", "the ports that Nova has created for it"]
    if server.has_user_data:
        losses.append("its user data")
    if server.image or server.flavor.ephemeral:
        losses.append("the present data of its local disks")
    losses += [f"volume {volume.id} with its present data" for volume in server.volumes if volume.delete_on_termination]
    if server.has_vtpm:
        losses.append("its vTPM state")
    return listed(losses)


def select_unbuilt(cloud: Cloud, plans: Sequence[ServerPlan], options: RestoreOptions) -> list[ServerPlan]:
    """Return the plans of one project whose servers must be built or finished, and end the outcomes of the others.

    A server counts as restored if it has the plan's tag, or the planned name and one of the backups as its image.
    In the backups' own zone, the original server counts too.
    """
    if not plans:
        return []
    index = _index_servers(cloud, plans, options)
    unbuilt = []
    for plan in plans:
        own_backups = [] if plan.copy_id else plan.series.own_backups
        namesakes = [server for backup in own_backups for server in index[plan.outcome.name, backup.id]]
        if end_if_existing(plan, index[plan.tag] + namesakes, options):
            continue
        originals = [server for old_id in plan.ancestors for server in index[old_id] + index[RESTORED_FROM + old_id]]
        if originals and not (plan.unfinished or plan.original):
            plan.original = originals[0].id
            plan.conflict = f"its original {plan.original} still exists here, without the data from {options.zone}"
        unbuilt.append(plan)
    return unbuilt


def _index_servers(cloud: Cloud, plans: Sequence[ServerPlan], options: RestoreOptions) -> _Index:
    index: _Index = defaultdict(list)
    volume_backed = {key for plan in plans if plan.backup.is_of_volume for key in (plan.outcome.name, plan.tag)}
    for server in cloud.nova.list_servers(tenant_id=plans[0].project):
        # The image of a volume-backed server costs requests to Cinder.
        needs_image = server.image or volume_backed & {server.name, *server.tags}
        image = cloud.source_image(server) if needs_image else None
        existing = ExistingServer(server.id, server.status, image, UNFINISHED in server.tags)
        if not any(tag.startswith(COPY) for tag in server.tags):
            index[server.name, image].append(existing)
        for key in (server.id, *server.tags):
            index[key].append(existing)
        if options.zone == cloud.zone:
            index[RESTORED_FROM + server.id].append(existing)
    return index
