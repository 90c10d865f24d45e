"""The Prometheus metrics that peers and gateways have in common. Their names start with the program's name.

Prometheus can't see the increase with which a series first appears. So a counter has all its series, at zero, from the
start. If its labels can't be known beforehand, such as routes and zones, another counter has the total.
"""

from __future__ import annotations

import asyncio
import copy
import functools
import importlib.metadata
import math
import platform
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Any, get_args

from prometheus_client import (
    CollectorRegistry,
    Counter,
    Gauge,
    Histogram,
    Info,
    ProcessCollector,
    disable_created_metrics,
    generate_latest,
)
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector
from prometheus_client.samples import Sample
from prometheus_client.utils import floatToGoString

from raftreg.listeners import time_slices
from raftreg.listeners.connections import CloseReason, Connections
from raftreg.service.figures import fields_of
from raftreg.wan.resolver import shared_resolver

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
# From a read in memory to a write that waits for a distant registry.
REQUEST_BUCKETS_S = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0, math.inf)
_STATUS_CLASSES = ("2xx", "3xx", "4xx", "5xx")
# Writing this many samples takes a few milliseconds.
_SLICE_SAMPLES = 500


def process_registry(package: str) -> CollectorRegistry:
    """Create a Prometheus registry with metrics of the release, the clock, DNS lookups and, on Linux, the process."""
    disable_created_metrics()  # type: ignore[no-untyped-call]
    registry = CollectorRegistry()
    ProcessCollector(registry=registry)
    release = {"version": importlib.metadata.version("raftreg"), "python": platform.python_version()}
    Info(f"{package}_build", "The release that this process runs.", registry=registry).info(release)
    clock = Gauge(f"{package}_clock_timestamp_seconds", "Time by this machine's clock.", registry=registry)
    clock.set_function(time.time)
    registry.register(AtScrape(lambda: _dns_metrics(package)))
    return registry


def _dns_metrics(package: str) -> Iterator[Metric]:
    resolver = shared_resolver()
    text = "Host names whose DNS lookups are slow or fail. The status names them."
    yield reading(f"{package}_dns_names_failing", text, len(resolver.check_names()))
    text = "DNS lookups by result: ok, slow or failed. Those of web-download don't count."
    yield readings(f"{package}_dns_lookups_total", text, "result", resolver.lookup_counts)


def reading(name: str, text: str, value: float | None) -> Metric:
    """Return a gauge with one value, or a counter if the name ends in `_total`. None becomes NaN."""
    family = CounterMetricFamily if name.endswith("_total") else GaugeMetricFamily
    return family(name, text, math.nan if value is None else value)


def readings(name: str, text: str, label: str, values: Mapping[str, float | None]) -> Metric:
    """Return a gauge with one series per label value, or a counter if the name ends in `_total`. None becomes NaN."""
    family = (CounterMetricFamily if name.endswith("_total") else GaugeMetricFamily)(name, text, labels=[label])
    for key, value in values.items():
        family.add_metric([key], math.nan if value is None else value)
    return family


def record_metrics(program: str, record: type, values: Mapping[str, Any] | None) -> Iterator[Metric]:
    """Yield the metrics that the type `record` declares with `raftreg.service.figures.Figure`, also in nested records.

    A field that `values` lacks has no metric. If a whole record is None, its figures are unknown.
    """
    return _record_metrics(program, record, [], {(): values})


def _record_metrics(
    program: str, record: type, labels: list[str], records: Mapping[tuple[str, ...], Mapping[str, Any] | None]
) -> Iterator[Metric]:
    """Yield the metrics of several records of one type. Each is keyed by its values of the `labels`."""
    for name, declared, inner in fields_of(record):
        if not (declared.metric or inner):
            continue
        values = {key: None if row is None else row[name] for key, row in records.items() if row is None or name in row}
        if records and not values:
            continue
        names = [*labels, declared.label] if declared.label else labels
        if declared.label:
            values = {(*key, item): value for key, found in values.items() for item, value in _by_label(found)}
        if inner is not None:
            yield from _record_metrics(program, inner, names, values)
            continue
        kind = CounterMetricFamily if declared.metric.endswith("_total") else GaugeMetricFamily
        family = kind(f"{program}_{declared.metric}", declared.description, labels=names)
        for key, value in values.items():
            number = 1 if isinstance(value, str) else value
            family.add_metric(key, declared.unknown if number is None else number)
        yield family


def _by_label(value: Mapping[str, Any] | str | None) -> Iterable[tuple[str, Any]]:
    """Return the series of a labelled figure, as pairs of the label's value and the figure's."""
    return [(value, 1)] if isinstance(value, str) else (value or {}).items()


class AtScrape(Collector):
    """A Prometheus collector that calls `read` for its metrics at each scrape."""

    def __init__(self, read: Callable[[], Iterable[Metric]]) -> None:
        self._read = read

    def collect(self) -> Iterable[Metric]:
        return self._read()


async def render_metrics(registry: CollectorRegistry) -> bytes:
    """Return the registry's metrics in the Prometheus text format.

    A peer has series for each of up to 10,000 zones, and Raft's timers share its event loop. So a large metric is
    written in slices, and other tasks run before each. A collector that yields a large metric must therefore hold no
    transaction meanwhile. A thread would not help, since it would compete with the loop for the GIL.
    """
    parts: list[bytes | Metric] = []
    for metric in registry.collect():
        if len(metric.samples) <= _SLICE_SAMPLES:
            parts.append(metric)  # it is written at the end, where a pause is safe
            continue
        header = _format(_with_samples(metric, []))
        parts.append(header)
        for start in range(0, len(metric.samples), _SLICE_SAMPLES):
            await asyncio.sleep(0)
            part = _with_samples(metric, metric.samples[start : start + _SLICE_SAMPLES])
            parts.append(_format(part).removeprefix(header))
    return b"".join(await time_slices.apply(lambda part: part if isinstance(part, bytes) else _format(part), parts))


def _format(metric: Metric) -> bytes:
    return generate_latest(AtScrape(lambda: [metric]))


def _with_samples(metric: Metric, samples: list[Sample]) -> Metric:
    part = copy.copy(metric)
    part.samples = samples
    return part


class RequestMetrics:
    """Counts responses by route and status, and records their durations, in `registry`.

    `streams` are the routes whose duration depends on the caller or the size of the data; they are not timed. The
    routes whose paths begin with one of `api_paths` are also summed, in series that exist from the start.
    """

    def __init__(
        self, registry: CollectorRegistry, prefix: str, api_paths: tuple[str, ...], streams: Collection[str]
    ) -> None:
        self._api_paths = api_paths
        self._streams = streams
        text = "Responses by route and HTTP status."
        self._responses = Counter(f"{prefix}_requests", text, ["route", "status"], registry=registry)
        text = "Time until the response was ready, without transfers of image data and feeds."
        self._durations = Histogram(
            f"{prefix}_request_duration_seconds", text, ["route"], buckets=REQUEST_BUCKETS_S, registry=registry
        )
        self._series_of = functools.cache(self._create_series)  # `labels` is too slow for every request
        registry.register(AtScrape(lambda: self._api_totals(prefix)))

    def start_at_zero(self, route: str, status: int) -> None:
        """Create the series of one kind of response now, for an alert that must see the first such response."""
        self._responses.labels(route, status)

    def count(self, route: str, status: int, seconds: float) -> None:
        """Record one response. `route` is the method and the path's pattern, so that the number of series is
        bounded.
        """
        counter, histogram = self._series_of(route, status)
        counter.inc()
        if histogram is not None:
            histogram.observe(seconds)

    def _create_series(self, route: str, status: int) -> tuple[Counter, Histogram | None]:
        return self._responses.labels(route, status), None if route in self._streams else self._durations.labels(route)

    def _api_totals(self, prefix: str) -> Iterator[Metric]:
        """Yield the sums over the API's routes. Adding them up at a scrape halves the cost for a request."""
        classes = defaultdict[str, float](float, dict.fromkeys(_STATUS_CLASSES, 0.0))
        for sample in self._api_samples(self._responses, "_total"):
            classes[f"{sample.labels['status'][0]}xx"] += sample.value
        text = "Responses of the API, without monitoring and unknown paths, by the class of their HTTP status."
        yield readings(f"{prefix}_api_responses_total", text, "class", classes)
        buckets = dict.fromkeys(map(floatToGoString, REQUEST_BUCKETS_S), 0.0)
        for sample in self._api_samples(self._durations, "_bucket"):
            buckets[sample.labels["le"]] += sample.value
        total_s = sum(sample.value for sample in self._api_samples(self._durations, "_sum"))
        text = "Time until a response of the API was ready, without transfers of image data and feeds."
        yield HistogramMetricFamily(f"{prefix}_api_duration_seconds", text, [*buckets.items()], total_s)

    def _api_samples(self, collector: Collector, suffix: str) -> Iterator[Sample]:
        for metric in collector.collect():
            for sample in metric.samples:
                path = sample.labels["route"].partition(" ")[2]
                if sample.name.endswith(suffix) and path.startswith(self._api_paths):
                    yield sample


class ConnectionMetrics(Collector):
    """A Prometheus collector for the number of open connections, and of connections that this process closed."""

    def __init__(self, package: str, connections: Connections) -> None:
        self._package = package
        self._connections = connections

    def collect(self) -> Iterator[Metric]:
        yield reading(f"{self._package}_connections_open", "Open connections.", self._connections.open)
        text = "Connections that this process closed, by the limit or the reason."
        closed = {reason: self._connections.closed[reason] for reason in get_args(CloseReason)}
        yield readings(f"{self._package}_connections_closed_total", text, "reason", closed)
