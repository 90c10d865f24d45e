"""Which servers a run of `zonegw server backup` chooses, and its other options."""

import hashlib
import json
from collections.abc import Sequence
from dataclasses import dataclass, field

from zonegw.servers.cloud import Document
from zonegw.servers.model.retention import Policy

NO_BACKUP = "zonegw-no-backup"
"""A server with this tag is backed up only if it is named. In the metadata of a volume, it excludes the volume."""


@dataclass(frozen=True)
class Selection:
    """Methods take a server as Nova shows it. `kind` is the type of the backups."""

    kind: str
    servers: Sequence[str] = ()
    projects: Sequence[str] = ()
    tags: Sequence[str] = ()
    metadata: dict[str, str] = field(default_factory=dict)
    availability_zone: str | None = None
    excluded: Sequence[str] = ()
    excluded_tags: Sequence[str] = ()

    def digest(self) -> str:
        """Identifies the runs of one timer, also after its exclusions or its retention have changed."""
        parts = self.kind, sorted({*self.projects}), sorted({*self.tags}), self.metadata, self.availability_zone
        return hashlib.sha256(json.dumps(parts, sort_keys=True).encode()).hexdigest()[:16]

    def concerns(self, server: Document) -> bool:
        """Whether the run may report on the server."""
        is_in_zone = self.availability_zone in (None, server.get("OS-EXT-AZ:availability_zone"))
        return is_in_zone and (not self.servers or server["id"] in self.servers or server["name"] in self.servers)

    def has_project(self, project: str) -> bool:
        return not self.projects or project in self.projects

    def covers(self, server: Document) -> bool:
        """Whether the filters choose the server. It may still be excluded."""
        return (
            self.concerns(server)
            and self.has_project(server["tenant_id"])
            and set(self.tags) <= set(server["tags"])
            and self.metadata.items() <= server["metadata"].items()
        )

    def why_excluded(self, server: Document) -> str | None:
        if server["id"] in self.excluded or server["name"] in self.excluded:
            return "--exclude names it"
        tags = () if self.servers else (NO_BACKUP, *self.excluded_tags)
        return next((f"it has the tag {tag}" for tag in tags if tag in server["tags"]), None)


@dataclass(frozen=True)
class Wanted:
    """The options of a run. `timeout_s` bounds one server's backup, and `deadline_s` all of them."""

    selection: Selection
    policy: Policy | None
    min_age_s: int
    timeout_s: int
    deadline_s: int
    expire_deleted_s: int | None
    is_dry: bool
    volumes: bool = False
