"""Tests of the harness's pytest plugins. Each guard is tried on a few tests that break its rule."""

import os
import re
import shutil
import socket
import subprocess
import sys

import pytest

from chaos.checkout import ROOT
from ops.dev import setup
from tests.harness import network

PLUGINS = ("costs", "needs", "network", "workers")


def run_pytest(directory, tests, *options):
    """Run the source code `tests` in a new pytest process with the harness's plugins, and return its output."""
    (directory / "test_it.py").write_text(tests)
    plugins = ("xdist.plugin", "pytest_timeout", *(f"tests.harness.{name}" for name in PLUGINS))
    command = [sys.executable, "-m", "pytest", "--disable-plugin-autoload", *(f"-p{name}" for name in plugins)]
    command += ["-rA", f"--rootdir={directory}", "-c/dev/null", *options, directory]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False).stdout


@pytest.mark.parametrize(
    ("event", "arguments"),
    [
        ("socket.getaddrinfo", ("images.invalid", 80)),
        ("socket.gethostbyname", (b"images.invalid",)),
        ("socket.connect", (None, ("192.0.2.1", 80))),
        ("socket.sendto", (None, ("2001:db8::1", 53, 0, 0))),
    ],
)
def test_another_host_is_refused_and_noted(monkeypatch, event, arguments):
    """The test raises only the audit event that precedes the call, and uses no socket."""
    monkeypatch.setattr(network, "_refused", [])
    monkeypatch.setattr(network, "is_isolated", lambda: False)
    with pytest.raises(OSError, match="has not set up"):
        sys.audit(event, *arguments)
    assert len(network._refused) == 1


@pytest.mark.needs("root")
def test_the_name_server_of_the_namespace_notes_a_name_and_knows_none(monkeypatch):
    if not network.is_isolated():
        pytest.skip(network.NO_NAMESPACE)
    monkeypatch.setattr(network, "_refused", [])
    with socket.socket(type=socket.SOCK_DGRAM) as client:
        query = b"id\1\0\0\1" + bytes(6) + b"\6images\7invalid\0\0\1\0\1"
        client.sendto(query, network.name_servers[0].getsockname())
        assert client.recv(512)[:4] == b"id\x81\x83"
    assert network._refused == ["images.invalid"]


@pytest.mark.needs("root")
def test_a_test_fails_if_its_child_finds_no_route(tmp_path):
    """The address is loopback, in a namespace where that interface is down."""
    if not network.is_isolated():
        pytest.skip(network.NO_NAMESPACE)
    tests = """
import socket, subprocess, sys
from tests.harness import network
def test_alone():
    assert not {name for _, name in socket.if_nameindex() if name.startswith(("eth", "en", "wl"))}
def test_child():
    assert network.unshare()
    subprocess.run([sys.executable, "-c", "import socket; socket.socket().connect_ex(('127.0.0.1', 1))"], check=True)
"""
    output = run_pytest(tmp_path, tests)
    assert "1 attempts without a route" in output
    assert "2 passed, 1 error" in output


@pytest.mark.release
def test_tests_that_hang_or_lack_a_service_fail_and_the_others_run(tmp_path):
    tests = """
import signal, time, pytest
@pytest.mark.timeout(2)
def test_waits():
    time.sleep(600)
@pytest.mark.timeout(1)
def test_blocks():
    signal.signal(signal.SIGALRM, signal.SIG_IGN)
    time.sleep(600)
def test_lacks():
    pytest.skip("there is no Keystone")
@pytest.mark.slow
def test_as_user():
    pytest.skip("root may write everywhere")
def test_quick_as_user():
    pytest.skip("root may write everywhere")
def test_after():
    pass
"""
    output = run_pytest(tmp_path, tests, "-n1", "--no-skips")
    assert "4 failed, 1 passed, 1 skipped" in output
    assert "--no-skips: there is no Keystone" in output


@pytest.mark.release
@pytest.mark.needs("ceph", "openssl", "openstack", "qemu-img")
def test_what_is_installed_is_hidden_from_a_test_that_has_not_declared_it(tmp_path):
    tests = f"""
import ctypes, subprocess, sys, pytest
def run(*command):
    subprocess.run(command, check=True)
USES = {{
    "by name": lambda: run("qemu-img", "--version"),
    "by path": lambda: run({os.path.realpath(shutil.which("openssl"))!r}, "version"),
    "in a shell": lambda: run("sh", "-c", "openssl version"),
    "library": lambda: ctypes.CDLL("librbd.so.1"),
    "library in a child": lambda: run(sys.executable, "-c", "import ctypes; ctypes.CDLL('librbd.so.1')"),
    "environment": lambda: run({str(setup.OPENSTACK.python)!r}, "--version"),
}}
pytestmark = pytest.mark.parametrize("use", USES)
def test_before(use):
    USES[use]()
@pytest.mark.needs("ceph", "openssl", "openstack", "qemu-img")
def test_declared(use):
    USES[use]()
def test_after(use):
    USES[use]()
@pytest.mark.needs("no-such-program")
def test_missing(use):
    pass
"""
    output = run_pytest(tmp_path, tests)
    assert "12 failed, 6 passed, 6 skipped" in output
    assert len(re.findall("PASSED .*::test_declared", output)) == 6
    assert "this test has not declared it" in output
    assert "12/24 tests collected" in run_pytest(tmp_path, tests, "-m", "not slow", "--collect-only")


@pytest.mark.slow
def test_a_mistake_in_a_declaration_harms_no_file_and_no_other_test(tmp_path):
    (program := tmp_path / "program").touch(0o755)
    tests = f"""
import subprocess, pytest
WRONG = [[{str(program)!r}], ["../program"], [["sh", "cat"]]]
HARMLESS = [["sh"], ["python3", "python3"], []]
@pytest.mark.parametrize("_", [pytest.param(0, marks=pytest.mark.needs(*one)) for one in WRONG + HARMLESS])
def test_it(_):
    subprocess.run(["sh", "-c", "python3 --version"], check=True)
"""
    output = run_pytest(tmp_path, tests)
    assert re.search("3 passed, .*3 errors", output)
    assert "give each need as a name of its own, without a path" in output
    assert program.exists()


@pytest.mark.release
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has /proc")
def test_the_cost_of_a_test_includes_its_children_whether_they_have_ended_or_not(tmp_path):
    tests = """
import subprocess, sys, time
BUSY = [sys.executable, "-c", "import time\\nwhile time.process_time() < 0.5: pass\\nprint(flush=True); input()"]
def test_ended():
    subprocess.run(BUSY, input=b"\\n")
def test_running():
    global server
    server = subprocess.Popen(BUSY, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    server.stdout.readline()
def test_waiting():
    time.sleep(0.5)
    server.communicate(b"\\n")
"""
    assert "3 passed" in run_pytest(tmp_path, tests, f"--costs={tmp_path}/costs")
    rows = (line.split("\t") for line in (tmp_path / "costs").read_text().splitlines())
    costs = {name.partition("::")[2]: float(seconds) for seconds, name in rows}
    assert min(costs["test_ended"], costs["test_running"]) > 0.45 > costs["test_waiting"]
    assert costs[""] == pytest.approx(sum(costs.values()) / 2, abs=0.02)
