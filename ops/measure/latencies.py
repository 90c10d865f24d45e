"""Quantiles of latencies, also of very many in little memory."""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterable, Sequence
from typing import Any

# The buckets range from a tenth of a millisecond to ten minutes.
LEAST_S = 0.0001
MOST_S = 600.0
STEP = 1.03
"""The ratio of each bucket's bound to the previous bound, and so the precision of a quantile."""
_BUCKETS = math.ceil(math.log(MOST_S / LEAST_S) / math.log(STEP)) + 1


class Latencies:
    """Latencies in seconds, counted in buckets. Values outside the range count as its limits."""

    def __init__(self, counts: Iterable[int] = ()) -> None:
        self.counts = list(counts) or [0] * _BUCKETS

    def __len__(self) -> int:
        return sum(self.counts)

    def add(self, seconds: float) -> None:
        bucket = math.ceil(math.log(max(seconds, LEAST_S) / LEAST_S) / math.log(STEP))
        self.counts[min(bucket, _BUCKETS - 1)] += 1

    def clear(self) -> None:
        self.counts = [0] * _BUCKETS

    def merge(self, counts: Iterable[int]) -> None:
        """Add the `counts` of another Latencies object."""
        self.counts = [own + other for own, other in zip(self.counts, counts, strict=True)]

    def quantile(self, share: float) -> float | None:
        """Return the latency in seconds that this share of the values does not exceed, or None without values."""
        wanted = max(1, math.ceil(share * len(self)))
        seen = 0
        for bucket, count in enumerate(self.counts):
            seen += count
            if seen >= wanted:
                return LEAST_S * float(STEP**bucket)
        return None

    def figures_ms(self) -> dict[str, float | int | None]:
        """Return count, median and p99 in milliseconds."""
        p50, p99 = (self.quantile(share) for share in (0.5, 0.99))
        return {"count": len(self), "p50_ms": _ms(p50), "p99_ms": _ms(p99)}


def _ms(seconds: float | None) -> float | None:
    return None if seconds is None else float(f"{seconds * 1000:.3g}")


def quantiles_ms(seconds: Sequence[float]) -> dict[str, float]:
    """Return median and p99 in milliseconds; 0 for fewer than two values."""
    if len(seconds) < 2:
        return {"p50_ms": 0.0, "p99_ms": 0.0}
    cuts = statistics.quantiles(seconds, n=100)
    return {"p50_ms": round(cuts[49] * 1000, 2), "p99_ms": round(cuts[98] * 1000, 2)}


def spread_ms(what: str, seconds: Sequence[float]) -> dict[str, Any]:
    """Return the count, minimum, median and maximum in milliseconds, under keys that begin with `what`."""
    if not seconds:
        return {f"{what}_count": 0}
    least = min(seconds)
    median = statistics.median(seconds)
    most = max(seconds)
    named = {"least": least, "median": median, "most": most}
    return {f"{what}_count": len(seconds), **{f"{what}_{name}_ms": round(s * 1000, 1) for name, s in named.items()}}
