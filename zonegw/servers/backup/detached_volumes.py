"""Finds the *detached* volumes of a run: those that its servers have had, and that no server has now.

A volume's *holder* is the server that had it last. While a backup lists the volume with its holder, and the holder
exists, the volume is chosen and excluded with that server. Afterwards it belongs to the timers that have saved it.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from zonegw.servers.adapters.gateway import Finding
from zonegw.servers.adapters.nova_records import Server
from zonegw.servers.backup.findings import OF_VOLUME
from zonegw.servers.backup.options import BackupOptions
from zonegw.servers.model.backups import Series
from zonegw.servers.model.volume_history import volume_histories


@dataclass
class _Past:
    """What is known of one volume. `kinds` are the types of the backups that hold or list it."""

    holder: str | None = None
    kinds: set[str] = field(default_factory=set)


class DetachedVolumes:
    """Decides which volumes without a server belong to a run. It sends no request.

    `servers`, by ID, `all_series` and `findings` are the zone's at the run's start, before any rotation.
    """

    def __init__(
        self,
        options: BackupOptions,
        servers: Mapping[str, Server],
        all_series: Iterable[Series],
        findings: Iterable[Finding],
    ) -> None:
        self._options = options
        self._selection = selection = options.selection
        self._servers = servers
        self._has_server = any(map(selection.covers, servers.values()))
        self._pasts: dict[str, dict[str, _Past]] = defaultdict(lambda: defaultdict(_Past))
        self._read_backups(all_series)
        for server in servers.values():
            for volume in server.volumes:
                self._pasts[server.project][volume.id].holder = server.id
        timers = set()
        for finding in findings:
            timers.add(finding.selection)
            if finding.selection == OF_VOLUME and finding.result in ("failed", "skipped"):  # it may have no backup
                self._pasts[finding.project].setdefault(finding.server, _Past())
        is_only_timer = self._has_server and timers <= {"", OF_VOLUME, selection.digest()}
        self._has_all_volumes = selection.has_whole_projects or is_only_timer

    def _read_backups(self, all_series: Iterable[Series]) -> None:
        projects = defaultdict(list)
        for series in all_series:
            if series.project and self._selection.has_project(series.project):
                projects[series.project].append(series)
        for project, own in projects.items():
            # A backup without volumes has only their IDs, in its description.
            listings = [
                (backup, volume_id)
                for series in own
                for backup in series.backups
                if backup.is_trusted and (description := backup.description())
                for volume_id in description.volumes
            ]
            listings += [
                (sighting.source, history.volume.id)
                for history in volume_histories(own)
                for sighting in history.sightings
                if sighting.volume.id == history.volume.id
            ]
            for backup, volume_id in sorted(listings, key=lambda listing: listing[0].taken_us):
                past = self._pasts[project][volume_id]
                past.kinds.add(backup.kind)
                if backup.server != volume_id:
                    past.holder = backup.server

    def to_save(self) -> dict[str, set[str]]:
        """Return the IDs of the volumes that the run saves if they exist and no server has them, by project."""
        if not self._options.detached_volumes:
            return {}
        return {
            project: {volume_id for volume_id in pasts if self._belongs_to_run(project, volume_id)}
            for project, pasts in self._pasts.items()
        }

    def applies_policy(self, project: str, volume_id: str) -> bool:
        """Return whether the run's keep options and expiry are meant for the volume, and not only for other servers."""
        if self._options.unattached_volumes or self._options.expires_only:
            return True
        holder = self.holder(project, volume_id)
        return self._selection.chooses(holder) if holder else self._has_all_volumes

    def why_excluded(self, project: str, volume_id: str) -> str | None:
        """Return why the volume is not saved, if that was asked of this run. Otherwise another timer may save it."""
        holder = self.holder(project, volume_id)
        if holder and self._selection.covers(holder) and self._selection.why_excluded(holder):
            return f"its last server {holder.id} is excluded"
        if not self._options.detached_volumes and self._belongs_to_run(project, volume_id):
            return "--no-detached-volumes leaves it out"
        return None

    def _past(self, project: str, volume_id: str) -> _Past:
        return self._pasts.get(project, {}).get(volume_id) or _Past()

    def holder(self, project: str, volume_id: str) -> Server | None:
        """Return the volume's holder if it exists. A tenant's backup can name a server of any project."""
        server = self._servers.get(self._past(project, volume_id).holder or "")
        return server if server and server.project == project else None

    def _belongs_to_run(self, project: str, volume_id: str) -> bool:
        if holder := self.holder(project, volume_id):
            return self._selection.chooses(holder)
        has_saved_it = self._has_server and self._selection.kind in self._past(project, volume_id).kinds
        return self._selection.tracks_project(project) and (self._has_all_volumes or has_saved_it)
