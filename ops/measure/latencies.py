"""Quantiles of latencies, also of very many in little memory."""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterable, Sequence
from typing import Any

LEAST_S, MOST_S, STEP = 0.0001, 600.0, 1.03
"""From a tenth of a millisecond to ten minutes; a quantile is right to within the step."""
_BUCKETS = math.ceil(math.log(MOST_S / LEAST_S) / math.log(STEP)) + 1


class Latencies:
    """Latencies in seconds, counted in buckets. Values outside the range count as its limits."""

    def __init__(self, counts: Iterable[int] = ()) -> None:
        self.counts = list(counts) or [0] * _BUCKETS

    def __len__(self) -> int:
        return sum(self.counts)

    def add(self, seconds: float) -> None:
        place = math.ceil(math.log(max(seconds, LEAST_S) / LEAST_S) / math.log(STEP))
        self.counts[min(place, _BUCKETS - 1)] += 1

    def clear(self) -> None:
        self.counts = [0] * _BUCKETS

    def merge(self, counts: Iterable[int]) -> None:
        """Add the counts of another object."""
        self.counts = [one + other for one, other in zip(self.counts, counts, strict=True)]

    def quantile(self, share: float) -> float | None:
        """The latency that this share did not exceed; None without any."""
        wanted, seen = max(1, math.ceil(share * len(self))), 0
        for place, count in enumerate(self.counts):
            seen += count
            if seen >= wanted:
                return LEAST_S * float(STEP**place)
        return None

    def figures_ms(self) -> dict[str, float | int | None]:
        """Count, median and p99 in milliseconds."""
        p50, p99 = (self.quantile(share) for share in (0.5, 0.99))
        return {"count": len(self), "p50_ms": _ms(p50), "p99_ms": _ms(p99)}


def _ms(seconds: float | None) -> float | None:
    return None if seconds is None else float(f"{seconds * 1000:.3g}")


def quantiles_ms(seconds: Sequence[float]) -> dict[str, float]:
    """Median and p99 in milliseconds; 0 for fewer than two values."""
    if len(seconds) < 2:
        return {"p50_ms": 0.0, "p99_ms": 0.0}
    cuts = statistics.quantiles(seconds, n=100)
    return {"p50_ms": round(cuts[49] * 1000, 2), "p99_ms": round(cuts[98] * 1000, 2)}


def spread_ms(what: str, seconds: Sequence[float]) -> dict[str, Any]:
    """Count, minimum, median and maximum in milliseconds."""
    if not seconds:
        return {f"{what}_count": 0}
    least, median, most = min(seconds), statistics.median(seconds), max(seconds)
    named = {"least": least, "median": median, "most": most}
    return {f"{what}_count": len(seconds), **{f"{what}_{name}_ms": round(s * 1000, 1) for name, s in named.items()}}
