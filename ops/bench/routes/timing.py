"""The CPU time that one request or command takes at the servers, and the light caller's wait meanwhile."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence

from chaos.cluster.processes import Process, ProcessError
from ops.bench.routes import gateway_forms, registry_forms
from ops.bench.routes.exchange import Exchange, Request
from ops.bench.routes.figures import Timing
from ops.bench.routes.forms import Use
from ops.bench.routes.rig import Rig, send
from ops.measure import processor
from ops.measure.connections import WrongResponse
from ops.measure.driver import meanwhile

# That of the Python client. A later response is of no use.
DEADLINE_S = 10.0
ANSWER_MAX_S = 300.0
FAILURES = (WrongResponse, OSError, ProcessError)
# The light caller then takes a few per cent of a core.
_LIGHT_PAUSE_S = 0.02
# Linux adds a thread's CPU time only when the thread stops running, or at a tick. Until then, a server gets this long.
_ACCOUNTING_S = 0.002
_REPEATS = 5
# A longer request is timed once, together with the light caller.
_REPEATED_S_MAX = 0.3


async def call_lightly(exchange: Exchange, request: Request, waits: list[tuple[float, float]]) -> None:
    """Send a request again and again, and append when each began and how long it took. Runs until cancelled.

    A request that fails counts as `DEADLINE_S`. One that the cancellation interrupts counts as far as it has come.
    """
    while True:
        began = time.monotonic()
        has_failed = False
        try:
            async with asyncio.timeout(DEADLINE_S):
                status, _ = await exchange.send(request)
            has_failed = status >= 300
        except OSError:
            has_failed = True
        finally:
            waits.append((began, DEADLINE_S if has_failed else time.monotonic() - began))
        await asyncio.sleep(_LIGHT_PAUSE_S)


@contextlib.asynccontextmanager
async def watched(rig: Rig, program: str) -> AsyncIterator[list[tuple[float, float]]]:
    """Run the light caller during the block, and yield its waits as `call_lightly` appends them."""
    use = registry_forms.light() if program == registry_forms.PROGRAM else gateway_forms.light()
    waits: list[tuple[float, float]] = []
    with contextlib.closing(Exchange()) as exchange:
        request = await rig.prepare(exchange, use)
        await send(exchange, use, request)
        async with meanwhile(call_lightly(exchange, request, waits)):
            yield waits


def longest_s(waits: Sequence[tuple[float, float]]) -> float:
    return max((took_s for _, took_s in waits), default=0.0)


async def _cpu_s(server: Process) -> float:
    await asyncio.sleep(_ACCOUNTING_S)
    return processor.cpu_s(server)


async def _time_once(rig: Rig, exchange: Exchange, use: Use, *, is_watched: bool) -> tuple[float, float]:
    """Return the CPU seconds of one request at its server, and the light caller's longest wait."""
    request = await rig.prepare(exchange, use)
    await exchange.open(request)
    if is_watched:
        await rig.settle()
    server = rig.server(use.program)
    async with contextlib.AsyncExitStack() as stack:
        waits = await stack.enter_async_context(watched(rig, use.program)) if is_watched else []
        before_s = await _cpu_s(server)
        async with asyncio.timeout(ANSWER_MAX_S):
            await send(exchange, use, request)
        cpu_s = await _cpu_s(server) - before_s
    return cpu_s, longest_s(waits)


async def time_use(rigs: Sequence[Rig], use: Use, repeats: int = _REPEATS) -> list[tuple[float, float]]:
    """Return a form's CPU seconds and the light caller's longest wait for each rig. Raises one of `FAILURES`.

    The first request has the light caller beside it. Then the rigs take turns without it, and the least time counts:
    a server's background work only adds time, and its passes over the catalogue last longer in the larger rig.
    """
    with contextlib.ExitStack() as stack:
        exchanges = [stack.enter_context(contextlib.closing(Exchange())) for _ in rigs]
        sides = list(zip(rigs, exchanges, strict=True))
        first = [await _time_once(rig, exchange, use, is_watched=True) for rig, exchange in sides]
        if max(cpu_s for cpu_s, _ in first) > _REPEATED_S_MAX:
            return first
        turns = [
            [(await _time_once(rig, exchange, use, is_watched=False))[0] for rig, exchange in sides]
            for _ in range(repeats)
        ]
    least = map(min, zip(*turns, strict=True))
    return [(cpu_s, stall_s) for cpu_s, (_, stall_s) in zip(least, first, strict=True)]


async def row(
    rigs: Sequence[Rig], what: str, note: str, measure: Callable[[], Awaitable[Sequence[tuple[float, float]]]]
) -> Timing:
    """Return the row for what `measure` returns as `time_use` does, or for its error. The last rig is the largest."""
    try:
        results = await measure()
    except FAILURES as error:
        for rig in rigs:
            if not all(process.running for process in rig.cluster.processes.values()):
                await rig.restart()
        return Timing(what, note, error=str(error) or type(error).__name__)
    return Timing(what, note, {rig.size: cpu_s for rig, (cpu_s, _) in zip(rigs, results, strict=True)}, results[-1][1])
