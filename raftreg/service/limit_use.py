"""The one way in which a peer or a gateway reports how near it is to a limit that ordinary use can reach.

A component declares a `Limit`. The status and the metric `limit_used_ratio` then show its used part. From
`WARNING_RATIO` on, the status has an error with the remedy, and an alert fires.
"""

import logging
import math
from collections.abc import Callable, Iterable, Iterator
from dataclasses import KW_ONLY, dataclass
from typing import Annotated, NamedTuple, TypedDict

from raftreg.service.figures import Figure
from raftreg.service.problems import Problem

logger = logging.getLogger(__name__)

WARNING_RATIO = 0.75
"""The used part of a limit from which the status has an error. The alerts have the same threshold."""


class Use(NamedTuple):
    """How many entries count against a limit, and how many it allows."""

    used: int
    limit: int
    holder: str = ""
    """For a limit that applies to each zone or caller separately, the fullest one, such as "the zone 'fra'"."""

    @property
    def ratio(self) -> float:
        """The used part of the limit, from 0 to 1."""
        return min(1.0, self.used / max(1, self.limit))


@dataclass(frozen=True, slots=True)
class Limit:
    """A bound that ordinary use can reach over time, with the words that the status needs to warn of it."""

    name: str
    """The label of the limit's metric, such as `revocations`."""
    entries: str
    """What the limit counts, in the plural, such as "revoked names"."""
    read: Callable[[], Use | None]
    """Returns the present use, or None if it is unknown or unlimited here. Each heartbeat and scrape calls it."""
    _: KW_ONLY
    refused: str
    """What happens at the limit, as a clause, such as "further revocations are refused"."""
    remedy: str
    """What the operator should do, as an imperative clause."""

    def describe(self, use: Use) -> str:
        """Return the status message about a limit that is near or reached."""
        count = f"{use.used:,} of {use.limit:,} {self.entries}"
        state = f"{use.holder} has {count}" if use.holder else f"{count} are in use"
        if use.ratio < 1:
            return f"{state} ({math.floor(100 * use.ratio)} %); at the limit, {self.refused}: {self.remedy}"
        return f"{state}, so {self.refused}: {self.remedy}"


class LimitsStatus(TypedDict):
    """The part of a process's status that shows its limits."""

    limits_used: Annotated[
        dict[str, float],
        Figure(
            "The used part of each limit that ordinary use can reach, from 0 to 1. At 1, new entries are refused.",
            metric="limit_used_ratio",
            label="limit",
        ),
    ]


class LimitWatch:
    """Reports the use of a process's limits, and has a problem while one of them is near."""

    def __init__(self, limits: Iterable[Limit]) -> None:
        self._limits = list(limits)
        self.problem = Problem("limits", logger, self._describe_near)

    def used_ratios(self) -> dict[str, float]:
        """Return the used part of each limit, by its name."""
        return {limit.name: use.ratio for limit, use in self._uses()}

    def _describe_near(self) -> list[str]:
        return [limit.describe(use) for limit, use in self._uses() if use.ratio >= WARNING_RATIO]

    def _uses(self) -> Iterator[tuple[Limit, Use]]:
        for limit in self._limits:
            if (use := limit.read()) is not None:
                yield limit, use
