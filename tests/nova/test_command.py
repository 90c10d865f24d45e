"""`make cloud` for a user who tries it, interrupts it, or lacks something."""

import os
import re
import signal

import pytest

from chaos.checkout import ROOT
from chaos.cluster import processes
from chaos.cluster.state_file import stop_remaining
from ops.cloud import machine
from ops.dev import deps
from tests.harness.nova.marks import NEEDS, TIMEOUT_S
from tests.nova.command import make_cloud


def with_a_cloud(test):
    return NEEDS(pytest.mark.release(pytest.mark.timeout(TIMEOUT_S)(test)))


@with_a_cloud
def test_the_printed_commands_work_and_ctrl_c_leaves_nothing(tmp_path):
    with make_cloud(tmp_path / "a cloud", "--stay") as command:
        command.read_until("stops the cloud")
        shown = command.output.partition("In another terminal")[2].split("\n\n")[1]
        export, *lines = shown.splitlines()

        def run(line):
            return machine.run("sh", "-c", f"{export}\n{line}")

        assert "booted at record 0" in run(lines[0])
        command.type("cut")
        command.read_until("is partitioned.")
        run(lines[1])
        assert "tuesday" not in run(lines[2])
        command.type("heal")
        assert processes.wait_until(lambda: "tuesday" in run(f"{lines[2]} --status active"), machine.WAIT_MAX_S, 1)
        run(f"{lines[3]} --wait")
        assert "backups" in run(lines[4])
        assert "1 server" in run(lines[5])
        assert "1 backed up" in run(lines[6])
        assert "dry run, nothing was changed" in run(lines[7])
        for _ in range(2):
            command.type("burn")
            command.read_until("is destroyed.")
        with pytest.raises(processes.ProcessError, match="Connection refused"):
            run(lines[0])
        command.process.send_signal(signal.SIGINT)
        assert command.end() == 128 + signal.SIGINT
    assert not command.survivors()


@with_a_cloud
def test_the_tutorial_works_as_written(tmp_path):
    page = (ROOT / "docs/guide/demo.md").read_text().replace(".run/cloud", str(tmp_path / "cloud"))
    _, publish, at_risk, protect, restore, _ = re.findall(r"(?s)```text\n(.*?)\n```", page)
    with make_cloud(tmp_path / "cloud", "--stay") as command:
        command.read_until("stops the cloud")
        exports = "".join(re.findall(r"  export .*\n", command.output))

        def run(block):
            """Status 5 says that a server needs attention."""
            lines = "".join(f"{line} || test $? = 5\n" for line in block.splitlines())
            return machine.run("sh", "-ec", exports + lines)

        def shows(block, pattern):
            last = block.splitlines()[-1]
            return processes.wait_until(lambda: re.search(pattern, run(last)), machine.WAIT_MAX_S, 1)

        assert "2 of 2" in run(publish)
        run(at_risk)
        assert shows(at_risk, r"state\W+volumes")
        run(protect)
        assert shows(protect, "2 safe")
        command.type("burn")
        command.read_until("is destroyed.")
        assert re.search("(?s)new ID.*2 restored", run(restore))
        assert shows(restore, "booted at record [1-9]")
        command.type("stop")
        assert command.end() == 0


@with_a_cloud
def test_make_down_stops_what_a_killed_command_has_left(tmp_path):
    with make_cloud(tmp_path / "cloud") as command:
        command.read_until("The console of web says")
        command.process.kill()
    stop_remaining(tmp_path / "cloud" / "cluster.json", grace_s=0)
    assert processes.wait_until(lambda: not command.survivors(), processes.KILL_WAIT_S), command.survivors()


def test_a_user_without_rights_is_told_to_be_root(monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    assert "as root" in machine.why_not()


@NEEDS
def test_a_missing_package_and_another_python_are_named_with_their_remedies(monkeypatch, tmp_path):
    assert machine.why_not() is None
    monkeypatch.setattr(machine, "DEBIAN_MODULES", tmp_path)
    assert "make cloud PYTHON=/usr/bin/python3" in machine.why_not()
    monkeypatch.setitem(deps.CLOUD_PACKAGES, "mariadb-server-core", "usr/sbin/missing")
    assert machine.why_not() == "These are not installed: mariadb-server-core. Run `make deps`."


@pytest.mark.release
def test_a_directory_that_exists_is_not_emptied(tmp_path):
    (tmp_path / "mine").touch()
    with make_cloud(tmp_path) as command:
        assert command.end() == 2
    assert "name a new directory" in command.output
    assert (tmp_path / "mine").exists()
