"""`console`: how soon a fault is on the page in Chromium, N times (5) each.

The registry's leader is killed, and a zone's links drop everything. Times count from the fault, and from when a server
first shows it to a client that asks twenty times a second.
"""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable
from functools import partial

from playwright.async_api import Locator, Page

from chaos.cluster.cluster import Cluster
from chaos.cluster.processes import until
from ops.dev import browser
from ops.measure.latencies import spread_ms
from ops.soak import peers
from ops.soak.outcome import Outcome

ROUNDS = 5
SHOWN_MAX_S = 2.0
# After so long without a heartbeat, and without its answer, the pages count a zone as without contact.
_SILENT_S, _UNANSWERED_S = 1.5, 1.0
_WAIT_S, _LOOK_S = 60.0, 0.05

Times = dict[str, list[tuple[float, float]]]
"""By fault: seconds until a server knew it, and until the page showed it."""


async def run(count: int = ROUNDS) -> Outcome:
    if browser.program() is None:
        return Outcome("console", skipped=browser.MISSING)
    times: Times = defaultdict(list)
    async with peers.running(proxied=True, gateways={"ams-1": "ams"}) as cluster, browser.chromium() as chromium:
        await asyncio.to_thread(cluster.start_console)
        registry, zone = await chromium.new_page(), await chromium.new_page()
        await registry.goto(cluster.consoles["registry"])
        await zone.goto(cluster.consoles["ams"])
        for _ in range(count):
            for fault in (_kill_leader, _cut_zone):
                try:
                    await _moment(partial(_says, registry.locator("#verdict"), "All peers and zones are well"))
                    await _moment(partial(_says, browser.tile(zone, "State"), "online"))
                    await fault(cluster, registry, zone, times)
                except TimeoutError:
                    said = [await page.locator("#health").inner_text() for page in (registry, zone)]
                    return Outcome("console", problems=[f"waited in vain around {fault.__name__}; the pages: {said}"])
    outcome = Outcome("console")
    for name, pairs in times.items():
        delays = [max(0.0, shown - known) for known, shown in pairs]
        outcome.figures |= spread_ms(f"{name}_after_fault", [shown for _, shown in pairs])
        outcome.figures |= spread_ms(f"{name}_after_known", delays)
        outcome.within(max(delays) <= SHOWN_MAX_S, f"{name} was shown {max(delays):.2f} s after a server knew it")
    return outcome


async def _kill_leader(cluster: Cluster, registry: Page, _zone: Page, times: Times) -> None:
    old = await asyncio.to_thread(cluster.wait_leader)
    others = [peer for peer in cluster.peers if peer != old]

    def is_elected() -> bool:
        return any((cluster.ask_peer(peer) or {}).get("role") == "leader" for peer in others)

    began = time.monotonic()
    await asyncio.to_thread(cluster.kill, old)
    known, shown = await asyncio.gather(
        _moment(partial(asyncio.to_thread, is_elected)),
        _moment(partial(_says, browser.tile(registry, "Leader"), *others)),
    )
    times["new_leader"].append((known - began, shown - began))
    await asyncio.to_thread(cluster.start_and_wait, old)


async def _cut_zone(cluster: Cluster, registry: Page, zone: Page, times: Times) -> None:
    async def is_unanswered() -> bool:
        status = await asyncio.to_thread(cluster.gateway_status, "ams-1")
        return status is not None and status["heartbeat_unanswered_s"] > _UNANSWERED_S

    async with cluster.client() as client:

        async def is_silent() -> bool:
            answers = [one for one in (await client.each("GET", "activity")).values() if isinstance(one, dict)]
            return any((answer["zones"][0]["silent_s"] or 0) > _SILENT_S for answer in answers)

        began = time.monotonic()
        await asyncio.to_thread(cluster.isolate, "ams")
        moments = await asyncio.gather(
            _moment(is_silent),
            _moment(partial(_says, browser.badge(registry, "Zones", "ams"), "no contact", "away")),
            _moment(is_unanswered),
            _moment(partial(_says, browser.tile(zone, "State"), "no contact", "degraded")),
        )
    times["cut_at_registry"].append((moments[0] - began, moments[1] - began))
    times["cut_at_zone"].append((moments[2] - began, moments[3] - began))
    await asyncio.to_thread(cluster.reconnect, "ams")


async def _says(place: Locator, *texts: str) -> bool:
    return await place.text_content() in texts


async def _moment(condition: Callable[[], Awaitable[bool]]) -> float:
    """When the condition first holds."""
    await until(condition, _WAIT_S, _LOOK_S)
    return time.monotonic()
