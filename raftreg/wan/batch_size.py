"""Sizes batches and pages by the link's throughput. An interrupted request is repeated whole, so it should be short."""

from raftreg.wan.paths import Paths

TARGET_S = 4.0
"""The duration that the request for one batch or page should take. On a high-latency path the target is `Paths.stall_s`
instead, since round trips would otherwise dominate.
"""
_GROWTH_MAX = 4


class BatchSize:
    """Adapts `rows`, the batch size of the next request, to the throughput. It starts at the maximum `most`, so that a
    fast link loses no time.
    """

    def __init__(self, most: int, paths: Paths) -> None:
        self._most = most
        self._paths = paths
        self.rows = most

    def record_success(self, rows: int, took_s: float) -> None:
        """Choose the next size from the throughput of a request that has transferred `rows`."""
        target_s = max(TARGET_S, self._paths.stall_s)
        fitting = round(rows * target_s / max(took_s, target_s / _GROWTH_MAX))
        if took_s <= target_s:
            self.rows = min(max(self.rows, fitting), self._most)
        else:
            # A few rows may also be slow because of a failover, which says little about the link.
            self.rows = max(min(self.rows, fitting), self.rows // _GROWTH_MAX, 1)

    def record_failure(self) -> None:
        """Halve the batch size after an interrupted request, since the link may never stay up long enough for a large
        batch.
        """
        self.rows = max(self.rows // 2, 1)
