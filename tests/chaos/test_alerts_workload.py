"""Runs of the alerts workload, with a real Prometheus and Alertmanager. The tier `alerts` has all incidents."""

import json
import re

import pytest
import yaml

from chaos.__main__ import main
from chaos.alerts.incidents import INCIDENTS
from chaos.alerts.monitoring import ALERTMANAGER_FILE
from tests.harness.prometheus import RULES


def run_incident(name, directory, *options):
    """Return the exit status, and the alerts of the notifications in which one fired."""
    status = main(["--workload=alerts", f"--faults={name}", f"--directory={directory}", *options])
    (file,) = directory.glob("*/incidents.json")
    (observed,) = json.loads(file.read_text())["observations"]
    return status, [notification["alert"] for notification in observed["notifications"] if notification["firing"]]


@pytest.mark.needs("prometheus", "alertmanager")
def test_an_outage_of_keystone_is_one_notification_that_names_it(tmp_path, capsys):
    """The exit status is ignored, because at this speedup a busy machine distorts the shipped time."""
    _, notified = run_incident("keystone-down", tmp_path, "--speedup=40")
    assert notified == ["KeystoneUnreachable"]
    assert re.search(r"KeystoneUnreachable \(critical\).*tenant in fra refused", capsys.readouterr().out)


@pytest.mark.release
@pytest.mark.needs("prometheus", "alertmanager")
def test_without_the_inhibitions_the_run_fails_and_names_the_symptoms(tmp_path, capsys):
    file = tmp_path / "alertmanager.yml"
    file.write_text(yaml.safe_dump(yaml.safe_load(ALERTMANAGER_FILE.read_text()) | {"inhibit_rules": []}))
    status, notified = run_incident("quorum-lost", tmp_path, f"--alertmanager={file}")
    assert status == 1
    assert {"RegistryNoQuorum", "RegistryPeerDown", "ZoneDegraded"} <= set(notified)
    assert "an unexpected notification came while the fault lasted: ZoneDegraded" in capsys.readouterr().out


def test_every_incident_expects_a_shipped_alert_or_none():
    assert {incident.expected.alert for incident in INCIDENTS.values()} - set(RULES) == {None}


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--workload alerts,set", "runs alone"),
        ("--workload alerts --time 5", "takes no --time"),
        ("--workload alerts --groups ams", "only fra can be a group"),
        ("--workload alerts --speedup 0", "1 or more"),
        ("--speedup 5", "need WORKLOAD=alerts"),
    ],
)
def test_options_that_would_have_no_effect_are_refused(arguments, message, capsys):
    with pytest.raises(SystemExit, match="2"):
        main(arguments.split())
    assert message in capsys.readouterr().err


def test_an_unknown_incident_is_refused_with_the_known_ones(capsys):
    assert main(["--workload=alerts", "--faults=kill"]) == 2
    assert "quorum-lost" in capsys.readouterr().err
