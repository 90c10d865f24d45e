"""The shipped Prometheus rules and Grafana dashboards."""

from __future__ import annotations

import json
import re
from typing import Any

import yaml

from tests.harness.guide import DEPLOY

RULES_FILE = DEPLOY / "prometheus" / "rules.yml"
ALERTMANAGER_FILE = DEPLOY / "alertmanager" / "alertmanager.yml"
(_GROUP,) = yaml.safe_load(RULES_FILE.read_text())["groups"]
RULES: dict[str, dict[str, Any]] = {rule["alert"]: rule for rule in _GROUP["rules"] if "alert" in rule}
RECORDS: list[dict[str, Any]] = [rule for rule in _GROUP["rules"] if "record" in rule]
DASHBOARDS: dict[str, dict[str, Any]] = {
    file.stem: json.loads(file.read_text()) for file in sorted((DEPLOY / "grafana" / "dashboards").glob("*.json"))
}


def minutes(duration: str) -> int:
    """Convert a Prometheus duration, such as 5m, 2h or 2d, to minutes."""
    return int(duration[:-1]) * {"m": 1, "h": 60, "d": 1440}[duration[-1]]


def metrics_in(query: str) -> set[str]:
    """Return the names of the product's metrics that a query uses."""
    return set(re.findall(r"(?<![\w:])(?:raftreg|zonegw|process)_\w+", query))
