"""Checks this zone's Swift and S3 stores, so that the status names a wrong setting before an upload meets it."""

import asyncio
import logging
from collections.abc import Iterable

from zonegw.config.limits import Limits
from zonegw.errors import GatewayError
from zonegw.stores.s3 import S3Store
from zonegw.stores.swift import SwiftStore

logger = logging.getLogger(__name__)

# Requests are billed, so a store that works is asked seldom.
WORKING_EVERY_S = 300
FAILING_EVERY_S = 10


class StoreChecks:
    """`problems` has what is wrong with each store, under the name `store NAME`."""

    def __init__(self, stores: Iterable[object], limits: Limits) -> None:
        self._stores = [store for store in stores if isinstance(store, S3Store | SwiftStore)]
        self.problems: dict[str, str] = {}
        self._wait_s = limits.store_idle_max_s

    async def run(self) -> None:
        """Check now and then; never returns if there are such stores."""
        async with asyncio.TaskGroup() as group:
            for store in self._stores:
                group.create_task(self._watch(store))

    async def _watch(self, store: S3Store | SwiftStore) -> None:
        name = f"store {store.name}"
        while True:
            problem = await self._problem(store)
            before = self.problems.pop(name, None)
            if problem is not None:
                self.problems[name] = problem
                if before is None:
                    logger.error("%s", problem)
            elif before is not None:
                logger.warning("%s works again", name)
            await asyncio.sleep(FAILING_EVERY_S if problem else WORKING_EVERY_S)

    async def _problem(self, store: S3Store | SwiftStore) -> str | None:
        try:
            async with asyncio.timeout(self._wait_s):
                await store.check()
        except TimeoutError:
            return f"store {store.name} has not answered for {self._wait_s:g} s"
        except GatewayError as error:
            return str(error)
        return None
