"""The reference of the metrics. The programs' own collectors run on blank values, so no server is needed."""

from collections.abc import Iterator
from itertools import chain
from typing import Any, Self

from prometheus_client import CollectorRegistry
from prometheus_client.metrics_core import Metric

from ops.docs.markup import codes, prose, table
from raftreg import main
from raftreg.api import app
from raftreg.api import metrics as peer
from raftreg.credentials.metrics import CertificateMetrics
from raftreg.listeners.metrics import ConnectionMetrics, record_metrics
from zonegw.blobs.remote.traffic import Traffic
from zonegw.fair_queue import waiting_metrics
from zonegw.group.status import GroupFigures
from zonegw.metrics import GatewayMetrics


class _Blank(int):
    """A stand-in for any component that a metrics collector reads, so that the collector can list its metrics.

    It acts as the number 0 and as an empty collection. Every attribute, key and call returns the stand-in itself.
    """

    def __call__(self, *_arguments: object, **_options: object) -> Self:
        return self

    __getattr__ = __getitem__ = __call__

    def get(self, *_key: object) -> None:
        """As a database, it has no rows."""

    def __contains__(self, _key: object) -> bool:
        return True

    def __iter__(self) -> Iterator[Self]:
        return iter(())

    def __len__(self) -> int:
        return 0


_BLANK: Any = _Blank()


def page() -> Iterator[str]:
    yield "## Registry metrics"
    readers: tuple[Any, ...] = (
        peer.status_metrics,
        peer.error_metrics,
        peer.id_metrics,
        peer.census_metrics,
        peer.server_metrics,
        peer.base_image_metrics,
        peer.rule_metrics,
    )
    read = [reader(*[_BLANK] * reader.__code__.co_argcount) for reader in (*readers, main._metrics_of, app._metrics_of)]
    yield _table("raftreg", peer.PeerMetrics().registry, *read)
    yield "## Gateway metrics"
    figures = record_metrics("zonegw", GroupFigures, _BLANK)
    yield _table("zonegw", GatewayMetrics().registry, figures, waiting_metrics(), Traffic().metrics())


def _table(program: str, registry: CollectorRegistry, *others: Iterator[Metric]) -> str:
    registry.register(ConnectionMetrics(program, _BLANK))
    registry.register(CertificateMetrics(program, None))
    rows = []
    for metric in chain(registry.collect(), *others):
        name = metric.name + {"counter": "_total", "info": "_info"}.get(metric.type, "")
        # The library has no public way to the labels of a metric without series.
        declared = getattr(registry._names_to_collectors.get(name, metric), "_labelnames", ())
        labels = codes(metric.samples[0].labels if metric.type == "info" else declared)
        if name.startswith(program):
            rows.append((f"`{name}`", metric.type + (labels and f" by {labels}"), prose(metric.documentation)))
    return table(("metric", "type and labels", "meaning"), dict.fromkeys(rows))
