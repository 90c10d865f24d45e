"""What each shortcut of `raftreg.service.aiohttp_internals` gains: a gateway's reads with it and without it."""

import asyncio
import contextlib
import statistics
from collections import defaultdict
from collections.abc import AsyncIterator
from dataclasses import replace

from ops.bench import images_api, load, wrk
from ops.bench.images_api import GATEWAY, ZONE
from ops.bench.load import System
from ops.measure.connections import Http, WrongResponse
from ops.soak import peers

# Each shortcut is off if its function does nothing.
_FUNCTIONS = {"route cache": "RouteCache.remember", "direct send": "try_send_directly"}
_PROGRAM = """
import runpy, sys, unittest.mock
if disabled := sys.argv.pop(1):
    unittest.mock.patch(f"raftreg.service.aiohttp_internals.{disabled}", lambda *_: False).start()
runpy.run_module(sys.argv.pop(1), run_name="__main__")
"""
_UNCHANGED = "unchanged"
_CLIENTS = 16


@contextlib.asynccontextmanager
async def _run_gateway(disabled: str) -> AsyncIterator[System[Http]]:
    """Run a gateway in which the function `disabled`, if any, does nothing. Only its own CPU time counts."""
    async with peers.running(peers=("a",), gateways={GATEWAY: ZONE}, gateways_run=False) as cluster:
        process = cluster.processes[GATEWAY]
        option = process.command.index("-m")
        process.command[option : option + 1] = ["-c", _PROGRAM, disabled]
        await asyncio.to_thread(cluster.start_gateways)
        yield replace(await images_api.gateway(cluster), processes=[process])


async def measure(turns: int, turn_s: float) -> dict[str, float]:
    """Return for each shortcut the CPU time of a GET without it, divided by that of an unchanged gateway.

    Each figure is the median of the turns' ratios. Raises Missing without wrk, and WrongResponse.
    """
    cpu_us = defaultdict(list)
    async with contextlib.AsyncExitStack() as stack:
        gateways = [
            (name, await stack.enter_async_context(_run_gateway(disabled)))
            for name, disabled in {_UNCHANGED: "", **_FUNCTIONS}.items()
        ]
        for _ in range(turns):
            for name, gateway in gateways:
                turn = await wrk.turn(gateway, load.GET, _CLIENTS, turn_s)
                if turn.errors:
                    raise WrongResponse(f"{name}: {turn.first_error}")
                cpu_us[name].append(turn.cpu_us)
            gateways.reverse()
    return {
        name: statistics.median(
            without / unchanged for without, unchanged in zip(cpu_us[name], cpu_us[_UNCHANGED], strict=True)
        )
        for name in _FUNCTIONS
    }
