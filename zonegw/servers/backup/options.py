"""Which servers a run of `zonegw server backup` chooses, and its other options."""

import hashlib
import json
import time
from collections.abc import Sequence
from dataclasses import dataclass, field

from zonegw.servers.adapters.nova_records import Server
from zonegw.servers.model.retention import Policy

NO_BACKUP = "zonegw-no-backup"
"""The tag that excludes a server, unless the server is named. In the metadata of a volume, it excludes the volume."""


@dataclass(frozen=True)
class Selection:
    """The filters and exclusions of a run. `kind` is the type of its backups."""

    kind: str
    servers: Sequence[str] = ()
    projects: Sequence[str] = ()
    tags: Sequence[str] = ()
    metadata: dict[str, str] = field(default_factory=dict)
    availability_zone: str | None = None
    excluded: Sequence[str] = ()
    excluded_tags: Sequence[str] = ()
    excluded_projects: Sequence[str] = ()

    def digest(self) -> str:
        """Return a hash that identifies the runs of one timer, even after its exclusions or retention have changed."""
        parts = self.kind, sorted({*self.projects}), sorted({*self.tags}), self.metadata, self.availability_zone
        return hashlib.sha256(json.dumps(parts, sort_keys=True).encode()).hexdigest()[:16]

    def concerns(self, server: Server) -> bool:
        """Return whether the run may report on the server."""
        is_in_zone = self.availability_zone in (None, server.availability_zone)
        return is_in_zone and (not self.servers or server.id in self.servers or server.name in self.servers)

    def has_project(self, project: str) -> bool:
        return not self.projects or project in self.projects

    def covers(self, server: Server) -> bool:
        """Return whether the filters choose the server. It may still be excluded."""
        return (
            self.concerns(server)
            and self.has_project(server.project)
            and set(self.tags) <= set(server.tags)
            and self.metadata.items() <= server.metadata.items()
        )

    def chooses(self, server: Server) -> bool:
        return self.covers(server) and not (self.why_excluded(server) or server.is_drill)

    @property
    def has_whole_projects(self) -> bool:
        """Whether no option leaves out single servers of the chosen projects."""
        return not any(
            (self.servers, self.tags, self.metadata, self.availability_zone, self.excluded, self.excluded_tags)
        )

    def tracks_project(self, project: str) -> bool:
        """Return whether the run handles those volumes of the project that belong to no server."""
        return not self.servers and self.has_project(project) and project not in self.excluded_projects

    def why_excluded(self, server: Server) -> str | None:
        if server.id in self.excluded or server.name in self.excluded:
            return "--exclude names it"
        if self.servers:
            return None
        if server.project in self.excluded_projects:
            return "--exclude-project names its project"
        return next((f"it has the tag {tag}" for tag in (NO_BACKUP, *self.excluded_tags) if tag in server.tags), None)


@dataclass(frozen=True)
class BackupOptions:
    """The options of a run. `timeout_s` bounds each step of one server's backup, and `deadline_s` all backups."""

    selection: Selection
    policy: Policy | None
    min_age_s: int
    timeout_s: int
    deadline_s: int
    expire_deleted_s: int | None
    is_dry: bool
    volumes: bool = True
    detached_volumes: bool = True
    """Whether the run saves the volumes that its servers have had, and that no server has now."""
    unattached_volumes: bool = False
    """Whether the run saves all volumes that no server has, including those that never had one."""
    omits_free_text: bool = False
    expires_only: bool = False
    """Whether the run makes no backups, and only handles deleted servers and volumes."""

    def has_expired(self, deleted_s: float | None, now_s: float, backed_up_s: float = 0.0) -> bool:
        """Return whether --expire-deleted has passed since `deleted_s`, by the gateway's `now_s` and the local
        clock. A deletion before the last backup, at `backed_up_s`, was dated by a wrong clock and counts from then.
        """
        if deleted_s is None or self.expire_deleted_s is None:
            return False
        return max(0, min(now_s, time.time()) - max(deleted_s, backed_up_s)) >= self.expire_deleted_s
