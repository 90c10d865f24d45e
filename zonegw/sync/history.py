"""Detects a registry that has lost changes which this zone has already seen.

If the disks of all its peers were rolled back without a new epoch, the registry lacks acknowledged writes, and reuses
their revisions for other changes. This zone then neither sends it queued writes nor applies its changes until a new
epoch begins, even after the registry has reached its former revision. The same holds for a cluster with another ID,
which peers with static membership bootstrap when all their disks are empty.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from typing import Protocol

from zonegw.database import schema
from zonegw.database.catalogue import Catalogue
from zonegw.database.store import Store
from zonegw.database.table import MetaRow, Row
from zonegw.errors import RegistryAway
from zonegw.records import Position

logger = logging.getLogger(__name__)

_ADVICE = (
    "the disks of the registry's peers were rolled back, or it was bootstrapped again: stop all peers and run "
    "`raftreg recover --from-survivor DIR` for the peer with the newest state; the zones then resend the missing "
    "writes"
)


class Link(Protocol):
    """The part of the uplink that `History` uses."""

    cluster_id: str | None

    async def confirmed_position(self) -> Position: ...


class History:
    """The detector of a rolled-back or replaced registry. It compares the registry's position with the catalogue's."""

    def __init__(
        self, store: Store, catalogue: Catalogue, link: Link, *, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._store = store
        self._catalogue = catalogue
        self._link = link
        self._clock = clock
        lost = store.read().row(schema.HISTORY_LOST)
        self._lost: Position | None = None if lost is None else (lost[0], lost[1])
        self._seen = self.position(), clock()
        self._suspected_loss: Position | None = None
        self._cluster: tuple[int, str] | None = store.read().row(schema.HISTORY_CLUSTER)
        self._cluster_mismatch: str | None = None

    def position(self) -> Position | None:
        """Return the position up to which this zone has committed the registry's changes; None before the first
        bootstrap.
        """
        return self._catalogue.position(self._store.committed())

    def compare(self, position: Position, age_s: float) -> None:
        """Check a heartbeat's result for signs that the registry was rolled back or replaced.

        At `position` the registry had all writes older than `age_s`, by its leader's clocks. If those stood still, the
        leader may have been deposed. So a position that is too old is only a suspicion, which `verify` verifies.
        """
        if self._is_other_cluster(position[0]):
            return
        seen, seen_at = self._seen
        if self._lost is not None:
            if position[0] != self._lost[0]:
                self._record(None)
        elif self._clock() - age_s >= seen_at:
            if seen is not None and _is_older(position, seen):
                self._suspected_loss = seen
            else:
                self._seen = self.position(), self._clock()

    def _is_other_cluster(self, epoch: int) -> bool:
        """Return whether the responding registry has another cluster ID than before. A later epoch's ID is adopted
        instead.
        """
        known = self._cluster
        cluster_id = self._link.cluster_id
        if cluster_id is not None and (known is None or epoch > known[0]):
            self._cluster = known = epoch, cluster_id
            self._store.when_ready(lambda: self._save(schema.HISTORY_CLUSTER, known))
        self._cluster_mismatch = None
        if known is not None and cluster_id not in (None, known[1]):
            self._cluster_mismatch = (
                f"the registry is cluster {cluster_id}, and this zone belongs to {known[1]}: its peers have "
                "bootstrapped a new cluster on empty disks. Stop them, and reattach their original disks or restore "
                "a backup (`raftreg restore`)"
            )
        return self._cluster_mismatch is not None

    async def verify(self) -> None:
        """Verify a suspected rollback of the registry with a read that a quorum confirms.

        Raises RegistryAway if the registry lacks changes that this zone has seen, or is another cluster.
        """
        if (suspected := self._suspected_loss) is not None and self._lost is None and self._cluster_mismatch is None:
            if _is_older(await self._link.confirmed_position(), suspected):
                self.record_loss()
            self._suspected_loss = None
        self.check()

    def record_loss(self) -> None:
        """Record and log that the registry has lost acknowledged changes. This stops synchronisation until a new
        epoch.
        """
        seen = self.position() or (0, 0)
        self._record(seen)
        logger.error("the registry lacks changes up to %s that this zone has seen: %s", seen, _ADVICE)

    @property
    def is_suspect(self) -> bool:
        """Whether the registry is known or suspected to be rolled back, or is another cluster."""
        return (self._cluster_mismatch or self._lost or self._suspected_loss) is not None

    def check(self) -> None:
        """Raise RegistryAway if the registry is another cluster, or lacks or may lack changes that this zone has
        seen.
        """
        self.check_cluster()
        if self._lost is not None:
            raise RegistryAway(f"the registry lacks changes up to {self._lost} that this zone has seen: {_ADVICE}")
        if self._suspected_loss is not None:
            raise RegistryAway(f"the registry may lack changes up to {self._suspected_loss} that this zone has seen")

    def check_cluster(self) -> None:
        """Raise RegistryAway if the registry's cluster ID is not the ID that this zone has recorded."""
        if self._cluster_mismatch is not None:
            raise RegistryAway(self._cluster_mismatch)

    @staticmethod
    def check_leader(seen: Position | None, position: Position | None) -> None:
        """Raise RegistryAway if the leader's `position` is behind the position that this zone has `seen`, or is
        unknown.

        Call this before a handshake. A zone that has seen nothing accepts any leader.
        """
        if seen is not None and position is None:
            raise RegistryAway("the registry's new leader has not yet confirmed that it has all committed changes")
        if seen is not None and position is not None and _is_older(position, seen):
            raise RegistryAway(
                f"the registry is at revision {position[1]} of epoch {position[0]}, but this zone has seen revision "
                f"{seen[1]}. If this lasts, {_ADVICE}"
            )

    def _record(self, lost: Position | None) -> None:
        self._seen = self.position(), self._clock()
        self._lost = lost
        self._suspected_loss = None
        self._store.when_ready(lambda: self._save(schema.HISTORY_LOST, lost))

    def _save(self, table: MetaRow[Row], row: Row | None) -> None:
        with self._store.transaction() as txn:
            if row is None:
                txn.delete(table)
            else:
                txn.set_row(table, row)


def _is_older(position: Position, seen: Position) -> bool:
    return position[0] == seen[0] and position < seen
