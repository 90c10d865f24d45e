"""The shipped Alertmanager configuration is valid, and its inhibitions fit the alert rules."""

import graphlib
import re
import subprocess

import pytest
import yaml

from tests.harness.prometheus import ALERTMANAGER_FILE, RULES, minutes

CONFIG = yaml.safe_load(ALERTMANAGER_FILE.read_text())


def alerts_matching(matchers):
    """The alerts that the matchers on `alertname` let through."""
    names = set(RULES)
    for matcher in matchers:
        label, operator, value = re.fullmatch(r'(\w+)(=~|!~|!=|=)"(.*)"', matcher).groups()
        if label == "alertname":
            found = {name for name in RULES if re.fullmatch(value, name)}
            names &= set(RULES) - found if operator.startswith("!") else found
    return names


def inhibitions():
    """Each pair of an alert and another that it can inhibit."""
    for rule in CONFIG["inhibit_rules"]:
        for source in alerts_matching(rule["source_matchers"]):
            yield from ((source, target) for target in alerts_matching(rule["target_matchers"]))


def amtool(*arguments):
    return subprocess.run(["amtool", *map(str, arguments)], capture_output=True, text=True, check=True).stdout


@pytest.mark.needs("alertmanager")
@pytest.mark.parametrize("severity", ["critical", "warning"])
def test_each_severity_has_its_receiver(severity):
    amtool("check-config", ALERTMANAGER_FILE)
    receiver = amtool("config", "routes", "test", "--config.file", ALERTMANAGER_FILE, f"severity={severity}")
    assert receiver.strip() == f"raftreg-{severity}"


def test_every_name_in_an_inhibition_is_an_alert():
    for rule in CONFIG["inhibit_rules"]:
        assert "cluster" in rule["equal"]
        for matcher in (*rule["source_matchers"], *rule["target_matchers"]):
            if matcher.startswith("alertname"):
                found = " ".join(alerts_matching([matcher.replace("!~", "=~").replace("!=", "=")]))
                assert [word for word in re.findall(r"[A-Z]\w+", matcher) if word not in found] == []


def test_a_warning_never_inhibits_a_critical_alert():
    severities = {name: rule["labels"]["severity"] for name, rule in RULES.items()}
    assert [pair for pair in inhibitions() if tuple(map(severities.get, pair)) == ("warning", "critical")] == []


def test_alerts_never_inhibit_each_other_in_a_circle():
    """An inhibited alert still inhibits, so nothing of a circle would be sent."""
    sorter = graphlib.TopologicalSorter()
    for source, target in inhibitions():
        sorter.add(target, source)
    assert set(sorter.static_order()) <= set(RULES)


@pytest.mark.parametrize("symptom", ["GatewayRequestsFailing", "RegistryRequestsFailing"])
def test_each_cause_of_refusals_fires_before_the_failing_requests_and_outlasts_their_window(symptom):
    (window_min,) = {minutes(window) for window in re.findall(r"\[(\d+m)]", RULES[symptom]["expr"])}
    causes = [RULES[source] for source, target in inhibitions() if target == symptom]
    assert causes
    for cause in causes:
        assert minutes(cause["for"]) <= minutes(RULES[symptom]["for"]), cause["alert"]
        assert minutes(cause["keep_firing_for"]) > window_min, cause["alert"]
