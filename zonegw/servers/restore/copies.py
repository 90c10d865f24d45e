"""Turns the plan of a server or volume into that of a *copy*, which exists beside its original.

A copy takes over nothing: neither addresses nor shared volumes, and not the original's history. Its identity comes
from its backup and its name, so a repeated command finds it.
"""

from uuid import NAMESPACE_OID, uuid5

from msgspec.structs import replace

from zonegw.servers.model.backups import Backup, format_at
from zonegw.servers.model.description import Description
from zonegw.servers.restore.options import RestoreOptions
from zonegw.servers.restore.server_plan import ServerPlan
from zonegw.servers.restore.volume_plan import VolumePlan

# With the time, a name stays within 255 characters.
_NAME_CHARS_MAX = 230


def _identity(*parts: str) -> str:
    return str(uuid5(NAMESPACE_OID, " ".join(parts)))


def _dated(name: str, backup: Backup) -> str:
    return f"{name[:_NAME_CHARS_MAX]}-{format_at(backup.taken_s)}"


def copy_of_volume(plan: VolumePlan, server: str, name: str | None = None) -> VolumePlan:
    """Return the plan for a copy of the volume. `server` is the identity of the copied server that gets it, if any."""
    name = name or _dated(plan.old.name or plan.old.id, plan.backup)
    identity = _identity(plan.backup.id, server, name)
    # Tools such as Kubernetes find their volumes by the metadata.
    record = replace(plan.old, id=identity, name=name, ancestor=None, multiattach=False, metadata={})
    return VolumePlan(record, plan.backup)


def turn_into_copy(plan: ServerPlan, options: RestoreOptions) -> None:
    """Change a server's plan, so that it builds a copy with only the flavor and the disks of the original."""
    outcome = plan.outcome
    plan.misses_volume = plan.lacks_data(options)
    plan.copy_name = options.new_name or _dated(outcome.name, plan.backup)
    plan.copy_id = _identity(plan.backup.id, plan.copy_name)
    plan.volumes = [copy_of_volume(volume, plan.copy_id) for volume in plan.volumes]
    plan.old_volumes = [volume.old for volume in plan.volumes]
    plan.details = None
    plan.later_exposures = []
    if old := plan.description:
        plan.description = Description(
            old.flavor, old.project, volumes=old.volumes, vtpm=old.vtpm, config_drive=old.config_drive
        )
    if options.network:
        outcome.notes.append(
            "its copy is not isolated: it gets a new address, and with port security the group `default`"
        )
    else:
        outcome.notes.append("its copy has no network: use its console, or `openstack server add network`")
