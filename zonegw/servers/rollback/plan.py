"""The plan of a rollback: its recovery point, and what happens to each of the server's volumes. It changes nothing."""

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field, replace

from zonegw.errors import ConfigError
from zonegw.servers.adapters.cinder_records import CinderVolume
from zonegw.servers.adapters.cloud import Cloud
from zonegw.servers.adapters.gateway import DeletedPoint
from zonegw.servers.adapters.nova_records import Server
from zonegw.servers.backup.attached_volumes import record_of
from zonegw.servers.errors import ServerError
from zonegw.servers.jobs import Outcome
from zonegw.servers.model.backups import BEFORE_ROLLBACK, Backup, Series, format_time, is_nova_id
from zonegw.servers.model.rollbacks import Progress, result_in
from zonegw.servers.model.volumes import Volume
from zonegw.servers.restore.lookup import find_existing, find_history
from zonegw.servers.restore.options import RestoreOptions
from zonegw.servers.restore.point_names import check_time, point_option, resolve_point
from zonegw.servers.restore.point_selection import choose_point
from zonegw.servers.restore.server_plan import ServerPlan
from zonegw.servers.restore.volume_plan import VolumePlan, plan_volumes
from zonegw.servers.rollback.journal import Journal


@dataclass(frozen=True)
class Overwrite:
    """The plan to overwrite one of the server's volumes with the backup in `source`."""

    volume: Volume
    source: VolumePlan


@dataclass
class Disk:
    """One disk's row in a rollback's plan and result. `volume` is None for a local root disk, and for a planned one.

    `size` is in GiB, `backup` is the image that the disk gets, and `evidence` is what shows that it has got it.
    """

    device: str
    volume: str | None
    name: str | None
    size: int
    action: str
    backup: str | None
    evidence: str | None = None


@dataclass
class RollbackOutcome(Outcome):
    """The result of a rollback. `image` is the server's image afterwards, and `undo` and `next_step` are commands."""

    point: str | None = None
    disks: list[Disk] = field(default_factory=list)
    image: str | None = None
    undo: str | None = None
    new_point: str | None = None
    """The recovery point with which the rollback has ended."""
    next_step: str | None = None

    def clear_plan(self) -> None:
        """Remove what the rollback would have done, because it has failed."""
        self.notes.clear()
        self.disks.clear()
        self.image = None


@dataclass
class RollbackPlan:
    """The plan to roll back `server` to the recovery point in `target`. `volumes` are those that it had before."""

    server: Server
    history: Series
    journal: Journal
    outcome: RollbackOutcome
    target: ServerPlan
    volumes: list[Volume]
    in_cinder: dict[str, CinderVolume]
    overwrites: list[Overwrite] = field(default_factory=list)
    additions: list[VolumePlan] = field(default_factory=list)
    """The volumes that the server has lost since, and gets as new ones."""
    removals: list[Volume] = field(default_factory=list)
    """The volumes that a rollback has added, and that its undo detaches."""
    is_incomplete: bool = False
    """Whether a volume of the recovery point's time is not rolled back."""
    losses: list[str] = field(default_factory=list)
    """What the overwrites may destroy, and no undo returns."""

    @property
    def has_local_root(self) -> bool:
        return not any(volume.is_root for volume in self.volumes)

    @property
    def images(self) -> list[Backup]:
        """The backups that the rollback reads."""
        sources = [overwrite.source for overwrite in self.overwrites] + self.additions
        return [self.target.backup, *(source.backup for source in sources if source.backup != self.target.backup)]

    @property
    def omits_free_text(self) -> bool:
        """Whether the chosen or the newest backup was made with --omit-free-text."""
        descriptions = self.target.backup.description(), self.history.description()
        return any(description.omits_free_text for description in descriptions if description)

    def images_of_points(self, root_ids: Collection[str]) -> list[Backup]:
        """Return the undeleted backups of the server's recovery points that have these IDs."""
        existing = [backup for backup in self.history.backups if not backup.kept]
        roots = [backup for backup in existing if backup.id in root_ids]
        return [backup for backup in existing if any(map(backup.shares_point_with, roots))]

    def report_unchanged(self, volume_title: str, reason: str) -> None:
        self.is_incomplete = True
        self.outcome.notes.append(f"its {volume_title} is not rolled back: {reason}")


def find_server(cloud: Cloud, options: RestoreOptions) -> Server:
    """Return the server that the options name. Raises ConfigError."""
    server = find_existing(cloud, options)
    if server is None:
        raise ConfigError(
            f"{cloud.zone} has no server {options.servers[0]!r:.80}: log in to its own zone. "
            "If it is deleted, use `zonegw server restore`"
        )
    return server


def plan_rollback(cloud: Cloud, server: Server, options: RestoreOptions, outcome: RollbackOutcome) -> RollbackPlan:
    """Plan the rollback of the server to --point or --at. Raises ConfigError and ServerError."""
    history, _ = find_history(cloud, options, server)
    target = _choose_target(cloud, history, replace(options, servers=[server.id]), outcome)
    outcome.name = server.name
    outcome.point = target.backup.id
    outcome.notes.insert(0, f"it gets the disks of {format_time(target.backup.taken_s)}")
    outcome.age_s = max(0, int(cloud.now_s() - target.backup.taken_s))
    journal = Journal(cloud, server)
    before = _state_before(journal, history, target.backup)
    saved = (backup for backup in history.backups if backup.kind == BEFORE_ROLLBACK and not backup.kept)
    if any(backup.taken_s > target.backup.taken_s for backup in saved) and not journal.is_resumed:
        outcome.notes.append(
            "it was rolled back before, or a rollback was cancelled: this rollback's undo returns to its present "
            "state, and `zonegw server saved-states` lists the earlier ones"
        )
    plan = RollbackPlan(server, history, journal, outcome, target, *_read_volumes(cloud, server, before))
    _pair_volumes(plan, before, cloud.user)
    outcome.volumes = [
        source.old.row(source.backup.id) for source in (*(item.source for item in plan.overwrites), *plan.additions)
    ]
    return plan


def _choose_target(cloud: Cloud, history: Series, options: RestoreOptions, outcome: Outcome) -> ServerPlan:
    """Return the point of --point, or the last up to --at. Unlike a restore, it never falls back to an older one."""
    zone = cloud.zone
    existing = replace(history, backups=[backup for backup in history.backups if not backup.kept])
    options = resolve_point(options, existing.backups)
    if options.point is None:
        deleted = cloud.gateway.list_deleted_points(history.project, history.server)
        retained = [DeletedPoint(root.id, root.taken_us) for root in history.backups if root.kept and root.is_root]
        check_time(options.until_s, existing.backups, [*deleted, *retained], is_strict=True)
    candidates = (backup for backup in existing.backups if int(backup.taken_s) <= options.until_s)
    wanted = next(
        (backup for backup in candidates if backup.id == options.point or (backup.is_root and not options.point)), None
    )
    advice = "choose a point from `zonegw server points`"
    if wanted is None:
        raise ServerError(f"it has no undeleted backup from before --at: {advice}")
    target = choose_point(existing, replace(options, at_s=int(wanted.taken_s), point=wanted.id), zone.__eq__, outcome)
    if target is None or target.backup != wanted:
        outcome.notes.clear()
        outcome.backup = None
        raise ServerError(
            f"its backup of {format_time(wanted.taken_s)} is incomplete, deactivated or not stored in {zone}: "
            f"{advice}, or try `zonegw server restore-beside`, which also reads other zones' copies"
        )
    return target


def _state_before(journal: Journal, history: Series, target: Backup) -> Backup | None:
    """Return the backup in which an unfinished rollback has saved the server. Raises ServerError for a third target."""
    progress = journal.progress
    if not progress.undo:
        return None
    backups = {backup.id: backup for backup in history.backups if not backup.kept}
    if progress.target in backups and target.id not in (progress.target, progress.undo):
        choices = {"finish": progress.target, "undo": progress.undo}
        advice = [f"{verb} it with `{point_option(backups[key])}`" for verb, key in choices.items() if key in backups]
        advice.append("try --cancel")
        raise ServerError(f"another rollback of it has not finished: {', or '.join(advice)}")
    if progress.undo not in backups:
        raise ServerError(
            f"the state that its unfinished rollback has saved is deleted ({progress.undo}). If no disk has changed, "
            f"--cancel ends the rollback. Else run `zonegw server holds --release {journal.hold.holder}`, unlock it, "
            "attach any volume that it lacks, and begin anew"
        )
    return backups[progress.undo]


def _read_volumes(cloud: Cloud, server: Server, before: Backup | None) -> tuple[list[Volume], dict[str, CinderVolume]]:
    """Return the server's volumes, including one that a killed run has detached, and Cinder's records of them."""
    volumes = {}
    in_cinder = {}
    for attachment in cloud.nova.list_attachments(server.id):
        volume = in_cinder[attachment.volume_id] = cloud.cinder.get_volume(attachment.volume_id)
        volumes[volume.id] = record_of(server, attachment, volume)
    for saved in before.volumes() if before else ():
        found = cloud.cinder.find_volume(saved.id) if is_nova_id(saved.id) else None
        if found and found.project == server.project:
            volumes[saved.id] = saved
            in_cinder[saved.id] = found
    return sorted(volumes.values(), key=lambda volume: (len(volume.device), volume.device)), in_cinder


def _pair_volumes(plan: RollbackPlan, before: Backup | None, user: str) -> None:
    """Decide for each volume of the recovery point, and each of the server, what happens to it."""
    target = plan.target
    sources = {source.old.id: source for source in plan_volumes(target.point, dict)}
    unpaired = list(plan.volumes)
    old_ids = {old.id for old in target.old_volumes}
    progress = plan.journal.progress
    added_earlier = _list_additions(plan.history.backups)
    undone = _list_undone_additions(plan)
    for old in target.old_volumes:
        present = _find_successor(old, unpaired, old_ids, progress)
        if present is None:
            _plan_volume(plan, old, sources.get(old.id), None)
            continue
        unpaired.remove(present)
        is_added = present.id in progress.added.values()
        is_in_place = present.id == old.id or (present.is_root and old.is_root)
        creator = plan.in_cinder[present.id].user_id
        if not (is_added or is_in_place or creator == user or present.id in added_earlier):
            plan.report_unchanged(
                old.title,
                f"its {present.title} claims to be restored from it, but user {creator} has created that volume: "
                "log in as that user if it is an operator, or else detach the volume",
            )
        elif before and not is_added and present.id not in {volume.id for volume in before.volumes()}:
            plan.report_unchanged(old.title, f"its {present.title} was attached during the rollback, and is not saved")
        else:
            _plan_volume(plan, old, sources.get(old.id), present)
    unlisted = [key for key in (target.description.volumes if target.description else ()) if key not in old_ids]
    for volume_id in unlisted:
        plan.report_unchanged(f"volume {volume_id}", "this backup was made without --volumes")
    for volume in unpaired:
        if volume.id in undone and not (volume.is_root or volume.multiattach):
            plan.removals.append(volume)
            plan.outcome.notes.append(
                f"its {volume.title} was added by a rollback after this backup: it is detached, and keeps its data"
            )
        elif not target.backup.description():
            plan.report_unchanged(volume.title, "this backup has only the root disk")
        elif volume.id not in unlisted:
            plan.outcome.notes.append(f"its {volume.title} was attached after this backup: it stays, with its data")


def _find_successor(old: Volume, volumes: list[Volume], old_ids: Collection[str], progress: Progress) -> Volume | None:
    """Return the volume that stands for `old`: itself, else its replacement by this rollback, else a restored copy.

    Only its metadata show that a volume is such a copy, and tenants can edit those.
    """
    by_id = {volume.id: volume for volume in volumes}
    copies = (volume for volume in volumes if volume.disk_id == old.disk_id and volume.id not in old_ids)
    return by_id.get(old.id) or by_id.get(progress.added.get(old.id, "")) or next(copies, None)


def _list_additions(backups: Iterable[Backup]) -> set[str]:
    """Return the IDs of the volumes that were added by the finished rollbacks whose saved states are in `backups`."""
    results = filter(None, (result_in(backup.properties) for backup in backups))
    return {volume_id for result in results for volume_id in result.added}


def _list_undone_additions(plan: RollbackPlan) -> set[str]:
    """Return the volumes that rollbacks have added since the chosen point, if that is the saved state of one."""
    target = plan.target.backup
    progress = plan.journal.progress
    is_saved_state = target.id == progress.undo or result_in(target.properties)
    if not is_saved_state:
        return set()
    added = _list_additions(backup for backup in plan.history.own_backups if backup.taken_s >= target.taken_s)
    return added | set(progress.added.values()) if target.id == progress.undo else added


def _plan_volume(plan: RollbackPlan, old: Volume, source: VolumePlan | None, present: Volume | None) -> None:
    notes = plan.outcome.notes
    if old.omitted == "excluded":
        notes.append(f"its {old.title} is not rolled back: it was excluded from the backups")
    elif old.multiattach or (present and present.multiattach):
        plan.report_unchanged(old.title, "other servers may use a shared volume; see `zonegw server restore-volume`")
    elif source is None:
        plan.report_unchanged(old.title, "this recovery point lacks it")
    elif present is None:
        plan.additions.append(source)
        notes += old.omission_notes()
        notes.append(
            f"it no longer has its {old.title}, and gets a new volume from the backup; the old one is not changed"
        )
    elif present.omitted:
        plan.report_unchanged(old.title, f"it is {present.omitted} now, so its present data can't be saved")
    else:
        plan.overwrites.append(Overwrite(present, source))
        if present.left_out:  # a repeated run has this record from the saved state
            plan.losses.append(
                f"its {present.title} may lose image metadata or a device tag that its saved state omits"
            )
        if present.size > source.size_gib:
            notes.append(
                f"its {present.title} has grown, and keeps its {present.size} GiB: the backup fills the first "
                f"{source.size_gib} GiB, and the rest may keep its data"
            )
