"""Writes metrics in the Prometheus text format, version 0.0.4.

A scrape runs on the event loop, and a peer has a series for each lost zone. `prometheus_client.generate_latest` writes
the same text, but checks and escapes each name again for each series, which takes several times as long. Our names of
metrics and labels are literals that need no escaping.
"""

from __future__ import annotations

from collections.abc import Iterable

from prometheus_client.metrics_core import Metric
from prometheus_client.utils import floatToGoString

_NAME_SUFFIXES = {"counter": "_total", "info": "_info"}


def format_metrics(metrics: Iterable[Metric]) -> bytes:
    """Return the body of a scrape. The metrics are counters, gauges, histograms or infos, without timestamps."""
    lines = []
    for metric in metrics:
        name = metric.name + _NAME_SUFFIXES.get(metric.type, "")
        lines.append(f"# HELP {name} {_escape(metric.documentation)}\n")
        lines.append(f"# TYPE {name} {'gauge' if metric.type == 'info' else metric.type}\n")
        for sample in metric.samples:
            value = floatToGoString(sample.value)  # type: ignore[no-untyped-call]
            lines.append(f"{sample.name}{_format_labels(sample.labels)} {value}\n")
    return "".join(lines).encode()


def _format_labels(labels: dict[str, str]) -> str:
    if not labels:
        return ""
    pairs = []
    for name in sorted(labels):
        value = _escape(labels[name]).replace('"', r"\"")
        pairs.append(f'{name}="{value}"')
    return "{" + ",".join(pairs) + "}"


def _escape(text: str) -> str:
    return text.replace("\\", r"\\").replace("\n", r"\n")
