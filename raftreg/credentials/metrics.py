"""The Prometheus metric for the expiry times of a process's certificates."""

from __future__ import annotations

from collections.abc import Iterator

from prometheus_client.core import GaugeMetricFamily
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from raftreg.credentials.holder import CertificateHolder


class CertificateMetrics(Collector):
    """Exports the expiry times of a process's certificates and of their authorities.

    `cluster` holds the certificate from the cluster's authority, and `group` the one from a gateway group's own
    authority.
    """

    def __init__(self, package: str, cluster: CertificateHolder | None, group: CertificateHolder | None = None) -> None:
        self._package = package
        self._holders = {("own", "authority"): cluster, ("group", "group_authority"): group}

    def collect(self) -> Iterator[Metric]:
        """Yield a gauge with the expiry time of each certificate in use."""
        name = f"{self._package}_certificate_end_timestamp_seconds"
        ends = GaugeMetricFamily(name, "When a certificate in use expires.", labels=["certificate"])
        for labels, holder in self._holders.items():
            if holder is not None:
                for label, end in zip(labels, holder.expiry_times(), strict=True):
                    ends.add_metric([label], end)
        yield ends
