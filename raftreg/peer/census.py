"""Counts of zones, servers, base images and lost images, for metrics.

They need all rows of a table, which a scrape must not read. So a scrape returns the last result and starts the next
count, which runs in small steps beside the other work. A peer that is not scraped counts nothing.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Generator
from dataclasses import dataclass, field
from typing import Generic, TypeVar

from raftreg.service import public_images
from raftreg.state import distribution, queries
from raftreg.state.listing import Reach
from raftreg.state.schema import DistributionReport, ServerSums, ZoneServers
from raftreg.state.servers import backups
from raftreg.state.servers.report import STATES, Report
from raftreg.state.tables import DamagedRecord, View

logger = logging.getLogger(__name__)

STEP_ROWS = 100
"""About a millisecond."""
BUSY_PART = 0.02
"""Of the time, for each count: a million images take some minutes."""
AWAY_NAMED_MAX = 100
"""Zones that are away and have a time series of their own."""
SERVER_ZONES_MAX = 100
"""Zones whose servers have time series of their own, 17 each."""
OWING_NAMED_MAX = 100
"""Zones that lack base images and have a time series of their own."""
OTHER_ZONES = "(other)"
"""Stands for all further zones, and for servers whose zone is unknown. No zone can have this name."""

Result = TypeVar("Result")
Steps = Generator[None, None, Result]


@dataclass
class Zones:
    """Zones by state, and since when the first AWAY_NAMED_MAX are away, in microseconds since 1970."""

    by_state: dict[str, int] = field(default_factory=lambda: {"live": 0, "away": 0, "retired": 0})
    away_since_us: dict[str, int] = field(default_factory=dict)


def count_zones(view: Callable[[], View]) -> Steps[Zones]:
    found = Zones()
    after = None
    while True:
        rows, after = queries.list_zones(view(), after, STEP_ROWS)
        for row in rows:
            state = "retired" if "retired" in row else "live" if row["live"] else "away"
            found.by_state[state] += 1
            if state == "away" and len(found.away_since_us) < AWAY_NAMED_MAX:
                found.away_since_us[row["zone"]] = row["since"]
        if after is None:
            return found
        yield


def count_lost(view: Callable[[], View]) -> Steps[dict[str, int]]:
    """The images of `raftreg image lost`: those with data in zones that are away, and those without a copy."""
    found = {"zone_away": 0, "no_copy": 0}
    after = 0
    while True:
        reach = Reach(view())
        images, following = queries.state_chunk(view(), after, STEP_ROWS)
        for image in images:
            if not reach.has_data(image):
                has_copy = any(location["status"] == "active" for location in image["locations"])
                found["zone_away" if has_copy else "no_copy"] += 1
        if following is None:
            return found
        after = following
        yield


def count_servers(now_us: Callable[[], int], view: Callable[[], View]) -> Steps[ServerSums | None]:
    """The sums of `raftreg server list`, with a bounded number of zones; None below the feature level of servers."""
    if queries.level(view()) < backups.LEVEL:
        return None
    sums = Report(view(), now_us()).sums()
    zones = sums["zones"]
    named = [zone for zone in zones if zone][:SERVER_ZONES_MAX]
    sums["zones"] = {zone: zones.pop(zone) for zone in named}
    if zones:
        sums["zones"][OTHER_ZONES] = _together(list(zones.values()))
    yield  # the report is a single step, and this is its pause
    return sums


def _together(zones: list[ZoneServers]) -> ZoneServers:
    return {
        "servers": sum(zone["servers"] for zone in zones),
        "states": {state: sum(zone["states"][state] for zone in zones) for state in STATES},
        "without_copy": sum(zone["without_copy"] for zone in zones),
        "oldest_s": max((zone["oldest_s"] for zone in zones if zone["oldest_s"] is not None), default=None),
        "exempt": {state: sum(zone["exempt"][state] for zone in zones) for state in zones[0]["exempt"]},
        "last_run_s": max((zone["last_run_s"] for zone in zones if zone["last_run_s"] is not None), default=None),
    }


@dataclass
class BaseImages:
    """The report of `raftreg image distribution`, and when its count began."""

    time_us: int
    report: DistributionReport


def count_base_images(now_us: Callable[[], int], view: Callable[[], View]) -> Steps[BaseImages | None]:
    """None below the feature level at which zones report what they hold."""
    if queries.level(view()) < public_images.LEVEL:
        return None
    return BaseImages(now_us(), (yield from distribution.report(view, now_us(), distribution.Query())))


class Census(Generic[Result]):
    """Repeats one count when it is asked for and the state has changed. `run` is a task of the process.

    With `always`, the result can change without a new revision, as ages do.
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
        """The result of the last count; None before the first has ended."""
        self._asked.set()
        return self._result

    async def run(self) -> None:
        """Never returns."""
        while True:
            await self._asked.wait()
            self._asked.clear()
            revision = queries.revision(self._view())
            if self._always or revision != self._counted_revision:
                self._result = await self._counted()
                self._counted_revision = revision

    async def _counted(self) -> Result | None:
        steps = self._count(self._view)
        while True:
            began = time.perf_counter()
            try:
                next(steps)
            except StopIteration as end:
                result: Result = end.value
                return result
            except (DamagedRecord, ValueError, LookupError, TypeError) as error:  # the scrub deals with damage
                logger.warning("a count for the metrics failed at a row that can't be read: %r", error)
                return None
            await asyncio.sleep((time.perf_counter() - began) * (1 / BUSY_PART - 1))
