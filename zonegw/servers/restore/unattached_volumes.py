"""Plans and restores volumes without a server: those that no recovery point of a restore has, and a single named
one.
"""

from contextlib import suppress
from dataclasses import dataclass

from msgspec.structs import replace

from raftreg.model.recovery_points import RecoveryPoint
from zonegw.servers.adapters.cloud import Cloud
from zonegw.servers.errors import Refused
from zonegw.servers.jobs import FAILED, SKIPPED, Job, VolumeOutcome
from zonegw.servers.model.backups import Backup, format_time
from zonegw.servers.model.volume_history import VolumeHistory
from zonegw.servers.restore.builder import Builder
from zonegw.servers.restore.copies import copy_of_volume
from zonegw.servers.restore.options import RestoreOptions
from zonegw.servers.restore.point_selection import CanRead
from zonegw.servers.restore.project_points import ProjectPoints
from zonegw.servers.restore.quota import reserve
from zonegw.servers.restore.server_plan import EXISTS, LEFT_OUT, READY
from zonegw.servers.restore.servers import RESTORED
from zonegw.servers.restore.volume_plan import VolumeOffer, VolumePlacement, VolumePlan


@dataclass
class UnattachedPlan:
    """The plan to restore one volume into `project`, without attaching it."""

    project: str
    volume: VolumePlan
    outcome: VolumeOutcome

    def check(self, cloud: Cloud, offer: VolumeOffer, placement: VolumePlacement, options: RestoreOptions) -> None:
        """Decide whether the volume must and can be restored here. With only a shortage, it is READY with a reason."""
        outcome = self.outcome
        cloud.keystone.check_usable(self.project)
        if existing := offer.find_finished(self.volume.old.id):
            outcome.new_server = existing.id
            outcome.backup = None
            outcome.notes.clear()
            if existing.id == self.volume.old.id or existing.image_id == self.volume.backup.id:
                outcome.end(EXISTS)
            else:
                time = format_time(self.volume.backup.taken_s)
                outcome.end(
                    SKIPPED,
                    f"volume {existing.id} is not from its backup of {time}: see `zonegw server restore-volume`",
                )
            return
        outcome.age_s = max(0, int(cloud.now_s() - self.volume.backup.taken_s))
        volumes = [self.volume]
        missing = offer.match(volumes, options.names.volume_types)
        obstacles = missing or placement.place(volumes) + reserve(offer.free_quota, offer.count_quota(volumes))
        outcome.notes += () if missing else offer.notes_on_existing(volumes)
        outcome.end(FAILED if missing else READY, f"missing: {'; '.join(obstacles)}" if obstacles else "")

    def job(self, builder: Builder) -> Job:
        def restore() -> None:
            creator = builder.volumes(self.project)
            (device,) = creator.restore([self.volume], self.outcome.notes)
            creator.finish([self.volume], [device.uuid])
            self.outcome.new_server = device.uuid
            self.outcome.end(RESTORED)

        return Job(self.outcome, restore)


def why_volume_left_out(history: VolumeHistory, options: RestoreOptions) -> str | None:
    """Return why a restore of its project leaves the volume out, or None if it is included."""
    advice = "`zonegw server restore-volume` restores it anyway"
    deleted_s = history.deleted_s()
    if deleted_s is not None and deleted_s <= options.until_s:
        return f"it was deleted before {format_time(deleted_s)}; {advice}"
    is_retained = all(sighting.source.kept == "delay" for sighting in history.sightings)
    if is_retained and options.at_s is None and not options.any_copy:
        return f"all its backups were deleted; {advice}"
    return None


def choose_backup(
    history: VolumeHistory, options: RestoreOptions, can_read: CanRead, outcome: VolumeOutcome
) -> VolumePlan | None:
    """Return a plan with the volume's newest readable backup up to --at. If there is none, end `outcome` as SKIPPED."""

    def is_readable(backup: Backup) -> bool:
        counted = replace(backup, kept=None, shared=[] if options.any_copy else backup.shared)
        return backup.status == "active" and any(map(can_read, RecoveryPoint([counted]).zones))

    saved = [
        sighting
        for sighting in history.sightings
        if sighting.is_saved and int(sighting.source.taken_s) <= options.until_s
    ]
    if options.point:
        saved = [sighting for sighting in saved if sighting.source.id == options.point]
    chosen = next((sighting for sighting in saved if is_readable(sighting.source)), None)
    if chosen is None:
        if saved:
            problem = "none of its backups has a copy that this zone can read"
        elif history.backups:
            problem = f"its first backup is of {format_time(history.backups[-1].taken_s)}, after --at"
        else:
            problem = "no backup holds it"
        last = history.last.source
        holder = "" if last.server in history.ids else f" with server {last.name() or last.server}"
        outcome.end(SKIPPED, f"{problem}; it was last seen on {format_time(last.taken_s)}{holder}")
        return None
    if chosen is not saved[0]:
        outcome.notes.append(f"its newer backup of {format_time(saved[0].source.taken_s)} can't be read here")
    outcome.notes += chosen.volume.omission_notes()
    outcome.backup = chosen.source.id
    outcome.volumes = [chosen.volume.row(chosen.source.id)]
    return VolumePlan(replace(chosen.volume, id=history.volume.id, ancestor=history.volume.ancestor), chosen.source)


def plan_remaining(
    history: VolumeHistory, options: RestoreOptions, can_read: CanRead, outcome: VolumeOutcome
) -> VolumePlan | None:
    """Return the plan for a volume that no server of a restore has. If it is not restored, end `outcome` instead."""
    if reason := why_volume_left_out(history, options):
        outcome.end(LEFT_OUT, reason)
        return None
    plan = choose_backup(history, options, can_read, outcome)
    if plan and (attached := history.last_attached):
        last = attached.source
        outcome.notes.append(
            f"it is restored unattached, since no restored server's recovery point has it; on "
            f"{format_time(last.taken_s)}, server {last.name() or ''} ({last.server}) had it"
        )
    return plan


def plan_named(
    cloud: Cloud, history: VolumeHistory, options: RestoreOptions, can_read: CanRead
) -> tuple[VolumeOutcome, UnattachedPlan | None]:
    """Plan a new volume from a backup of the named one, and return its outcome with its plan if it has a backup."""
    project = history.last.source.project or ""
    outcome = VolumeOutcome(history.volume.id, history.volume.label, cloud.keystone.project_name(project))
    volume = choose_backup(history, options, can_read, outcome)
    if volume is None:
        outcome.result = FAILED
        return outcome, None
    plan = UnattachedPlan(project, copy_of_volume(volume, "", options.new_name), outcome)
    plan.check(cloud, VolumeOffer(cloud, project), VolumePlacement(cloud, options.availability_zone), options)
    outcome.notes.append(f"the new volume's name is {plan.volume.old.name!r}")
    return outcome, plan


def name_remaining(points: ProjectPoints, offer: VolumeOffer, options: RestoreOptions) -> None:
    """In a restore of named servers, note each volume that one of them had last, and that this zone still lacks."""
    for history in points.remaining_volumes():
        if (attached := history.last_attached) is None:
            continue
        plan = next((plan for plan in points.plans if attached.source in plan.series.backups), None)
        if plan is None or why_volume_left_out(history, options):
            continue
        with suppress(Refused):
            existing = offer.find_finished(history.volume.id)
            if existing and (existing.id == history.volume.id or existing.image_id == history.last.source.id):
                continue
        plan.misses_volume = True
        plan.outcome.notes.append(
            f"{history.volume.title}, which it had on {format_time(attached.source.taken_s)}, is not restored: "
            "restore its project, or use `zonegw server restore-volume`"
        )
