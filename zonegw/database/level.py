"""Stores the registry's last known feature level, so that a partitioned zone knows what the registry will accept."""

import asyncio
from collections.abc import Callable
from typing import Protocol

from raftreg.model.feature_levels import FEATURE_LEVEL_MIN
from raftreg.service.workers import Worker
from zonegw.database import schema, terms
from zonegw.database.store import Store, Txn
from zonegw.records import Position


class LevelSource(Protocol):
    level: int

    def on_position(self, listener: Callable[[Position, float], None]) -> None: ...


def last_reported(txn: Txn) -> int | None:
    """Return the feature level that the registry has reported last; None before the first contact."""
    return txn.row(schema.FEATURE_LEVEL)


def in_force(txn: Txn) -> int:
    """Return the feature level by which this zone acts: the last known one, but at least FEATURE_LEVEL_MIN."""
    return max(last_reported(txn) or 0, FEATURE_LEVEL_MIN)


def record(txn: Txn, level: int) -> None:
    """Store the feature level that the registry has reported."""
    txn.set_row(schema.FEATURE_LEVEL, level)
    terms.distrust_below_level(txn)


class LevelRecorder:
    """Stores the registry's feature level, as reported in heartbeat responses."""

    def __init__(self, store: Store, registry: LevelSource) -> None:
        self._store = store
        self._registry = registry
        self._heartbeat_arrived = asyncio.Event()
        registry.on_position(lambda _position, _age_s: self._heartbeat_arrived.set())

    def worker(self) -> Worker:
        """Return the worker that stores the registry's feature level whenever a heartbeat reports a change."""
        return Worker(self._record, wake=self._heartbeat_arrived, waits_first=True)

    async def _record(self) -> None:
        if self._registry.level != last_reported(self._store.read()):
            with self._store.transaction(reserved=True) as txn:
                record(txn, self._registry.level)
