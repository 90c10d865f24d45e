"""Checks this zone's data stores, so that the status names a store that refuses writes, and the reason."""

import asyncio
import logging
from collections.abc import Collection
from contextlib import suppress

from zonegw.config.limits import Limits
from zonegw.errors import GatewayError
from zonegw.stores.interface import Checked, Maintained

logger = logging.getLogger(__name__)

# Requests are billed, so a healthy store is checked rarely, unless it sets `recheck`.
WORKING_EVERY_S = 300
FAILING_EVERY_S = 10


class StoreChecks:
    """Periodic health checks of the data stores, with their latest results.

    `problems` maps `store NAME` to the error of each failing store. `space_kept` maps a store's name to the reason why
    deletes free no space there. That is not an error: deleted images with clones are common, and versioning may be
    intended.
    """

    def __init__(self, stores: Collection[object], limits: Limits) -> None:
        self._stores = [store for store in stores if isinstance(store, Checked)]
        self._maintained = [store for store in stores if isinstance(store, Maintained)]
        self.problems: dict[str, str] = {}
        self.space_kept: dict[str, str] = {}
        self._wait_s = limits.store_idle_max_s

    async def run(self) -> None:
        """Run the periodic checks and the stores' background maintenance until cancelled.

        Returns at once if no store supports either.
        """
        async with asyncio.TaskGroup() as group:
            for store in self._stores:
                group.create_task(self._watch(store))
            for maintained in self._maintained:
                group.create_task(maintained.maintain())

    async def _watch(self, store: Checked) -> None:
        name = f"store {store.name}"
        while True:
            store.recheck.clear()
            problem = await self._run_check(store)
            before = self.problems.pop(name, None)
            if problem is not None:
                self.problems[name] = problem
                if before is None:
                    logger.error("%s", problem)
            elif before is not None:
                logger.warning("%s works again", name)
            await self._update_space_kept(store)
            await asyncio.sleep(FAILING_EVERY_S)
            with suppress(TimeoutError):
                async with asyncio.timeout(0 if problem else WORKING_EVERY_S - FAILING_EVERY_S):
                    await store.recheck.wait()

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
