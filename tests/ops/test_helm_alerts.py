"""The chart's objects for the Prometheus Operator, whose AlertmanagerConfig gets only its namespace's alerts."""

import json
import re
import subprocess
import tomllib

import pytest
import yaml

from chaos.checkout import ROOT
from ops.dev.guide_pages import chart_example
from tests.harness.guide import DEPLOY
from tests.harness.helm import AMS, CHART, HUB, OPERATIONS, helm, rendered

pytestmark = pytest.mark.needs("helm")

RECEIVERS = chart_example("receivers.yaml")
_MATCHER_KEYS = {"matchers": "matchers", "sourceMatch": "source_matchers", "targetMatch": "target_matchers"}


def in_alertmanagers_format(table):
    """Translate a route or an inhibit rule of the Operator back."""
    translated = {}
    for key, value in table.items():
        if key in _MATCHER_KEYS:
            matchers = [f"{matcher['name']}{matcher['matchType']}{json.dumps(matcher['value'])}" for matcher in value]
            translated[_MATCHER_KEYS[key]] = matchers
        elif key == "routes":
            translated[key] = [in_alertmanagers_format(route) for route in value]
        else:
            assert key in ("receiver", "groupBy", "groupWait", "groupInterval", "repeatInterval", "continue", "equal")
            translated[re.sub("[A-Z]", r"_\g<0>", key).lower()] = value
    return translated


def alerts_of(objects):
    groups = objects["PrometheusRule/r-rules"]["spec"]["groups"]
    return [rule for group in groups for rule in group["rules"] if "alert" in rule]


def test_the_packaged_chart_has_the_shipped_routes_and_inhibit_rules_with_the_users_receivers(tmp_path):
    version = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
    helm(tmp_path, "package", CHART, "--destination", tmp_path)
    objects = rendered(tmp_path, HUB, OPERATIONS, RECEIVERS, chart=tmp_path / f"raftreg-{version}.tgz")
    spec = objects["AlertmanagerConfig/r-alerts"]["spec"]
    shipped = yaml.safe_load((DEPLOY / "alertmanager/alertmanager.yml").read_text())
    assert shipped.keys() == {"route", "inhibit_rules", "receivers"}, "the chart translates only these"
    assert in_alertmanagers_format(spec["route"]) == shipped["route"] | {"matchers": ['product="raftreg"']}
    assert [in_alertmanagers_format(rule) for rule in spec["inhibitRules"]] == shipped["inhibit_rules"]
    given = yaml.safe_load(RECEIVERS)["monitoring"]["receivers"]
    assert spec["receivers"] == [row | given[row["name"].removeprefix("raftreg-")] for row in shipped["receivers"]]
    assert objects["AlertmanagerConfig/r-alerts"]["metadata"]["labels"]["release"] == "prometheus"


def test_each_alert_has_the_labels_that_the_route_requires(tmp_path):
    alerts = alerts_of(rendered(tmp_path, HUB, OPERATIONS, RECEIVERS))
    assert {(rule["labels"]["namespace"], rule["labels"]["product"]) for rule in alerts} == {("n", "raftreg")}
    # Each alert that reads its own last state back must ignore the added label.
    matchings = [found for rule in alerts for found in re.findall(r"(?:\([^()]*\) )?alertname:\w+", rule["expr"])]
    assert matchings
    assert [found for found in matchings if not found.startswith("(namespace, alertname")] == []


def test_values_without_the_key_receivers_give_no_alertmanager_config(tmp_path):
    """`helm upgrade --reuse-values` lacks the defaults that the chart has gained."""
    objects = rendered(tmp_path, HUB, OPERATIONS, {"monitoring": {"receivers": None}})
    assert "AlertmanagerConfig/r-alerts" not in objects
    assert [rule["alert"] for rule in alerts_of(objects) if "namespace" in rule["labels"]] == []


@pytest.mark.needs("helm", "prometheus")
def test_with_the_charts_labels_an_alert_fires_and_outlasts_the_loss_of_its_gateway(tmp_path):
    objects = rendered(tmp_path, AMS, OPERATIONS, RECEIVERS)
    (tmp_path / "rules.yml").write_text(yaml.safe_dump(objects["PrometheusRule/r-rules"]["spec"]))
    (scraped,) = objects["ScrapeConfig/r-gateway"]["spec"]["staticConfigs"]
    labels = scraped["labels"] | {"instance": scraped["targets"][0]}
    target = ",".join(f'{name}="{value}"' for name, value in labels.items())
    series = {
        f"up{{{target}}}": "1x20 0x20 1x20",
        f'zonegw_state{{{target},state="online"}}': "1x20 stale _x20 1x20",
        f"zonegw_parked{{{target}}}": "1x20 stale _x20 1x20",
    }
    query = 'count by (namespace, zone) (ALERTS{alertname="ZoneWritesParked", alertstate="firing"})'
    expected = [{"labels": '{namespace="n", zone="ams"}', "value": 1}]
    test = {
        "interval": "1m",
        "input_series": [{"series": name, "values": values} for name, values in series.items()],
        "promql_expr_test": [{"expr": query, "eval_time": f"{at}m", "exp_samples": expected} for at in (20, 40, 60)],
    }
    (tmp_path / "test.yml").write_text(yaml.safe_dump({"rule_files": ["rules.yml"], "tests": [test]}))
    done = subprocess.run(["promtool", "test", "rules", "test.yml"], cwd=tmp_path, capture_output=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
