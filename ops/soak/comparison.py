"""Compare the latencies of two servers that hold different numbers of images, in the same run."""

from __future__ import annotations

import random
import statistics
from collections import defaultdict
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, TypeVar

from ops.measure.driver import in_turns
from ops.soak.outcome import Outcome

RATIO_MAX = 1.3
ROUNDS = 10
REQUESTS_PER_ROUND = 20


@dataclass
class Side:
    """One of the two servers, and the seconds that each kind of request took there."""

    images: int
    uuids: list[str] = field(default_factory=list)
    took: dict[str, list[float]] = field(default_factory=lambda: defaultdict(list))
    chance: random.Random = field(default_factory=lambda: random.Random(1))


S = TypeVar("S", bound=Side)


async def compare(small: S, large: S, requests: Mapping[str, Callable[[S], Awaitable[Any]]], outcome: Outcome) -> None:
    """Send every request to both in turn, one at a time, and compare the medians.

    A slow moment of the machine affects both. The first round fills caches and is not measured.
    """
    for number in range(ROUNDS + 1):
        for name, request in requests.items():
            took = await in_turns(
                {"small": partial(request, small), "large": partial(request, large)}, REQUESTS_PER_ROUND
            )
            if number:
                small.took[name] += took["small"]
                large.took[name] += took["large"]
    rows: list[tuple[float, str, Sequence[float]]] = []
    for name in requests:
        medians = [statistics.median(side.took[name]) * 1000 for side in (small, large)]
        rows.append((medians[1] / medians[0], name, medians))
        outcome.within(
            rows[-1][0] <= RATIO_MAX, f"{name}: {rows[-1][0]:.2f} times as long as among {small.images} images"
        )
    outcome.figures["p50_ms"] = [
        [name, *(round(ms, 2) for ms in medians), round(ratio, 2)] for ratio, name, medians in rows
    ]
    outcome.figures["most"] = "{1}: {0:.2f} times".format(*max(rows))
