"""For tests: the shipped rules and dashboards, and where Prometheus and promtool are."""

from __future__ import annotations

import json
import os
import re
import shutil
from typing import Any

import pytest
import yaml

from ops.dev.deps import BIN_DIR
from tests.harness.guide import DEPLOY

RULES_FILE = DEPLOY / "prometheus" / "rules.yml"
RULES: dict[str, dict[str, Any]] = {
    rule["alert"]: rule for group in yaml.safe_load(RULES_FILE.read_text())["groups"] for rule in group["rules"]
}
DASHBOARDS: dict[str, dict[str, Any]] = {
    file.stem: json.loads(file.read_text()) for file in sorted((DEPLOY / "grafana" / "dashboards").glob("*.json"))
}


def program(name: str) -> str:
    """The path of `prometheus` or `promtool`; skips the test without it."""
    found = shutil.which(name, path=os.pathsep.join([str(BIN_DIR), os.environ.get("PATH", os.defpath)]))
    return found or pytest.skip(f"{name} is not installed: make deps")


def minutes(duration: str) -> int:
    """Of a duration such as 5m, 2h or 2d."""
    return int(duration[:-1]) * {"m": 1, "h": 60, "d": 1440}[duration[-1]]


def metrics_in(query: str) -> set[str]:
    """The names of the product's metrics that a query uses."""
    return set(re.findall(r"\b(?:raftreg|zonegw|process)_\w+", query))
