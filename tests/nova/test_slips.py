"""An operator's slips with `zonegw server`: none passes for a success. Nova has its fake driver."""

import signal
import subprocess

import pytest

from chaos.checkout import ROOT
from ops.cloud import machine
from ops.cloud.cloud import HOME, OTHER, Plan
from ops.cloud.user import User, until
from tests.harness.nova.marks import MARKS
from tests.harness.nova.operators import Operator, act, create, delete, settled

pytestmark = [*MARKS, pytest.mark.release]

RESTORE = f"restore --from {HOME}"


@pytest.fixture(scope="module")
def plan():
    return Plan(nova={"DEFAULT": {"compute_driver": "fake.FakeDriver"}})


@pytest.fixture(scope="module")
def home(cloud):
    """Alice's servers `web` and `db` have a backup each."""
    alice, operator = User(cloud, HOME), Operator(cloud, HOME)
    for name in ("web", "db"):
        settled(alice, create(alice, name))
    operator.zonegw_server("backup")
    return operator


@pytest.fixture
def other(cloud, home):
    operator = Operator(cloud, OTHER)
    operator.wait_safe(2)
    yield operator
    for server in operator.all_servers():
        delete(operator, server["id"])


def test_the_login_of_the_wrong_zone_is_named_and_passes_no_drill(home, other):
    assert "would try no copy" in home.zonegw_server(f"{RESTORE} --drill --expect FAKE", 2)
    assert f"this login is for {HOME} itself" in home.zonegw_server(RESTORE, 1)
    assert f"servers in {OTHER}: none" in other.zonegw_server("backup", 1)


def test_options_that_cannot_work_are_refused_or_remarked(home, other, tmp_path):
    plan = f"{RESTORE} --dry-run"
    assert "Keystone has no role 'membr'" in other.zonegw_server(f"{plan} --role membr", 2)
    assert "it has nova" in other.zonegw_server(f"{plan} --availability-zone nvoa", 2)
    (names := tmp_path / "map").write_text('[flavors]\ntinny = "large"')
    assert "did you mean 'tiny'?" in other.zonegw_server(f"{plan} --availability-zone nova --map '{names}'")
    assert "project shop has no server" in home.zonegw_server("backup --project demo --project shop")


def test_an_interrupted_drill_says_so_and_its_repetition_leaves_nothing(other):
    # A shell's background job ignores SIGINT, and its children inherit that.
    command = ["env", "--default-signal=INT", *other.server_command(f"{RESTORE} --drill web")]
    env = machine.variables() | other.variables()
    with subprocess.Popen(command, env=env, cwd=ROOT, text=True, stderr=subprocess.PIPE) as run:
        until("the drill's server", other.all_servers)
        run.send_signal(signal.SIGINT)
        assert "repeat the command" in run.stderr.read()
    assert run.returncode == 1
    assert "has tried 1 of 2 servers" in other.zonegw_server(f"{RESTORE} --drill --expect FAKE --count 1")
    assert not other.all_servers()


def test_a_restored_server_of_another_time_or_in_error_is_not_there_already(home, other):
    (first,) = (one for one in home.all_backups() if one["server_name"] == "web")
    second = home.outcomes("backup web")["web"]["backup"]
    until("the second backup", lambda: second in str(other.all_backups()))
    other.wait_safe(2)
    # The operator is an administrator in the project, so the restore needs a trust.
    (role,) = other.keystone.ask("GET", "roles?name=admin")["roles"]
    (user,) = other.keystone.ask("GET", "users?name=admin")["users"]
    other.keystone.ask("PUT", f"projects/{other.project('alice')}/users/{user['id']}/roles/{role['id']}")
    restore = f"{RESTORE} --force web"
    earlier = f"{restore} --at {first['created_at']}"
    restored = other.outcomes(restore)["web"]
    assert restored["backup"] == second
    assert "rollback` goes back in place" in other.zonegw_server(earlier, 1)
    act(other, restored["new_server"], {"os-resetState": {"state": "error"}})
    assert "is in ERROR" in other.zonegw_server(restore, 1)
    delete(other, restored["new_server"])
    assert other.outcomes(earlier)["web"]["backup"] == first["id"]
    assert other.results(earlier) == {"web": "there already"}
