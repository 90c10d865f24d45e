"""The Prometheus metrics for the expiry times of the certificates and tokens that a process uses or sees."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

from prometheus_client.core import GaugeMetricFamily
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from raftreg.credentials.expiry import NOTICE_S, Expiry, Kind
from raftreg.credentials.holder import CertificateHolder


class CertificateMetrics(Collector):
    """Exports the earliest expiry time of each kind of credential, and the time from which the process warns of it.

    `cluster` holds the certificate from the cluster's authority, and `group` the one from a gateway group's own
    authority. `others` returns the expiries of all further credentials.
    """

    def __init__(
        self,
        package: str,
        cluster: CertificateHolder | None,
        group: CertificateHolder | None = None,
        others: Callable[[], Iterable[Expiry]] = tuple,
    ) -> None:
        self._package = package
        self._holders: dict[tuple[Kind, Kind], CertificateHolder | None] = {
            ("own", "authority"): cluster,
            ("group", "group_authority"): group,
        }
        self._others = others

    def collect(self) -> Iterator[Metric]:
        """Yield the gauges of when each kind of this process's credentials expires, and when its warning begins."""
        ends = GaugeMetricFamily(
            f"{self._package}_certificate_end_timestamp_seconds",
            "When the first certificate or token of this kind expires.",
            labels=["certificate"],
        )
        warnings = GaugeMetricFamily(
            f"{self._package}_certificate_warning_timestamp_seconds",
            "When the status begins to warn of that expiry.",
            labels=["certificate"],
        )
        for kind, (end_s, warn_from_s) in self._earliest_times().items():
            ends.add_metric([kind], end_s)
            warnings.add_metric([kind], warn_from_s)
        yield ends
        yield warnings

    def _earliest_times(self) -> dict[Kind, tuple[float, float]]:
        times: dict[Kind, tuple[float, float]] = {}
        for kinds, holder in self._holders.items():
            if holder is not None:
                for kind, end_s in zip(kinds, holder.expiry_times(), strict=True):
                    times[kind] = end_s, end_s - NOTICE_S
        for expiry in self._others():
            end_s, warn_from_s = times.get(expiry.kind, (expiry.end_s, expiry.warn_from_s))
            times[expiry.kind] = min(end_s, expiry.end_s), min(warn_from_s, expiry.warn_from_s)
        return times
