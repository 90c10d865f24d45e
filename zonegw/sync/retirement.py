"""Stops a gateway's work when the registry reports that its zone is retired.

The gateway records the retirement in its database and stops its subsystems' background tasks, so that the queue,
catalogue and image data stay unchanged until an operator has exported them. The catalogue never gets the changes that
remove this zone from images: the uplink ends the changefeed before them, and the registry refuses all later requests.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping
from functools import partial
from typing import Protocol

from raftreg.service.logs import STATE_CHANGE
from zonegw.config.limits import Limits
from zonegw.database import zone_end
from zonegw.database.store import Store
from zonegw.subsystem import Run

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

    def _is_retired(self) -> bool:
        return zone_end.is_retired(self._store.committed())

    def until_retired(self, tasks: Mapping[str, Run]) -> dict[str, Run]:
        """Wrap each task so that its work is cancelled once the zone is retired. The wrapper then idles instead of
        returning.
        """
        return {name: partial(self._run, run) for name, run in tasks.items()}

    async def _run(self, run: Run) -> None:
        if not self._is_retired():
            work = asyncio.create_task(run())
            try:
                while not self._is_retired():
                    done, _ = await asyncio.wait([work], timeout=self._poll_interval_s)
                    if done:
                        return work.result()
            finally:
                work.cancel()
                await asyncio.gather(work, return_exceptions=True)
        await asyncio.Event().wait()
        return None
