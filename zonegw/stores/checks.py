"""Checks this zone's data stores, so that the status names a store that refuses writes, and the reason."""

import asyncio
import logging
from collections.abc import Collection
from contextlib import suppress
from functools import partial

from raftreg.service.pacing import Pace
from raftreg.service.problems import Problem
from raftreg.service.workers import AT_ONCE, Due, Worker, Workers
from zonegw.config.limits import Limits
from zonegw.errors import GatewayError
from zonegw.stores.interface import Checked, Maintained

logger = logging.getLogger(__name__)

# Requests are billed, so a healthy store is checked rarely, unless it sets `recheck`.
WORKING_EVERY_S = 300
FAILING_EVERY_S = 10


class StoreChecks:
    """Periodic health checks of the data stores, with their latest results.

    `problems` has each checked store's problem, by the store's name. `space_kept` maps a store's name to the reason
    why deletes free no space there. That is not an error: deleted images with clones are common, and versioning may be
    intended.
    """

    def __init__(self, stores: Collection[object], limits: Limits) -> None:
        self._stores = [store for store in stores if isinstance(store, Checked)]
        self._maintained = [store for store in stores if isinstance(store, Maintained)]
        self.problems = {
            store.name: Problem(f"store {store.name}", logger, level=logging.ERROR) for store in self._stores
        }
        self.space_kept: dict[str, str] = {}
        self._wait_s = limits.store_idle_max_s

    def workers(self) -> Workers:
        """Return the workers that check the stores, and those of the stores' own maintenance."""
        pace = Pace(rest_min_s=FAILING_EVERY_S)
        workers = {
            f"check of store {store.name}": Worker(
                partial(self._check, store), WORKING_EVERY_S - FAILING_EVERY_S, store.recheck, pace=pace
            )
            for store in self._stores
        }
        for maintained in self._maintained:
            workers |= maintained.workers()
        return workers

    async def _check(self, store: Checked) -> Due | None:
        """Check the store, and record the results. A failing store is due again after the shortest rest."""
        failure = await self._run_check(store)
        self.problems[store.name].set(failure)
        await self._update_space_kept(store)
        return AT_ONCE if failure else None

    async def _update_space_kept(self, store: Checked) -> None:
        """Ask the store why deleted data still take space there, and record that in `space_kept`.

        A failed request keeps the previous entry. This runs even after a failed health check, because the store may be
        full.
        """
        was_due = store.recheck.is_set()
        with suppress(TimeoutError, GatewayError):
            async with asyncio.timeout(self._wait_s):
                if reason := await store.space_kept():
                    self.space_kept[store.name] = reason
                else:
                    self.space_kept.pop(store.name, None)
        if not was_due:  # a server that always fails at these requests must not be checked more often
            store.recheck.clear()

    async def _run_check(self, store: Checked) -> str | None:
        """Check the store once, and return the error message, or None if the store is healthy."""
        try:
            async with asyncio.timeout(self._wait_s):
                await store.check()
        except TimeoutError:
            return f"store {store.name} has not responded for {self._wait_s:g} s"
        except GatewayError as error:
            return str(error)
        return None
