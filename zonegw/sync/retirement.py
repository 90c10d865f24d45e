"""Stops a gateway's work when the registry reports that its zone is retired.

The gateway records the retirement in its database and stops its subsystems' background tasks, so that the queue,
catalogue and image data stay unchanged until an operator has exported them. The catalogue never gets the changes that
remove this zone from images: the uplink ends the changefeed before them, and the registry refuses all later requests.
"""

import logging
from collections.abc import Callable
from functools import partial
from typing import Protocol

from raftreg.service.logs import STATE_CHANGE
from raftreg.service.workers import Worker
from zonegw.config.limits import Limits
from zonegw.database import zone_end
from zonegw.database.store import Store

logger = logging.getLogger(__name__)


class Link(Protocol):
    """The part of the uplink that `Retirement` uses."""

    def on_retired(self, listener: Callable[[], None]) -> None: ...


class Retirement:
    """Records that this zone is retired, and stops background tasks from then on."""

    def __init__(self, store: Store, link: Link, limits: Limits, now_us: Callable[[], int]) -> None:
        self._store = store
        self._poll_interval_s = limits.retired_look_s
        self._now_us = now_us
        link.on_retired(partial(store.when_ready, self._record_retirement))
        self._log()

    def _record_retirement(self) -> None:
        if not zone_end.is_retired(self._store.read()):
            with self._store.transaction() as txn:
                zone_end.retire(txn, self._now_us())
            self._log()

    def _log(self) -> None:
        if (problem := zone_end.retired_problem(self._store.read())) is not None:
            logger.error("%s", problem, extra=STATE_CHANGE)

    def is_retired(self) -> bool:
        return zone_end.is_retired(self._store.committed())

    def worker(self, stop_workers: Callable[[], None]) -> Worker:
        """Return the worker that calls `stop_workers` once the zone is retired."""

        async def stop_if_retired() -> None:
            if self.is_retired():
                stop_workers()

        return Worker(stop_if_retired, self._poll_interval_s)
