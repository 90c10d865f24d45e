"""Runs a voter with an empty disk until it can bootstrap or join a cluster. Meanwhile it serves health probes."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack

from raftreg.links.founding import Founding
from raftreg.listeners.monitoring import probe_routes, serve_monitoring
from raftreg.raft.founding import Bootstrap, Join
from raftreg.service import service_manager
from raftreg.service.workers import Runner


async def wait_for_bootstrap_decision(
    founding: Founding, listen: tuple[str, int], monitoring: tuple[str, int] | None, stop: asyncio.Event
) -> Bootstrap | Join | None:
    """Serve health probes until this voter has decided to bootstrap or join a cluster, and return the decision.

    Return None if `stop` is set first. Raises OSError if an address is in use.
    """

    async def has_store() -> str:
        return founding.waits_for

    async with AsyncExitStack() as ending:
        ending.callback(founding.connections.close)
        if monitoring is not None:
            probes = await serve_monitoring(probe_routes({"store": has_store}), monitoring, founding.connections)
            ending.push_async_callback(probes.cleanup)
        runner = await ending.enter_async_context(Runner())
        runner.start({"renewal": founding.holder.worker()})
        deciding = asyncio.create_task(founding.run(listen, lambda: service_manager.ready("waits for the other peers")))
        tasks = [deciding, asyncio.create_task(stop.wait())]
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        return None if deciding.cancelled() else deciding.result()
