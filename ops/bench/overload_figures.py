"""The results of the benchmark's part `overload`, and their plot."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from xml.sax.saxutils import escape

RELEASED_CLIENT = "last release's client"
"""The name of the curves in which clients of the last release call this release's registry."""

_COLOURS = ("#0b62a4", "#e8a33d", "#8a8a8a")
_PANEL_WIDTH_PX = 380
_PANEL_HEIGHT_PX = 230
_LEFT_PX = 62
_RIGHT_PX = 24
_TOP_PX = 34
_BOTTOM_PX = 42
_LEGEND_PX = 26
_GRID_STEPS = 4


@dataclass(frozen=True)
class Level:
    """The useful throughput in operations, and the latency of successful calls, for one number of clients.

    It is measured once the new clients have connected. That took `connecting_s`, at a throughput of `connecting_per_s`.
    """

    clients: int
    per_s: float
    p99_ms: float
    failed_per_s: float
    connecting_s: float
    connecting_per_s: float

    def __str__(self) -> str:
        return (
            f"{self.clients} clients: {self.per_s:,.0f}/s, p99 {self.p99_ms:,.0f} ms, {self.failed_per_s:.0f} failed "
            f"calls/s; connected after {self.connecting_s:.0f} s at {self.connecting_per_s:,.0f}/s"
        )


@dataclass(frozen=True)
class Curve:
    """One system's levels for one work. `after` is measured after the load has fallen, and was reached in
    `recovery_s`.
    """

    work: str
    system: str
    levels: Sequence[Level]
    after: Level
    recovery_s: float | None

    @property
    def peak(self) -> Level:
        return max(self.levels, key=lambda level: level.per_s)

    @property
    def lowest_ratio(self) -> float:
        """The lowest throughput with more clients than at the peak, or after the fall, divided by the peak."""
        later = [level for level in self.levels if level.clients >= self.peak.clients]
        return min(level.per_s for level in (*later, self.after)) / (self.peak.per_s or 1)


@dataclass(frozen=True)
class BusyFailover:
    """The throughput of light clients around a leader's death on busy cores. `calls` and `failed` count after it."""

    clients: int
    before_per_s: float
    recovery_s: float | None
    after_per_s: float
    calls: int
    failed: int

    def __str__(self) -> str:
        recovery = "not again" if self.recovery_s is None else f"again after {self.recovery_s:.1f} s"
        return (
            f"{self.clients} light clients on busy cores got {self.before_per_s:.0f} IDs/s. After the leader's death "
            f"they reached that throughput {recovery}, and {self.failed} of the next {self.calls:,} calls failed."
        )


def plot(curves: Sequence[Curve]) -> str:
    """Return an SVG with a column for each work: its useful throughput above, and its p99 below."""
    works = list(dict.fromkeys(curve.work for curve in curves))
    colours = dict(zip(dict.fromkeys(curve.system for curve in curves), _COLOURS, strict=False))
    shapes = []
    for place, (system, colour) in enumerate(colours.items()):
        left = _LEFT_PX + 150 * place
        shapes.append(f'<path d="M{left} 14h18" stroke="{colour}" stroke-width="3"/>')
        shapes.append(f'<text x="{left + 24}" y="18">{escape(system)}</text>')
    rows: dict[str, Callable[[Level], float | None]] = {
        "useful per second": lambda level: level.per_s,
        "p99 in ms": lambda level: level.p99_ms if level.per_s else None,
    }
    for column, work in enumerate(works):
        of_work = [curve for curve in curves if curve.work == work]
        for row, (title, value) in enumerate(rows.items()):
            origin = f"{column * _PANEL_WIDTH_PX} {_LEGEND_PX + row * _PANEL_HEIGHT_PX}"
            panel = _panel(f"{work}: {title}", of_work, value, colours)
            shapes += [f'<g transform="translate({origin})">', *panel, "</g>"]
    size = f'width="{len(works) * _PANEL_WIDTH_PX}" height="{_LEGEND_PX + len(rows) * _PANEL_HEIGHT_PX}"'
    opening = f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif" font-size="12">'
    return "\n".join([opening, f'<rect {size} fill="white"/>', *shapes, "</svg>\n"])


def _panel(
    title: str, curves: Sequence[Curve], value: Callable[[Level], float | None], colours: dict[str, str]
) -> list[str]:
    """Return the shapes of one chart, with a linear axis from zero for the value and a step for each level."""
    levels = curves[0].levels
    step = _round_step(max(value(level) or 0 for curve in curves for level in curve.levels) / _GRID_STEPS)
    right = _PANEL_WIDTH_PX - _RIGHT_PX
    bottom = _PANEL_HEIGHT_PX - _BOTTOM_PX
    xs = [_LEFT_PX + (right - _LEFT_PX) * place // max(1, len(levels) - 1) for place in range(len(levels))]

    def y_of(height: float) -> int:
        return round(bottom - (bottom - _TOP_PX) * height / (step * _GRID_STEPS))

    shapes = [f'<text x="12" y="18" font-weight="bold">{escape(title)}</text>']
    for height in (step * line for line in range(_GRID_STEPS + 1)):
        shapes.append(f'<path d="M{_LEFT_PX} {y_of(height)}H{right}" stroke="#ddd"/>')
        shapes.append(f'<text x="{_LEFT_PX - 6}" y="{y_of(height) + 4}" text-anchor="end">{height:,}</text>')
    for x, level in zip(xs, levels, strict=True):
        shapes.append(f'<text x="{x}" y="{bottom + 16}" text-anchor="middle">{level.clients:,}</text>')
    shapes.append(f'<text x="{(_LEFT_PX + right) // 2}" y="{bottom + 32}" text-anchor="middle">clients</text>')
    for curve in curves:
        heights = zip(xs, map(value, curve.levels), strict=True)
        points = " ".join(f"{x},{y_of(known)}" for x, known in heights if known is not None)
        shapes.append(f'<polyline points="{points}" fill="none" stroke="{colours[curve.system]}" stroke-width="2"/>')
    return shapes


def _round_step(least: float) -> int:
    """Return the lowest whole number from `least` on that has only one significant digit."""
    unit = int(10 ** max(0, math.floor(math.log10(max(least, 1)))))
    return unit * max(1, math.ceil(least / unit))
