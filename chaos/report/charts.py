"""Charts of a report as inline SVG, with a common time axis and the faults shaded in the background.

The charts of a whole run draw time buckets, so they don't grow with the operations. The page defines the colours.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from html import escape
from itertools import groupby

from chaos.checker.history import Operation
from chaos.report.explanations import Explanation
from chaos.report.figures import OUTCOMES, Bucket, FaultFigures, Span
from chaos.report.timeline import Tenure, Timeline

WIDTH = 1000
LEFT = 130
RIGHT = 20
ROW = 14
CHART = 120
AXIS = 22
TICKS_MAX = 12
LANE = 20
# The width of a character in a label, and the time around the operations of a violation.
CHARACTER = 6
MARGIN_MIN_S = 0.5

Point = tuple[float, float]


class Scale:
    """Converts a time of the history's clock to an x coordinate.

    The chart shows the time `over`. Its labels count from `zero`, by default from the start of that time.
    """

    def __init__(self, over: Span, zero: float | None = None) -> None:
        self.over = over
        self.zero = over.start if zero is None else zero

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
        if fault.began <= scale.over.end and fault.ended >= scale.over.start
    ]


def _axis(scale: Scale, y: float) -> list[str]:
    """Draw grid lines at round times, with labels in seconds since the start of the run."""
    first = scale.over.start - scale.zero
    last = scale.over.end - scale.zero
    least_s = max(last - first, 1e-3) / TICKS_MAX
    unit_s = 10.0 ** math.floor(math.log10(least_s))
    step_s = next(factor * unit_s for factor in (1, 2, 5, 10) if factor * unit_s >= least_s)
    parts = []
    for tick in range(math.ceil(first / step_s), math.floor(last / step_s) + 1):
        x = scale(scale.zero + tick * step_s)
        parts.append(f'<line x1="{x:.1f}" y1="0" x2="{x:.1f}" y2="{y:.1f}" class="grid" />')
        parts.append(_text(x, y + 14, f"{tick * step_s:g} s", "tick"))
    return parts


def _bar(scale: Scale, y: float, times: tuple[float, float], css: str, label: str, title: str) -> list[str]:
    """Draw a bar in a lane, with its label if that fits. A bar outside of the chart's time is left out."""
    began, ended = times
    if began > scale.over.end or ended < scale.over.start:
        return []
    width = scale(ended) - scale(began)
    bar = _rect(scale(began), y + 2, max(width, 2.0), LANE - 4, css, title)
    return [bar, _text(scale(began) + 3, y + 14, label, "inside")] if width > CHARACTER * len(label) + 3 else [bar]


def _lanes(scale: Scale, run: Timeline) -> tuple[list[str], float]:
    """Draw a lane for the faults, and one for each Raft cluster's leaders. Return the lanes and their height."""
    parts = [_text(LEFT - 6, 14, "faults", "name")]
    for fault in run.faults:
        parts += _bar(scale, 0, (fault.began, fault.ended), "band", fault.name, f"{fault.name}: {fault.detail}")
    for step in run.steps:
        if scale.over.start <= step.time <= scale.over.end:
            parts.append(_rect(scale(step.time), LANE - 6, 2, 6, "step", f"{run.format(step.time)}: {step.text}"))
    by_cluster: dict[str, list[Tenure]] = {}
    for tenure in run.tenures:
        by_cluster.setdefault(tenure.cluster, []).append(tenure)
    for lane, (cluster, tenures) in enumerate(by_cluster.items(), 1):
        parts.append(_text(LEFT - 6, lane * LANE + 14, f"{cluster}'s leader", "name"))
        for tenure in tenures:
            title = f"{tenure.label}, elected at {run.format(tenure.began)}"
            parts += _bar(scale, lane * LANE, (tenure.began, tenure.ended), "leader", tenure.leader, title)
    return parts, LANE * (1 + len(by_cluster))


def overview(run: Timeline, explanations: Sequence[Explanation]) -> str:
    """Draw the faults, leaders and violations of a whole run. Each violation links to its explanation."""
    scale = Scale(run.span)
    lanes, y = _lanes(scale, run)
    parts = [*_shades(scale, run.faults, y + LANE), *_axis(scale, y + LANE), *lanes]
    parts.append(_text(LEFT - 6, y + 14, "violations", "name"))
    for number, explanation in reversed(list(enumerate(explanations, 1))):
        if explanation.moment is not None:
            title = f"{run.format(explanation.moment)}: {explanation.check.guarantee}, {explanation.check.name}"
            mark = _rect(scale(explanation.moment) - 2, y + 2, 4, LANE - 4, "info", title)
            parts.append(f'<a href="#violation-{number}">{mark}</a>')
    return _svg(y + LANE + AXIS, "faults, leaders and violations through time", parts)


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


def window(operations: Sequence[Operation], run: Timeline) -> str:
    """Draw the operations of a violation below the faults and leaders of their time, on a part of the run's axis."""
    start = min(operation.invoked for operation in operations)
    end = max(operation.ended for operation in operations)
    margin_s = max(MARGIN_MIN_S, (end - start) / 4)
    scale = Scale(Span(max(run.span.start, start - margin_s), end + margin_s, 1), zero=run.span.start)
    lanes, top = _lanes(scale, run)
    height = top + LANE * len(operations)
    parts = [*_shades(scale, run.faults, height), *_axis(scale, height), *lanes]
    for position, operation in enumerate(operations):
        y = top + LANE * position
        parts.append(_text(LEFT - 6, y + 14, f"{operation.number} {operation.kind}", "name"))
        parts += _bar(scale, y, (operation.invoked, operation.ended), operation.outcome, "", operation.process)
    return _svg(height + AXIS, "the operations of the violation", parts)
