"""Which machine gets the timer for server backups, and which machines lose it. The soak moves a real timer."""

import os

import pytest

from ops.ansible.plugins.plugin_utils import backups
from ops.ansible.plugins.plugin_utils.backups import BY_HAND, BY_PLAYBOOK, LOGIN
from ops.ansible.plugins.plugin_utils.errors import Refused
from tests.harness import commands

pytestmark = pytest.mark.slow
MOVED = {"server_backups": {}, "backup_host": "safe"}


@pytest.fixture(autouse=True)
def programs(monkeypatch):
    monkeypatch.setenv("PATH", str(commands.programs()), prepend=os.pathsep)


def planned(of_fra, logins, left_out=()):
    given = {"peer": {}, "safe": {}, "ams1": {"server_backups": {}}, "fra1": of_fra, "fra2": of_fra}
    seen = {host: {LOGIN: logins[host]} if host in logins else {} for host in given if host not in left_out}
    return backups.plan({"ams": ["ams1"], "fra": ["fra1", "fra2"]}, given, seen)


@pytest.mark.parametrize(("of_fra", "old", "new"), [(MOVED, "fra1", "safe"), ({"server_backups": {}}, "safe", "fra1")])
def test_a_move_clears_the_former_machine_and_spares_the_operator_s_own_timer(of_fra, old, new):
    steps, warnings = planned(of_fra, {old: BY_PLAYBOOK, "ams1": BY_PLAYBOOK, "peer": BY_HAND})
    assert {host: timer["zone"] for host, timer in steps["timers"].items()} == {"ams1": "ams", new: "fra"}
    assert (steps["former"], steps["stopped"], warnings) == ([old], [old, "fra2"], [])


@pytest.mark.parametrize(
    ("logins", "left_out", "warning"),
    [
        ({}, ["fra1"], "keeps timer and password"),
        ({"fra1": BY_HAND}, [], "was written by hand, and stays"),
        ({"safe": BY_PLAYBOOK}, ["fra1", "fra2"], "does not set up the backups of the zone fra"),
    ],
)
def test_an_incomplete_move_causes_a_warning(logins, left_out, warning):
    steps, (found,) = planned(MOVED, logins, left_out)
    assert warning in found
    assert steps["former"] == []


@pytest.mark.parametrize(
    ("of_fra", "logins", "left_out", "message"),
    [
        (MOVED, {"fra1": BY_PLAYBOOK}, ["safe"], "Add it to --limit"),
        (MOVED, {"safe": BY_HAND}, [], "would be lost"),
        (MOVED | {"backup_host": "save"}, {}, [], "Correct the name"),
        (MOVED | {"backup_host": "ams1"}, {}, [], "only one timer"),
        ({"backup_host": "safe"}, {}, [], "needs raftreg_server_backups"),
        ({"server_backups": {"omit_free_text": "no"}}, {}, [], "must be true or false"),
    ],
)
def test_a_mistake_is_refused(of_fra, logins, left_out, message):
    with pytest.raises(Refused, match=message):
        planned(of_fra, logins, left_out)


@pytest.mark.parametrize("key", ["omit_free_text", "unattached_volumes", "no_detached_volumes"])
def test_a_switch_is_passed_only_if_it_is_true(key):
    for value, expected in ((False, '""'), (True, f'"--{key.replace("_", "-")}"')):
        steps, _ = planned({"server_backups": {key: value}}, {})
        assert steps["timers"]["fra1"]["options"] == expected


@pytest.mark.parametrize(
    ("given", "expected"), [({}, '""'), ({"volumes": True}, '""'), ({"volumes": False}, '"--no-volumes"')]
)
def test_volumes_are_left_out_only_on_request(given, expected):
    steps, _ = planned({"server_backups": given}, {})
    assert steps["timers"]["fra1"]["options"] == expected
