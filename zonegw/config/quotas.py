"""[quotas] of zonegw.toml: how much a project may have, as far as this gateway knows."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Annotated

from msgspec import Meta

from raftreg.service.mistakes import warn
from raftreg.service.settings import Amount

SIZE, STAGE, COUNT, UPLOADING = "image_size_total", "image_stage_total", "image_count_total", "image_count_uploading"
NAMES = (SIZE, STAGE, COUNT, UPLOADING)
UNBOUNDED = -1

Quota = Annotated[int, Meta(ge=UNBOUNDED, description=f"a whole number, or {UNBOUNDED} for no bound")]


@dataclass(frozen=True, slots=True)
class ProjectQuotas:
    """Quotas of one project, [quotas.projects.PROJECT]. They replace those for all projects one by one."""

    image_size_total: Quota | None = None
    """MiB of image data. An image with copies in several zones counts once for each."""
    image_stage_total: Quota | None = None
    """MiB of staged data that wait for their import."""
    image_count_total: Quota | None = None
    """Images."""
    image_count_uploading: Quota | None = None
    """Images whose data are being uploaded or wait for their import."""


@dataclass(frozen=True, slots=True)
class QuotaRules(ProjectQuotas):
    """Quotas of every project, and of single ones. Without a quota there is no bound."""

    projects: dict[str, ProjectQuotas] = field(default_factory=dict)
    """Quotas of single projects by project ID."""
    keystone: bool = False
    """Use the unified limits of Keystone. Where it has none, the quotas here hold. The user of [auth.keystone] needs
    the role `reader` for the whole system."""
    keystone_region: str = ""
    """Region of this zone in Keystone. Limits of other regions don't count. Default: the region that has limits; of
    several, the lowest limits hold."""
    keystone_refresh_s: Amount = 300
    """How often the limits are fetched."""

    def __post_init__(self) -> None:
        if self.keystone_region and not self.keystone:
            warn("quotas.keystone_region has no effect without keystone = true")

    def bound(self, project: str, name: str) -> int:
        """The quota `name`, one of NAMES, of a project; UNBOUNDED where there is none."""
        own = getattr(self.projects.get(project), name, None)
        found = getattr(self, name) if own is None else own
        return UNBOUNDED if found is None else int(found)
