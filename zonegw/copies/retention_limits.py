"""Limits the space that the retained copies of a project's deleted images may take in this zone.

Their retention period must never be shortened, so nothing is evicted. Instead, a project at its limit gets no further
replicated copies until retained copies are removed.
"""

import logging
import time
from collections import Counter
from typing import NamedTuple

from raftreg.model import recovery_points
from raftreg.service.limit_use import Limit, Use
from raftreg.service.problems import Problem
from zonegw.blobs.ledger.trash import RetainedUsage, expiring_bytes, retained_usage
from zonegw.blobs.subsystem import Blobs
from zonegw.database import replicas
from zonegw.database.subsystem import Database
from zonegw.images.quotas import Quotas
from zonegw.records import Image
from zonegw.stores.filesystem import FilesystemStore
from zonegw.sync.uplink import Uplink

logger = logging.getLogger(__name__)

# The limit for one project's retained copies, unless `kept_max_bytes` is set or its quota gives a lower limit.
BYTES_MAX = 100 << 40
# The maximum number of retained images per project. Each has a row in the zone's database.
IMAGES_MAX = 1_000_000
# A project may take 80 % of the space that other data leave, which is four times the space that then stays free.
_FREE_SPACE_FACTOR = 4
# All projects together may take 90 %, so that the zone's own uploads still find space.
_FREE_SPACE_FACTOR_OF_ALL = 9
# How long quotas are cached, and how long a refused project is reported. The replicator retries within a minute.
_QUOTAS_S = 60
_REFUSED_S = 150
_NAMED_MAX = 5
# Up to this many last copies of one disk are exempt from the limit. Incomplete recovery points can pile up more.
_EXEMPT_MAX = 3


class _Allowance(NamedTuple):
    """The bytes that a project's retained copies may take, and whether its last copies are exempt from that limit."""

    project: str | None
    limit_bytes: int
    exempts_last: bool


class RetentionLimits:
    """Decides, at the zone's leader, whether a project's retained copies leave space for another replicated copy."""

    def __init__(self, db: Database, blobs: Blobs, quotas: Quotas, registry: Uplink) -> None:
        self._db = db
        self._blobs = blobs
        self._quotas = quotas
        self._registry = registry
        self._registry_quotas: dict[str, int | None] = {}
        self._quotas_cleared_at = 0.0
        self._refused: dict[str | None, tuple[float, str]] = {}
        self.problem = Problem("kept", logger, self._describe_problem, of_leader=True)
        self._fullest: _Allowance | None = None
        self.limit = Limit(
            "retained_copies",
            "bytes or images in retained copies",
            self._use_of_fullest,
            refused="that project's images are not copied into this zone",
            remedy="raise [deletion] kept_max_bytes, or run `zonegw data deleted purge --project ID`",
        )

    def _use_of_fullest(self) -> Use | None:
        """Return the present use of the project that was nearest to its limit when copies were last admitted."""
        if not self._db.store.is_writable:
            return None
        return Use(0, IMAGES_MAX) if self._fullest is None else self._use(self._fullest)

    def _use(self, allowance: _Allowance) -> Use:
        kept = retained_usage(self._db.store.committed(), allowance.project)
        taken = kept.stored_bytes - (kept.last_bytes if allowance.exempts_last else 0)
        holder = f"project {allowance.project}"
        uses = Use(taken, allowance.limit_bytes, holder), Use(kept.images, IMAGES_MAX, holder)
        return max(uses, key=lambda use: use.ratio)

    def _note(self, allowance: _Allowance) -> None:
        fullest = self._fullest
        if fullest is None or fullest.project == allowance.project:
            self._fullest = allowance
        else:
            self._fullest = max(allowance, fullest, key=lambda other: self._use(other).ratio)

    def _describe_problem(self) -> str | None:
        self._refused = {name: (until, why) for name, (until, why) in self._refused.items() if until > time.monotonic()}
        named = [f"project {name} ({why})" for name, (_, why) in self._refused.items()]
        if not named:
            return None
        more = f" and {len(named) - _NAMED_MAX} more" if len(named) > _NAMED_MAX else ""
        return (
            f"no further copies are made for {', '.join(named[:_NAMED_MAX])}{more}, until retained copies of deleted "
            "images expire; `zonegw data deleted purge --project ID` removes them now"
        )

    async def admits(self, image: Image, store: str | None) -> bool:
        """Return whether the image may be replicated into `store` now, given its project's retained copies.

        A refusal is recorded for `problem`. Raises RegistryAway.
        """
        project = image["owner"]
        kept = retained_usage(self._db.store.read(), image["owner"])
        why = await self._refusal_reason(image, store, kept) if kept.images else None
        if why is None:
            self._refused.pop(project, None)
        else:
            self._refused[project] = time.monotonic() + _REFUSED_S, why
        return why is None

    async def _refusal_reason(self, image: Image, store: str | None, kept: RetainedUsage) -> str | None:
        size = image["size"] or 0
        taken = kept.stored_bytes
        # Last copies are exempt, or they would block the newer backups that release them.
        last = self._blobs.last_copies.copies.get(recovery_points.series(image), [])
        are_few = last and max(Counter(copy.disk for copy in last).values()) <= _EXEMPT_MAX
        exempts_last = bool(are_few) and size <= 2 * max(copy.size for copy in last)
        if exempts_last:
            taken -= kept.last_bytes
        usage = f"{taken / 2**20:,.0f} MiB are retained"
        own = self._blobs.own_stores
        target = own.chosen(store or own.default_for(image["properties"]))
        coming = min(size, taken)  # a deduplicating store may need far less than the size
        limit = await self.limit_bytes(image) if taken else BYTES_MAX
        self._note(_Allowance(image["owner"], limit, exempts_last))
        if kept.images >= IMAGES_MAX:
            return f"{kept.images} deleted images are retained, which is the limit"
        if not taken:
            return None
        if isinstance(target, FilesystemStore):
            free = target.available_bytes()
            if self._is_crowded(target, taken, coming, free):
                free += await target.reclaimable_bytes()
            if self._is_crowded(target, taken, coming, free):
                return f"{usage}, and store {target.name} has {max(0, free) / 2**20:,.0f} MiB left for all projects"
        if taken >= limit:
            return f"{usage} of at most {limit / 2**20:,.0f}; set [deletion] kept_max_bytes for more"
        return None

    def _is_crowded(self, store: FilesystemStore, taken: int, coming: int, free: int) -> bool:
        """Return whether retained copies would leave too little of the store's `free` bytes after `coming` more.

        That is so if they exceed their share in the project that has `taken` bytes, or in all projects together.
        """
        if taken + coming >= _FREE_SPACE_FACTOR * (free - coming):
            return True
        allowed = _FREE_SPACE_FACTOR_OF_ALL * (free - coming)
        return store.used_bytes >= allowed and expiring_bytes(self._db.store.read()) >= allowed

    async def limit_bytes(self, image: Image) -> int:
        """Return how many bytes the retained copies of the image's project may take. Raises RegistryAway.

        Unless `kept_max_bytes` is set, the limit lets the project replace its whole quota of images once a day.
        """
        project = image["owner"]
        config = self._db.config
        if config.deletion.kept_max_bytes or project is None:
            return config.deletion.kept_max_bytes or BYTES_MAX
        if time.monotonic() - self._quotas_cleared_at > _QUOTAS_S:
            self._registry_quotas = {}
            self._quotas_cleared_at = time.monotonic()
        restricted = self._registry.restricted
        if restricted and project not in restricted.projects:  # the registry doesn't reveal that quota
            self._registry_quotas[project] = None
        if project not in self._registry_quotas:
            quota = (await self._registry.project(project))["bytes_max"]
            self._registry_quotas[project] = quota
        quotas = (self._registry_quotas[project], self._quotas.size_max(project))
        days = 2 + replicas.retention_s(image, config.zone) // 86_400
        return min([BYTES_MAX, *(days * quota for quota in quotas if quota is not None)])
