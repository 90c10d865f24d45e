"""`zones`: what N zones (1,000) cost three peers with default settings, and what follows for 5,000.

The gateways are simulated (`ops.soak.load.uplink_crowd`). All start at the same moment. They rest,
take 12 backups per second in total, and then lose a follower. A zone counts as
degraded if its link goes down after it was up. Loads are CPU time, in cores.
"""

from __future__ import annotations

import asyncio
import statistics
import sys
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Any

from chaos.cluster.cluster import Cluster, add_zone
from ops.bench.targets import LEADER_CORES_MAX
from ops.measure.driver import drive
from ops.measure.processor import Meter
from ops.measure.worker import Worker, ready
from ops.soak import peers
from ops.soak.images import client
from ops.soak.load.uplink_crowd import CHANGES_PER_BACKUP, names_of
from ops.soak.outcome import Outcome
from zonegw.config.limits import Limits
from zonegw.sync.zones import FEED_TRUSTED_PERIODS

ZONES = 1000
COMPUTED_ZONES = 5000
PROCESSES = 2
BACKUPS_S = 30.0
REST_S = 20.0
RATE = 12.0
"""Backups per second: a daily one of a million servers."""
DEGRADED_MAX_S = 15.0
"""After the loss of a follower: less than a lease."""
_STEP_MAX_S = 150.0
_CHECKS = 25


async def run(zones: int = ZONES, backups_s: float = BACKUPS_S, rest_s: float = REST_S) -> Outcome:
    outcome = Outcome("zones", {"zones": zones})
    if sys.platform != "linux":
        outcome.skipped = "the processor time of other processes is read as on Linux"
        return outcome
    async with simulated(outcome, zones) as steps:
        await steps.work(rest_s, backups_s)
        await steps.lose_follower()
    return outcome


@asynccontextmanager
async def simulated(outcome: Outcome, zones: int) -> AsyncIterator[Steps]:
    """Run three peers and `zones` simulated zones. The block begins when all zones are online."""
    async with peers.running(gateways={"template": "template"}, gateways_run=False) as cluster:
        cursor = await _register(cluster, zones)
        files = cluster.wiring.gateway_dir("template") / "zonegw.toml", cluster.wiring.registry
        shares = [(*files, *range(place, zones, PROCESSES)) for place in range(min(PROCESSES, zones))]
        async with ready([Worker("ops.soak.load.uplink_crowd", zones, *share) for share in shares]) as crowds:
            steps = Steps(outcome, cluster, crowds)
            await steps.start(cursor)
            yield steps


async def _register(cluster: Cluster, zones: int) -> str:
    """Leave the registry as an earlier run of the gateways would; return its cursor."""
    async with client(cluster) as registry:

        async def register(number: int) -> None:
            zone, gateway, endpoint = names_of(number)
            await add_zone(registry, zone)
            await registry.register_gateway(zone, gateway, endpoint)

        await drive([register] * 16, iter(range(zones)))
        return str((await registry.request("GET", "bootstrap", params={"limit": 1}))["start"])


class Steps:
    """The steps of a run with simulated zones. Each adds its figures to `outcome`."""

    def __init__(self, outcome: Outcome, cluster: Cluster, crowds: Sequence[Worker]) -> None:
        self._outcome = outcome
        self.cluster = cluster
        self._crowds = crowds
        self._leader = ""
        self._idle_cores = 0.0
        self._changes = 0

    async def request(self, do: str, *, each: Sequence[dict[str, Any]] = (), **arguments: Any) -> dict[str, Any]:
        """Call the method `do` of `Crowd` in all workers, and return the sums of their results."""
        request = {"do": do, "limit_s": _STEP_MAX_S + arguments.get("seconds", 0), **arguments}
        own = zip(self._crowds, each or [{}] * len(self._crowds), strict=True)
        first, *others = await asyncio.gather(
            *(asyncio.to_thread(crowd.request, request | more) for crowd, more in own)
        )
        return {name: sum((other[name] for other in others), value) for name, value in first.items()}

    def _record(self, **figures: float) -> None:
        self._outcome.figures |= {name: round(value, 3) for name, value in figures.items()}

    def _split(self, used: dict[str, float]) -> tuple[float, float]:
        """Return the leader's value, and that of the busier follower."""
        return used.pop(self._leader), max(used.values())

    async def _measure_cores(self, seconds: float) -> tuple[float, float]:
        meter = Meter(self.cluster)
        await asyncio.sleep(seconds)
        return self._split(meter.cores())

    async def _back_up(self, seconds: float) -> list[list[float]]:
        count = len(self._crowds)
        delays = [{"delay_s": place / RATE} for place in range(count)]
        spans: list[list[float]] = (await self.request("backups", each=delays, rate=RATE / count, seconds=seconds))[
            "spans"
        ]
        self._changes += CHANGES_PER_BACKUP * len(spans)
        return spans

    async def _settle(self) -> dict[str, Any]:
        found = await self.request("settle", changes=self._changes)
        self._outcome.require(not found["repeated"], f"{found['repeated']} changes arrived twice")
        return found

    async def start(self, cursor: str) -> None:
        self._leader = await asyncio.to_thread(self.cluster.wait_leader)
        self._idle_cores, _ = await self._measure_cores(2)
        meter = Meter(self.cluster)
        began = time.monotonic()
        degraded = len((await self.request("start", cursor=cursor))["degraded_s"])
        leader_s, follower_s = self._split(meter.seconds())
        self._record(
            start_s=time.monotonic() - began,
            start_leader_s=leader_s,
            start_follower_s=follower_s,
            start_degraded=degraded,
        )
        self._outcome.within(not degraded, f"{degraded} zones became degraded during the start")
        self._outcome.figures["start_kept_leader"] = self._leader == await asyncio.to_thread(self.cluster.wait_leader)

    async def work(self, rest_s: float, backups_s: float) -> None:
        """Measure the peers' CPU use at rest and during backups, and extrapolate it to COMPUTED_ZONES."""
        outcome = self._outcome
        zones = self._outcome.figures["zones"]
        await asyncio.sleep(rest_s / 4)
        self._leader = await asyncio.to_thread(self.cluster.wait_leader)
        resting, follower_resting = await self._measure_cores(rest_s * 3 / 4)
        # Rate and load are those of the steady state: the last backups end beside a leader that has less to do.
        backing_up = asyncio.create_task(self._back_up(backups_s * 4 / 3))
        await asyncio.sleep(backups_s / 3)
        began = time.monotonic()
        leader, follower = await self._measure_cores(backups_s)
        spans = await backing_up
        rate = sum(began <= ended < began + backups_s for _, ended in spans) / backups_s
        took_s = [ended - since for since, ended in spans]
        self._record(backup_median_s=statistics.median(took_s), backup_max_s=max(took_s))
        found = await self._settle()
        meter = Meter(self.cluster)
        await self.request("check", gateways=_CHECKS)
        check_s = meter.seconds()[self._leader] / (_CHECKS * len(self._crowds))
        # Backups cost the same with more zones. All else is taken to grow with them, which errs on the high side.
        more = max(0.0, resting - self._idle_cores) * (COMPUTED_ZONES / zones - 1)
        checks = COMPUTED_ZONES * check_s / (FEED_TRUSTED_PERIODS * Limits().zones_refresh_s)
        self._record(
            leader_cores_without_zones=self._idle_cores, leader_cores_at_rest=resting,
            follower_cores_at_rest=follower_resting, backups_per_s=rate, leader_cores=leader, follower_cores=follower,
            lag_median_s=statistics.median(found["lags_s"]), degraded=len(found["degraded_s"]), check_ms=1000 * check_s,
            computed_zones=COMPUTED_ZONES, computed_leader_cores=leader + more + checks,
            computed_followers_cores_max=2 * follower * COMPUTED_ZONES / zones,
        )  # fmt: skip
        outcome.within(self._leader == await asyncio.to_thread(self.cluster.wait_leader), "the leader has changed")
        outcome.within(rate >= 0.95 * RATE, f"only {rate:.1f} backups per second were taken")
        outcome.within(leader <= LEADER_CORES_MAX, f"the leader took {leader:.2f} cores, more than {LEADER_CORES_MAX}")
        outcome.within(not found["degraded_s"], f"{len(found['degraded_s'])} zones became degraded")

    async def lose_follower(self) -> None:
        began = time.monotonic()
        await asyncio.to_thread(self.cluster.kill, next(peer for peer in self.cluster.peers if peer != self._leader))
        await self._back_up(1)
        degraded_s = (await self._settle())["degraded_s"]
        longest_s = max(degraded_s, default=0)
        self._record(loss_over_s=time.monotonic() - began, loss_degraded=len(degraded_s), loss_degraded_max_s=longest_s)
        self._outcome.within(longest_s <= DEGRADED_MAX_S, f"a lost follower left a zone degraded for {longest_s:.0f} s")
