"""Quotas: how much a project may create, upload and stage, according to this gateway's catalogue.

Size quotas are checked when a request begins, so that it fails early, and again in the transaction that uses the quota,
so that concurrent uploads in this zone can't exceed them together.
"""

from collections import Counter
from functools import partial
from typing import Protocol

from raftreg.listeners.shares import has_share
from raftreg.service.limit_use import Limit, Use
from zonegw.blobs.ingest import Allowance
from zonegw.config.quotas import COUNT, NAMES, SIZE, STAGE, UNBOUNDED, UPLOADING
from zonegw.database import usage
from zonegw.database.catalogue import Catalogue
from zonegw.database.store import Store, Txn
from zonegw.errors import QuotaExceeded, StorageFull
from zonegw.images.activity import Activity

MIB = 1 << 20


class Bounds(Protocol):
    """A source of the projects' quota limits, such as the configuration or Keystone."""

    def bound(self, project: str, name: str) -> int: ...


class Quotas:
    """Computes each project's usage and enforces its quotas."""

    def __init__(self, rules: Bounds, catalogue: Catalogue, activity: Activity, store: Store) -> None:
        self._rules = rules
        self._catalogue = catalogue
        self._activity = activity
        self._store = store
        self._staging: set[str] = set()
        self._staging_use = Use(0, store.limits.staged_images_max)
        self.staging_limit = Limit(
            "staged_images",
            "places for staged images (its share of limits.staged_images_max)",
            self._read_staging_use,
            refused="that project can't stage further images",
            remedy="import or delete its images with the status `uploading`, or raise the limit",
        )

    def table(self, project: str) -> dict[str, tuple[int, int]]:
        """Return the project's (limit, committed usage) for each quota name. Sizes are in MiB, as in Glance."""
        used = partial(self._used, self._store.committed(), project, committed=True)
        return {name: (self._rules.bound(project, name), used(name) // _unit(name)) for name in NAMES}

    def check_create(self, txn: Txn, project: str | None) -> None:
        """Check that the project may have one more image. Raises QuotaExceeded.

        Like the other checks, this raises StorageFull if the zone's database is nearly full and the project has more
        than half of all images, by number or by size.
        """
        self._check(txn, project, COUNT, 1)

    def check_size(self, txn: Txn, project: str | None, size: int) -> None:
        """Check that the project's images may grow by `size` bytes. Raises QuotaExceeded."""
        self._check(txn, project, SIZE, size)

    def check_stage(self, txn: Txn, project: str | None, size: int) -> None:
        """Check that the project may stage `size` more bytes. Raises QuotaExceeded."""
        self._check(txn, project, STAGE, size)

    def check_uploading(self, txn: Txn, project: str | None) -> None:
        """Check that the project may start one more concurrent upload. Raises QuotaExceeded."""
        self._check(txn, project, UPLOADING, 1)

    def size_max(self, project: str) -> int | None:
        """Return the project's quota for the total size of its images in bytes, or None if it is unlimited."""
        bound = self._rules.bound(project, SIZE)
        return None if bound == UNBOUNDED else bound * MIB

    def has_staging_share(self, txn: Txn, project: str | None, total: int) -> bool:
        """Return whether the project may stage one more image, within its fair share of `total` staged images."""
        waiting = self._activity.staging(txn)
        if 2 * len(waiting) < total:  # Every project is within its share then, so no owner needs to be looked up.
            return True
        return has_share(sum(self._owner(txn, uuid) == project for uuid in waiting), len(waiting), total)

    def _read_staging_use(self) -> Use:
        """Return the use of its share by the project with the most staged images. It is cached until these change."""
        read = self._store.committed()
        if (staging := self._activity.staging(read)) != self._staging:
            self._staging = staging
            own = max(Counter(self._owner(read, uuid) for uuid in staging).values(), default=0)
            others = len(staging) - own
            share = (self._store.limits.staged_images_max - others + 1) // 2
            self._staging_use = Use(own, share, "one project")
        return self._staging_use

    def allowance(self, txn: Txn, project: str | None, name: str) -> Allowance | None:
        """Return how many more bytes the quota `name` lets the project store or stage, or None if it is unlimited."""
        remaining = self._remaining(txn, project, name)
        return None if remaining is None else Allowance(remaining, self._exceeded(project, name).message)

    def _check(self, txn: Txn, project: str | None, name: str, more: int) -> None:
        if project is not None and self._store.is_scarce and usage.has_most(txn, project):
            raise StorageFull(
                f"this zone is low on space, and project {project} has more than half of all images or image data: "
                "delete some of them"
            )
        remaining = self._remaining(txn, project, name)
        if remaining is not None and more > remaining:
            raise self._exceeded(project, name)

    def _remaining(self, txn: Txn, project: str | None, name: str) -> int | None:
        bound = UNBOUNDED if project is None else self._rules.bound(project, name)
        if project is None or bound == UNBOUNDED:
            return None
        return bound * _unit(name) - self._used(txn, project, name)

    def _exceeded(self, project: str | None, name: str) -> QuotaExceeded:
        bound = self._rules.bound(project or "", name)
        unit = " MiB" if name in (SIZE, STAGE) else ""
        return QuotaExceeded(
            f"The request exceeds the quota {name} of project {project}, which is {bound}{unit}: delete images that "
            "are no longer needed, or ask the operator for a higher quota"
        )

    def _used(self, txn: Txn, project: str, name: str, *, committed: bool = False) -> int:
        activity = self._activity
        if name in (SIZE, COUNT):
            used = usage.of(txn, project)
            return used.images if name == COUNT else used.size_bytes
        if name == STAGE:
            sizes = activity.staged.committed_sizes() if committed else activity.staged.sizes()
            return sum(size for uuid, size in sizes.items() if self._owner(txn, uuid) == project)
        incomplete = activity.incomplete_committed() if committed else activity.incomplete(txn)
        return sum(self._owner(txn, uuid) == project for uuid in incomplete)

    def _owner(self, txn: Txn, uuid: str) -> str | None:
        if (transfer := self._activity.transfer(uuid, txn)) is not None:
            return transfer.project
        image = self._catalogue.get(txn, uuid)
        return None if image is None else image["owner"]


def _unit(name: str) -> int:
    return MIB if name in (SIZE, STAGE) else 1
