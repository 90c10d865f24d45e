"""Chooses the recovery points of one project's servers, and accounts for all its volumes. It sends no request."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import cache, partial

from msgspec import structs

from raftreg.model.recovery_points import newest_first
from raftreg.model.server_disks import was_quiesced
from zonegw.servers.errors import ServerError
from zonegw.servers.jobs import FAILED, Outcome
from zonegw.servers.model.backups import Backup, Series, format_time
from zonegw.servers.model.lineage import Lineage, follows
from zonegw.servers.model.volume_history import VolumeHistory, volume_histories
from zonegw.servers.restore.newer_backups import NewerBackups, added_exposures
from zonegw.servers.restore.options import RestoreOptions
from zonegw.servers.restore.point_selection import (
    CanRead,
    add_volumes,
    choose_point,
    newest_volume_backups,
    why_left_out,
)
from zonegw.servers.restore.server_plan import LEFT_OUT, ServerPlan
from zonegw.servers.restore.volume_plan import VolumePlan


class ProjectPoints:
    """The recovery points of one project. `own` are its series from the source zone, and `relatives` from others."""

    def __init__(
        self, own: Sequence[Series], relatives: Sequence[Series], options: RestoreOptions, can_read: CanRead
    ) -> None:
        self._own = own
        self._own_ids = {series.server for series in own}
        self._options = options
        self._can_read = can_read
        self._lineage = Lineage(own[0].project, [*relatives, *own])
        self._newer_backups = NewerBackups(own, options.at_s)
        self._volume_backups = cache(partial(newest_volume_backups, [*own, *relatives], options, can_read))
        self._histories: list[VolumeHistory] = []
        self.outcomes: list[Outcome] = []
        self.plans: list[ServerPlan] = []
        """The plans of the servers that have a recovery point."""

    def choose(self, selected: Sequence[Series], project_name: str) -> None:
        """Add an outcome for each selected server, and a plan if it has a recovery point."""
        servers = [series for series in selected if not series.is_volume]
        wanted = {
            series.server for series in servers if not (self._successor(series) or why_left_out(series, self._options))
        }
        for series in servers:
            outcome = Outcome(series.server, series.name() or "", project_name)
            self.outcomes.append(outcome)
            if successor := self._successor(series):
                outcome.end(LEFT_OUT, f"server {successor.server} has replaced it; name its ID to restore it anyway")
            elif plan := self.plan_server(self._history(series, wanted), outcome):
                outcome.notes += self._notes_on_descendants(series, plan.backup)
                self.plans.append(plan)
            else:
                outcome.notes += self._notes_on_descendants(series, None)
        self._drop_duplicates()
        foreign = {plan.backup.server: plan for plan in self.plans if plan.backup.server not in self._own_ids}
        borrowed = map(self._borrowed_series, foreign.values())
        self._histories = volume_histories([*self._own, *borrowed], self._options.until_s)
        if not self._options.is_drill:
            self._settle_moved_volumes()

    def plan_server(self, history: Series, outcome: Outcome) -> ServerPlan | None:
        """Return the plan with a server's recovery point and volumes. If there is none, end `outcome` instead."""
        plan = choose_point(history, self._options, self._can_read, outcome)
        if plan is None:
            return None
        outcome.quiesced = was_quiesced(plan.backup.properties, plan.backup.created_s)
        try:
            add_volumes(plan, self._volume_backups)
        except ServerError as error:
            outcome.end(FAILED, str(error))
            return None
        if plan.details and history.deleted_s() is None:  # a deleted server never had the later rules
            updated = self._newer_backups.update_details(plan.details, plan.details_s)
            plan.later_exposures = list(added_exposures(plan.details, updated))
            plan.details = updated
        return plan

    # Restored servers.

    def _successor(self, series: Series) -> Series | None:
        """Return the descendant in the source zone that has replaced this server, unless the operator has named it."""
        if self._options.servers:
            return None
        for heir in self._lineage.descendants(series.server):
            is_in_time = int(heir.backups[-1].taken_s) <= self._options.until_s
            has_backups = any(backup.kept != "delay" for backup in heir.backups)
            if heir.server in self._own_ids and follows(heir, series) and is_in_time and has_backups:
                return heir
        return None

    def _history(self, series: Series, wanted: set[str]) -> Series:
        """Return the backups to choose from: the server's own, its ancestors', and its successors' in other zones.

        It inherits nothing from an ancestor that the restore builds too, which is then in `wanted`.
        """
        if self._options.is_drill:
            return series
        history = self._lineage.history(series.server) if wanted.isdisjoint(series.ancestors()) else series
        if series.server in self._options.servers:
            return history
        heirs = (heir for heir in self._lineage.descendants(series.server) if heir.server not in self._own_ids)
        later = [backup for heir in heirs if follows(heir, series) for backup in heir.backups if backup.kept != "delay"]
        return replace(history, backups=newest_first([*later, *history.backups]))

    def _drop_duplicates(self) -> None:
        """Build only the latest of the servers that have inherited the same recovery point."""
        builders: dict[str, ServerPlan] = {}
        for plan in sorted(self.plans, key=lambda plan: -plan.series.newest().taken_us):
            builder = builders.setdefault(plan.backup.id, plan)
            if builder is not plan:
                plan.outcome.end(LEFT_OUT, f"server {builder.series.server} is restored from the same backup")
                self.plans.remove(plan)

    def _borrowed_series(self, plan: ServerPlan) -> Series:
        """Return the backups from another zone whose volumes count: an ancestor's chosen point, or all of an heir's."""
        relative = self._lineage.series_of(plan.backup.server)
        if plan.series.server in relative.ancestors():
            return relative
        return replace(relative, backups=newest_first(plan.point))

    def _notes_on_descendants(self, series: Series, chosen: Backup | None) -> Iterator[str]:
        for heir in () if self._options.is_drill else self._lineage.descendants(series.server):
            newest = heir.newest()
            if chosen and heir.server == chosen.server:
                yield (
                    f"it has continued as server {heir.server}: make sure that this no longer runs. For its own older "
                    f"backups, name its ID {series.server}"
                )
            elif newest.kept != "delay" and heir.backups[-1].taken_s <= self._options.until_s:
                yield (
                    f"it was restored as server {heir.server}, whose backup of {format_time(newest.taken_s)} may have "
                    f"later data: to restore that server, name it with --from {newest.zone}"
                )

    # Volumes.

    def _settle_moved_volumes(self) -> None:
        """Restore each volume once, if several servers' recovery points have it, and name newer states elsewhere."""
        holders: dict[str, list[tuple[ServerPlan, VolumePlan]]] = {}
        for plan in self.plans:
            for volume in plan.volumes:
                holders.setdefault(volume.old.id, []).append((plan, volume))
        for history in self._histories:
            planned = [pair for volume_id in sorted(history.ids) for pair in holders.get(volume_id, ())]
            if not planned:
                continue
            *earlier, (plan, volume) = sorted(planned, key=lambda pair: pair[1].backup.taken_us)
            for other, stale in earlier:
                if stale.old.is_root:
                    continue
                if stale.old.multiattach and volume.old.multiattach:
                    _share_volume(other, stale, volume)
                else:
                    _drop_volume(other, stale, plan.series.server)
            newest = next(iter(history.backups), volume.backup)
            if newest.taken_us > volume.backup.taken_us and not (
                volume.old.multiattach or newest in plan.series.backups
            ):
                plan.misses_volume = True
                plan.outcome.notes.append(
                    f"its {volume.old.title} has left it, and has a newer backup of {format_time(newest.taken_s)}: "
                    f"see `zonegw server restore-volume {volume.old.id}`"
                )

    def failed_server_of(self, history: VolumeHistory) -> Outcome | None:
        """Return the outcome of the server whose newest backup has the volume, if that server has no recovery point."""
        source = history.last.source
        is_planned = any(plan.series.server == source.server for plan in self.plans)
        if is_planned or source.point != self._lineage.series_of(source.server).backups[0].point:
            return None
        return next((row for row in self.outcomes if (row.server, row.result) == (source.server, FAILED)), None)

    def remaining_volumes(self) -> list[VolumeHistory]:
        """Return the volumes that a night has seen, that are not excluded, and that no server's plan restores or
        names.
        """
        accounted: set[str] = set()
        for plan in self.plans:
            if plan.built_from and plan.built_from != plan.backup:
                accounted.update(volume.id for volume in plan.built_from.volumes() if volume.omitted != "failed")
            else:
                accounted.update(volume.id for volume in plan.old_volumes if volume.omitted != "excluded")
                accounted.update(plan.description.volumes if plan.description else ())
        wanted = (history for history in self._histories if history.volume.omitted != "excluded")
        return [history for history in wanted if accounted.isdisjoint(history.ids)]


def _share_volume(plan: ServerPlan, volume: VolumePlan, newest: VolumePlan) -> None:
    """Give the server the `newest` version of its shared volume, which may have another ID since a restore."""
    old_id = volume.old.id
    volume.old = structs.replace(volume.old, id=newest.old.id, ancestor=newest.old.ancestor)
    volume.backup = newest.backup
    plan.old_volumes = [volume.old if old.id == old_id else old for old in plan.old_volumes]
    plan.outcome.volumes = [
        volume.old.row(newest.backup.id) if row["id"] == old_id else row for row in plan.outcome.volumes
    ]


def _drop_volume(plan: ServerPlan, volume: VolumePlan, new_holder: str) -> None:
    plan.volumes.remove(volume)
    plan.old_volumes = [old for old in plan.old_volumes if old.id != volume.old.id]
    plan.outcome.volumes = [row for row in plan.outcome.volumes if row["id"] != volume.old.id]
    plan.outcome.notes.append(f"its {volume.old.title} has moved to server {new_holder}, and is restored with it")
