"""Evaluates the queries of the shipped dashboards with promtool, and predicts what Grafana displays for a tile.

The rules for text and colour follow `fieldDisplay.ts`, `displayProcessor.ts`, `valueMappings.ts` and `thresholds.ts`
in Grafana's package `grafana-data`. Grafana itself does not run.
"""

from __future__ import annotations

import json
import math
import re
import subprocess
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any, NamedTuple

Panel = Mapping[str, Any]
_CONTROL_QUERY = "vector(1)"


class Sample(NamedTuple):
    """One series of a query's result."""

    labels: dict[str, str]
    value: float


class Display(NamedTuple):
    """One figure on a tile. Grafana shows its `name` only if the tile has several figures."""

    text: str
    colour: str
    name: str = ""


Results = Mapping[str, list[Sample]]
"""The result of each query, by its text in the dashboard."""


def evaluate(queries: Collection[str], series: Mapping[str, float], directory: Path, zone: str = ".*") -> Results:
    """Evaluate instant queries on time series that have had constant values for a minute. `time()` is 60.

    `zone` is the value of the dashboard's variable. promtool has no command that prints results from given series, so
    this runs a unit test that expects no results, and reads the differences from its report.
    """
    numbered = [_CONTROL_QUERY, *queries]
    checks = []
    for number, query in enumerate(numbered):
        filled = query.replace("$__rate_interval", "2m").replace("$zone", zone)
        checks.append({"expr": f'label_replace({filled}, "query", "{number}", "", "")', "eval_time": "1m"})
    inputs = [{"series": selector, "values": f"{value} {value}"} for selector, value in series.items()]
    file = directory / "queries.json"
    file.write_text(json.dumps({"tests": [{"interval": "1m", "input_series": inputs, "promql_expr_test": checks}]}))
    done = subprocess.run(["promtool", "test", "rules", file], capture_output=True, text=True, check=False)
    report = done.stdout + done.stderr
    assert " err: " not in report, report
    results: dict[str, list[Sample]] = {query: [] for query in numbered}
    for line in re.findall(r"(?m)^\s*got: (.+)", report):
        for label_text, value in re.findall(r'\{((?:\w+="[^"]*",? ?)+)} ([^,]+)', line):
            labels = dict(re.findall(r'(\w+)="([^"]*)"', label_text))
            query = numbered[int(labels.pop("query"))]
            results[query].append(Sample(labels, float(value)))
    assert results.pop(_CONTROL_QUERY) == [Sample({}, 1)], report
    return results


def display_tile(panel: Panel, results: Results) -> list[Display]:
    """Return the figures of a stat panel: one for each series, or a single one for "no data". Units are not applied."""
    settings = panel["fieldConfig"]["defaults"]
    figures = [
        _display(settings, sample.value)._replace(name=target["legendFormat"])
        for target in panel["targets"]
        for sample in results[target["expr"]]
    ]
    if not figures:
        return [_display(settings, None)]
    if len(figures) == 1:
        return [figures[0]._replace(name="")]
    return figures


def threshold_colour(settings: Mapping[str, Any], value: float | None) -> str:
    """Return the colour of the highest threshold that a value reaches. No data and NaN get the base colour."""
    base, *steps = settings["thresholds"]["steps"]
    colour: str = base["color"]
    for step in steps:
        if value is not None and value >= step["value"]:
            colour = step["color"]
    return colour


def _display(settings: Mapping[str, Any], value: float | None) -> Display:
    mapped = _find_mapping(settings, value)
    plain = settings.get("noValue", "No data") if value is None else f"{value:.12g}"
    return Display(mapped.get("text", plain), mapped.get("color", threshold_colour(settings, value)))


def _find_mapping(settings: Mapping[str, Any], value: float | None) -> Mapping[str, str]:
    """Return the result of the first value mapping that matches. Only the kinds that the dashboards use are known."""
    for mapping in settings.get("mappings", ()):
        options = mapping["options"]
        if mapping["type"] == "value":
            if value is not None and f"{value:g}" in options:
                return dict(options[f"{value:g}"])
            continue
        assert (mapping["type"], options["match"]) == ("special", "null+nan")
        if value is None or math.isnan(value):
            return dict(options["result"])
    return {}
