"""Writes metrics in the Prometheus text format, version 0.0.4.

A scrape runs on the event loop, and a peer has a series for each lost zone. `prometheus_client.generate_latest` checks
and escapes each name again for each series, which takes several times as long. Our names of metrics and labels are
literals that need no escaping.
"""

from __future__ import annotations

from collections.abc import Iterable

from prometheus_client.metrics_core import Metric

_NAME_SUFFIXES = {"counter": "_total", "info": "_info"}
# The numbers that Python spells differently from Prometheus.
_SPELLINGS = {"nan": "NaN", "inf": "+Inf", "-inf": "-Inf"}


def format_metrics(metrics: Iterable[Metric]) -> bytes:
    """Return the body of a scrape. The metrics are counters, gauges, histograms or infos, without timestamps."""
    lines = []
    for metric in metrics:
        name = metric.name + _NAME_SUFFIXES.get(metric.type, "")
        description = metric.documentation.replace("\\", r"\\").replace("\n", r"\n")
        kind = "gauge" if metric.type == "info" else metric.type
        lines.append(f"# HELP {name} {description}\n# TYPE {name} {kind}\n")
        for sample in metric.samples:
            labels = _format_labels(sample.labels) if sample.labels else ""
            number = repr(float(sample.value))
            lines.append(f"{sample.name}{labels} {_SPELLINGS.get(number, number)}\n")
    return "".join(lines).encode()


def _format_labels(labels: dict[str, str]) -> str:
    pairs = []
    for name in sorted(labels):
        value = labels[name].replace("\\", r"\\").replace("\n", r"\n").replace('"', r"\"")
        pairs.append(f'{name}="{value}"')
    return f"{{{','.join(pairs)}}}"
