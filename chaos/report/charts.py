"""Charts of a report as inline SVG, with a common time axis and the faults shaded in the background.

The charts of a whole run draw time buckets, so they don't grow with the operations. The page defines the colours.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from html import escape
from itertools import groupby

from chaos.checker.history import Operation
from chaos.report.figures import OUTCOMES, Bucket, FaultFigures, Span, ended

WIDTH = 1000
LEFT = 110
RIGHT = 10
ROW = 14
CHART = 120
AXIS = 22
TICKS = 8

Point = tuple[float, float]


class Scale:
    """Converts a time of the history's clock to an x coordinate."""

    def __init__(self, over: Span) -> None:
        self.over = over

    def __call__(self, moment: float) -> float:
        share = (moment - self.over.start) / max(self.over.end - self.over.start, 1e-9)
        return LEFT + min(1.0, max(0.0, share)) * (WIDTH - LEFT - RIGHT)


def _svg(height: float, label: str, parts: Sequence[str]) -> str:
    body = "".join(parts)
    return (
        f'<svg viewBox="0 0 {WIDTH} {height:.0f}" role="img" aria-label="{escape(label)}" '
        f'xmlns="http://www.w3.org/2000/svg">{body}</svg>'
    )


def _rect(x: float, y: float, width: float, height: float, css: str, title: str = "") -> str:
    inner = f"<title>{escape(title)}</title>" if title else ""
    box = f'x="{x:.1f}" y="{y:.1f}" width="{max(width, 0.6):.1f}" height="{height:.1f}"'
    return f'<rect {box} class="{css}">{inner}</rect>'


def _text(x: float, y: float, text: str, css: str = "label") -> str:
    return f'<text x="{x:.1f}" y="{y:.1f}" class="{css}">{escape(text)}</text>'


def _shades(scale: Scale, faults: Sequence[FaultFigures], height: float) -> list[str]:
    """Draw each fault as a shaded background rectangle with a tooltip."""
    return [
        _rect(
            scale(fault.began),
            0,
            scale(fault.ended) - scale(fault.began),
            height,
            "fault",
            f"{fault.name} {fault.detail}, {fault.ended - fault.began:.1f} s",
        )
        for fault in faults
    ]


def _axis(scale: Scale, y: float) -> list[str]:
    over = scale.over
    marks = [over.start + (over.end - over.start) * tick / TICKS for tick in range(TICKS + 1)]
    return [
        f'<line x1="{scale(mark):.1f}" y1="0" x2="{scale(mark):.1f}" y2="{y:.1f}" class="grid" />'
        + _text(scale(mark), y + 14, f"{mark - over.start:.0f} s", "tick")
        for mark in marks
    ]


def timeline(rows: dict[str, list[str | None]], over: Span, faults: Sequence[FaultFigures]) -> str:
    """Draw an SVG timeline with a row for each client, coloured by the outcomes of its requests."""
    scale = Scale(over)
    height = ROW * max(1, len(rows))
    parts = [*_shades(scale, faults, height), *_axis(scale, height)]
    for position, (name, row) in enumerate(rows.items()):
        parts.append(_text(LEFT - 6, ROW * position + 11, name, "name"))
        parts += _row(row, ROW * position + 2, scale)
    return _svg(height + AXIS, "requests of each client through time", parts)


def _row(row: Sequence[str | None], y: float, scale: Scale) -> list[str]:
    """Draw one client's row of the timeline. Adjacent buckets with the same outcome become one bar."""
    bars = []
    position = 0
    for outcome, group in groupby(row):
        length = len(list(group))
        if outcome is not None:
            x = scale(scale.over.start + position * scale.over.width)
            end = scale(scale.over.start + (position + length) * scale.over.width)
            bars.append(_rect(x, y, end - x, ROW - 4, outcome))
        position += length
    return bars


def throughput(buckets: Sequence[Bucket], over: Span, faults: Sequence[FaultFigures]) -> str:
    """Draw an SVG chart of completed requests per second, stacked by outcome."""
    scale = Scale(over)
    maximum = max((sum(bucket.counts.values()) for bucket in buckets), default=0) or 1
    parts = [*_shades(scale, faults, CHART), *_axis(scale, CHART)]
    for position, bucket in enumerate(buckets):
        x = scale(over.start + position * over.width)
        y = float(CHART)
        for outcome in OUTCOMES:
            height = bucket.counts[outcome] / maximum * (CHART - 10)
            if height:
                y -= height
                parts.append(_rect(x, y, scale(over.start + (position + 1) * over.width) - x, height, outcome))
    parts.append(_text(LEFT - 6, 12, f"{maximum / over.width:.0f} per s", "name"))
    return _svg(CHART + AXIS, "requests per second through time", parts)


def latency(buckets: Sequence[Bucket], over: Span, faults: Sequence[FaultFigures]) -> str:
    """Draw an SVG chart of the median and the 99th percentile of the latency of acknowledged requests."""
    scale = Scale(over)
    maximum = max((bucket.quantile(0.99) or 0.0 for bucket in buckets), default=0.0) or 1e-3
    parts = [*_shades(scale, faults, CHART), *_axis(scale, CHART)]
    for css, part in (("p99", 0.99), ("p50", 0.5)):
        points = _points(buckets, scale, lambda bucket, part=part: bucket.quantile(part), maximum)  # type: ignore[misc]
        parts += [_line(run, css) for run in points]
    parts.append(_text(LEFT - 6, 12, f"{maximum * 1000:.0f} ms", "name"))
    return _svg(CHART + AXIS, "latency through time", parts)


def _points(
    buckets: Sequence[Bucket], scale: Scale, value: Callable[[Bucket], float | None], maximum: float
) -> list[list[Point]]:
    """Return the points of a line chart, split into segments at the buckets that have no value."""
    runs: list[list[Point]] = [[]]
    for position, bucket in enumerate(buckets):
        measured = value(bucket)
        if measured is None:
            runs.append([])
        else:
            x = scale(scale.over.start + (position + 0.5) * scale.over.width)
            runs[-1].append((x, CHART - measured / maximum * (CHART - 10)))
    return [run for run in runs if run]


def _line(points: Sequence[Point], css: str) -> str:
    if len(points) == 1:
        return f'<circle cx="{points[0][0]:.1f}" cy="{points[0][1]:.1f}" r="1.5" class="{css} dot" />'
    path = " ".join(f"{x:.1f},{y:.1f}" for x, y in points)
    return f'<polyline points="{path}" class="{css}" />'


def window(operations: Sequence[Operation]) -> str:
    """Draw the operations that show a violation as SVG bars on their own time axis."""
    start = min(operation.invoked for operation in operations)
    end = max(max(ended(operation), operation.invoked) for operation in operations)
    over = Span(start, max(end, start + 1e-3), 1)
    scale = Scale(over)
    height = ROW * len(operations)
    parts = []
    for position, operation in enumerate(operations):
        y = ROW * position
        x = scale(operation.invoked)
        width = scale(max(ended(operation), operation.invoked)) - scale(operation.invoked)
        parts.append(_text(LEFT - 6, y + 11, f"{operation.number} {operation.kind}", "name"))
        parts.append(_rect(x, y + 2, max(width, 2.0), ROW - 4, operation.outcome, operation.process))
    return _svg(height + 4, "the operations around the violation", parts)
