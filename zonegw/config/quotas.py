"""[quotas] of zonegw.toml: limits on the number and size of a project's images, counted from what this gateway
knows.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Any

from msgspec import Meta

from raftreg.service.human_values import keystone_form, size_bytes
from raftreg.service.mistakes import warn
from raftreg.service.printing import printable
from raftreg.service.settings import NO_KEY, Amount, Parsed

SIZE = "image_size_total"
STAGE = "image_stage_total"
COUNT = "image_count_total"
UPLOADING = "image_count_uploading"
NAMES = (SIZE, STAGE, COUNT, UPLOADING)
UNBOUNDED = -1
MIB = 1 << 20

Quota = Annotated[int, Meta(ge=UNBOUNDED, description=f"a whole number, or {UNBOUNDED} for no limit")]


def _mebibytes(value: Any, _key: str, _base: Path) -> int:
    """Parse a size quota, given in MiB or as a string like "2TB", into whole MiB, rounding up."""
    if isinstance(value, str):
        return -(-size_bytes(value, MIB) // MIB)
    if type(value) is not int or value < UNBOUNDED:
        raise ValueError
    return value


SizeQuota = Annotated[
    int,
    Parsed(_mebibytes),
    Meta(description=f'a whole number of MiB, a size like "2TB" or "1.5 GiB", or {UNBOUNDED} for no limit'),
]


@dataclass(frozen=True, slots=True)
class ProjectQuotas:
    """The quotas of one project, in [quotas.projects.PROJECT]. Each value that is set overrides the default in
    [quotas].
    """

    image_size_total: SizeQuota | None = None
    """Maximum total size of a project's image data, in MiB or like "2TB". Each copy of an image counts, except those
    that replication rules, [cache.prefetch] or `images.hold_public` have added.
    """
    image_stage_total: SizeQuota | None = None
    """Maximum total size of a project's staged data that wait for their import, in MiB or like "50GiB"."""
    image_count_total: Quota | None = None
    """Maximum number of a project's images."""
    image_count_uploading: Quota | None = None
    """Maximum number of a project's images whose data are being uploaded or wait for their import."""


@dataclass(frozen=True, slots=True)
class QuotaRules(ProjectQuotas):
    """The default quotas for all projects, with overrides for individual projects. An unset quota is unlimited."""

    projects: dict[str, ProjectQuotas] = field(default_factory=dict)
    """Quotas of individual projects, by project ID."""
    keystone: bool = False
    """Use the unified limits of Keystone. Where it has none, the quotas here apply. The user of [auth.keystone] needs
    the role `reader` for the whole system."""
    keystone_region: str = ""
    """Region of this zone in Keystone. Limits of other regions don't count. Default: the region that has limits; if
    several have, the lowest limits apply."""
    keystone_refresh_s: Amount = 300
    """Interval at which the unified limits are fetched from Keystone."""
    spellings: dict[str, str] = field(default_factory=dict, metadata=NO_KEY)
    """A map from normalized project IDs to the keys of `projects` that the operator spelled differently. Such a quota
    applies to both spellings.
    """

    def __post_init__(self) -> None:
        for typed in self.projects:
            meant = keystone_form(typed)
            if meant and meant != typed:
                is_alone = meant not in self.projects and self.spellings.setdefault(meant, typed) == typed
                effect = "write that" if is_alone else "another table has that ID and takes precedence: merge them"
                warn(f"quotas.projects.{printable(typed)} is read as {meant}; {effect}")
        if self.keystone_region and not self.keystone:
            warn("quotas.keystone_region has no effect without keystone = true")

    def bound(self, project: str, name: str) -> int:
        """Return a project's configured quota `name` (one of `NAMES`), or `UNBOUNDED` if it has none."""
        own = getattr(self.projects.get(self.spellings.get(project, project)), name, None)
        limit = getattr(self, name) if own is None else own
        return UNBOUNDED if limit is None else int(limit)
