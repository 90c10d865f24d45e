"""Counts of zones, servers, base images and lost images, for metrics.

Counting may read all rows of a table, which takes too long for a scrape. So a scrape returns the last result and
requests the next count, which runs in the background with pauses. A peer that is not scraped counts nothing.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Generic

from raftreg.service.pacing import Pace
from raftreg.service.workers import Worker
from raftreg.state import queries
from raftreg.state.copies import distribution
from raftreg.state.encoding.tables import DamagedRecord, View
from raftreg.state.images.listing import DataAvailability
from raftreg.state.schema import DistributionReport, ServerSums
from raftreg.state.servers.report import Report
from raftreg.state.steps import Result, Steps

logger = logging.getLogger(__name__)

STEP_ROWS = 100
"""The number of zones or images that a count for the metrics reads between two pauses, in about a millisecond."""
BUSY_PART = 0.02
"""The fraction of the event loop's time that each background count for the metrics may use. Counting a million images
then takes several minutes.
"""


@dataclass
class Zones:
    """The number of zones in each state. `away_since_us` holds, for each zone without a lease, since when it has had
    none, in microseconds since 1970.
    """

    by_state: dict[str, int] = field(default_factory=lambda: {"live": 0, "away": 0, "retired": 0})
    away_since_us: dict[str, int] = field(default_factory=dict)
    most_gateways: tuple[int, str] = (0, "")
    """The highest number of gateway names that take up room in one zone, and that zone."""


def count_zones(view: Callable[[], View]) -> Steps[Zones]:
    counts = Zones()
    after = None
    while True:
        rows, after = queries.list_zones(view(), after, STEP_ROWS)
        for row in rows:
            if "retired" in row:
                state = "retired"
            elif row["live"]:
                state = "live"
            else:
                state = "away"
            counts.by_state[state] += 1
            if state == "away":
                counts.away_since_us[row["zone"]] = row["since"]
            if state != "retired":
                names = sum(not entry.get("revoked") for entry in row["gateways"].values())
                counts.most_gateways = max(counts.most_gateways, (names, row["zone"]))
        if after is None:
            return counts
        yield


def count_lost(view: Callable[[], View]) -> Steps[dict[str, int]]:
    """Count the images that `raftreg image lost` lists: those with data only in unreachable zones, those without any
    copy, and apart from these, those whose loss an operator has accepted by retiring their zone.
    """
    counts = {"zone_away": 0, "no_copy": 0, "zone_retired": 0}
    after = 0
    while True:
        reach = DataAvailability(view)
        images, following = queries.state_chunk(view(), after, STEP_ROWS)
        for image in images:
            if reach.has_data(image):
                continue
            if any(location["status"] == "active" for location in image["locations"]):
                counts["zone_away"] += 1
            elif "lost_with" in image and queries.is_retired(view(), image["lost_with"]):
                counts["zone_retired"] += 1
            else:
                counts["no_copy"] += 1
        if following is None:
            return counts
        after = following
        yield


def count_servers(now_us: Callable[[], int], view: Callable[[], View]) -> Steps[ServerSums]:
    """Compute the totals of `raftreg server list` by zone, for metrics."""
    return Report(view, now_us()).sums()


@dataclass
class BaseImages:
    """The report of `raftreg image distribution` as cached for metrics, with the time at which its computation
    began.
    """

    time_us: int
    report: DistributionReport


def count_base_images(now_us: Callable[[], int], view: Callable[[], View]) -> Steps[BaseImages]:
    """Compute the report on the distribution of base images to the zones."""
    began_us = now_us()
    report = yield from distribution.report(view, now_us(), distribution.Query())
    return BaseImages(began_us, report)


class Census(Generic[Result]):
    """Caches the result of an expensive count for metrics, and recounts in its `worker`.

    It recounts when the result was read and the state has changed. Set `always` if the result can change without a new
    revision, as ages do.
    """

    def __init__(
        self, view: Callable[[], View], count: Callable[[Callable[[], View]], Steps[Result]], *, always: bool = False
    ) -> None:
        self._view = view
        self._count = count
        self._always = always
        self._result: Result | None = None
        self._counted_revision: int | None = None
        self._asked = asyncio.Event()

    def latest(self) -> Result | None:
        """Return the result of the last count, and request a new count. Return None if the last one failed or none has
        finished.
        """
        self._asked.set()
        return self._result

    def worker(self) -> Worker:
        """Return the worker that recounts after each call of `latest`, if the state has changed or `always` is set."""
        return Worker(self._recount, wake=self._asked, waits_first=True)

    async def _recount(self) -> None:
        revision = queries.revision(self._view())
        if self._always or revision != self._counted_revision:
            self._result = await self._run_count()
            self._counted_revision = revision

    async def _run_count(self) -> Result | None:
        steps = self._count(self._view)
        while True:
            began = time.perf_counter()
            try:
                next(steps)
            except StopIteration as end:
                result: Result = end.value
                return result
            except (DamagedRecord, ValueError, LookupError, TypeError) as error:  # the scrub handles corruption
                logger.warning("a count for the metrics failed at a row that can't be read: %r", error)
                return None
            await Pace(BUSY_PART).rest(time.perf_counter() - began)
