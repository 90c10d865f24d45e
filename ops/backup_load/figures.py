"""Results of a load: latencies by phase, and samples of queues, feed, disks and CPUs.

The size is limited for any duration: latencies are counted in buckets, and a full series drops every second sample and
continues at half the rate.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from rich.table import Table

from ops.measure.latencies import Latencies

QUIET = "quiet"
OUTAGE = "outage"
AFTER = "after"
PHASES = (QUIET, OUTAGE, AFTER)
KINDS = ("create", "upload", "delete")
SAMPLES_MAX = 500
REFUSALS_SHOWN_MAX = 20


class Series:
    """A time series of at most SAMPLES_MAX samples (seconds, value). The extremes include dropped samples."""

    def __init__(self) -> None:
        self.samples: list[tuple[float, float]] = []
        self.least: float | None = None
        self.most: float | None = None
        self._every = 1
        self._seen = 0

    def add(self, at_s: float, value: float | None) -> None:
        """Add a sample. None is ignored."""
        if value is None:
            return
        self.least = value if self.least is None else min(self.least, value)
        self.most = value if self.most is None else max(self.most, value)
        if self._seen % self._every == 0:
            self.samples.append((round(at_s, 2), value))
        self._seen += 1
        if len(self.samples) >= SAMPLES_MAX:
            self.samples = self.samples[::2]
            self._every *= 2


@dataclass
class ZoneFigures:
    """One zone: requests by phase and kind, and samples of its gateway."""

    took: dict[tuple[str, str], Latencies] = field(
        default_factory=lambda: {(phase, kind): Latencies() for phase in PHASES for kind in KINDS}
    )
    failures: Counter[tuple[str, str, str]] = field(default_factory=Counter)
    queue_depth: Series = field(default_factory=Series)
    runway_s: Series = field(default_factory=Series)
    staleness_s: Series = field(default_factory=Series)
    behind_revisions: Series = field(default_factory=Series)
    store_bytes: Series = field(default_factory=Series)
    drains: list[dict[str, Any]] = field(default_factory=list)

    def count_failure(self, phase: str, kind: str, reason: str) -> None:
        """Count a failure. After REFUSALS_SHOWN_MAX different reasons, others are counted together."""
        known = (phase, kind, reason) in self.failures or len(self.failures) < REFUSALS_SHOWN_MAX
        self.failures[phase, kind, reason if known else "other"] += 1

    def document(self) -> dict[str, Any]:
        series = {name: getattr(self, name) for name in _SERIES}
        return {
            "requests": {
                f"{phase}_{kind}": took.figures_ms() for (phase, kind), took in self.took.items() if len(took)
            },
            "failures": [[*what, count] for what, count in self.failures.items()],
            "drains": self.drains,
            **{
                name: {"least": values.least, "most": values.most, "samples": values.samples}
                for name, values in series.items()
            },
        }  # fmt: skip


_SERIES = ("queue_depth", "runway_s", "staleness_s", "behind_revisions", "store_bytes")


@dataclass
class LoadFigures:
    """The results of the whole load."""

    zones: dict[str, ZoneFigures]
    asked: int = 0
    created: int = 0
    late_most_s: float = 0.0
    seconds: float = 0.0
    registry: dict[str, Any] = field(default_factory=dict)

    def document(self) -> dict[str, Any]:
        return {
            "asked": self.asked, "created": self.created, "seconds": round(self.seconds, 1),
            "asked_per_s": _rate(self.asked, self.seconds), "created_per_s": _rate(self.created, self.seconds),
            "late_most_s": round(self.late_most_s, 3), "failures": self.failures, "registry": self.registry,
            "store_bytes_per_image": {name: self._bytes_per_image(zone) for name, zone in self.zones.items()},
            "zones": {name: zone.document() for name, zone in self.zones.items()},
        }  # fmt: skip

    @property
    def failures(self) -> int:
        return sum(sum(zone.failures.values()) for zone in self.zones.values())

    def _bytes_per_image(self, zone: ZoneFigures) -> int | None:
        """Return the growth of a gateway's database per image created in any zone, since each catalogue has all."""
        samples = zone.store_bytes.samples
        return round((samples[-1][1] - samples[0][1]) / self.created) if self.created and samples else None

    def tables(self) -> list[Table]:
        return [self._latency_table(), self._gateway_table(), self._summary_table()]

    def _latency_table(self) -> Table:
        table = Table("phase", "request", "count", "p50 ms", "p99 ms", "failed", title="Requests of all zones")
        for phase in PHASES:
            for kind in KINDS:
                took = Latencies()
                failed = 0
                for zone in self.zones.values():
                    took.merge(zone.took[phase, kind].counts)
                    failed += sum(n for (p, k, _), n in zone.failures.items() if (p, k) == (phase, kind))
                if len(took) or failed:
                    shown = took.figures_ms()
                    table.add_row(phase, kind, *(_text(shown[n]) for n in ("count", "p50_ms", "p99_ms")), str(failed))
        return table

    def _gateway_table(self) -> Table:
        table = Table(
            "zone", "queue, most", "runway, least", "stale, most", "behind, most", "store/image", "drained per s",
            title="Gateways",
        )  # fmt: skip
        for name, zone in self.zones.items():
            drained = ", ".join(_text(drain["per_s"]) for drain in zone.drains)
            table.add_row(
                name, _text(zone.queue_depth.most), _seconds(zone.runway_s.least), _seconds(zone.staleness_s.most),
                _text(zone.behind_revisions.most), _text(self._bytes_per_image(zone)), drained or "-",
            )  # fmt: skip
        return table

    def _summary_table(self) -> Table:
        table = Table("", "", title="Load and registry", show_header=False)
        rows = {
            "creates requested per second": _rate(self.asked, self.seconds),
            "creates acknowledged per second": _rate(self.created, self.seconds),
            "longest delay of a create": _seconds(self.late_most_s),
            **{name.replace("_", " "): _format_mapping(value) for name, value in self.registry.items()},
        }
        for name, value in rows.items():
            table.add_row(name, _text(value))
        return table


def _rate(count: int, seconds: float) -> float:
    return round(count / seconds, 2) if seconds else 0.0


def _format_mapping(value: Any) -> Any:
    return ", ".join(f"{name} {item}" for name, item in value.items()) if isinstance(value, Mapping) else value


def _seconds(value: float | None) -> str:
    return "-" if value is None else f"{value:.3g} s"


def _text(value: Any) -> str:
    return "-" if value is None else str(value)
