"""`raftreg observer add`, `init --observer` and `serve --observer` as real processes."""

from __future__ import annotations

import contextlib
import json
import shutil
import stat
import time
from pathlib import Path
from typing import Any

import pytest

from raftreg import config
from raftreg.credentials.certificates import Subject
from raftreg.storage.identity import read_identity
from tests.harness.certificates import certificate
from tests.harness.cli.processes import peer_arguments, raftreg, serving
from tests.harness.registry import free_ports
from tests.harness.serving_peers import READY_S, wait_until_ready


def address() -> str:
    return f"127.0.0.1:{free_ports(1)[0]}"


def wait_until_caught_up(directory: Path, url: str) -> dict[str, Any]:
    """Wait until an observer knows its leader and its staleness; return its status."""
    deadline = time.monotonic() + READY_S
    while True:
        shown = raftreg("status", "--config", directory, "--endpoint", url, "--json", status=None)
        answer: dict[str, Any] = json.loads(shown)[url]
        if answer.get("staleness_s") is not None and answer["leader"]:
            assert answer["role"] == "observer"
            return answer
        assert time.monotonic() < deadline, shown


@pytest.mark.slow
def test_an_observer_is_added_to_a_cluster_started_and_shown(directory: Path) -> None:
    raftreg("init", directory, *peer_arguments("a"))
    where = address()
    with serving(directory / "a"):
        voter = wait_until_ready(directory, "a")["a"]
        output = raftreg("observer", "add", directory, f"ams={where}")
        assert f"raftreg serve --observer {directory / 'ams'}" in output
        assert certificate(directory / "ams") == Subject("ams", "observer")
        assert stat.S_IMODE((directory / "ams" / "tls" / "key.pem").stat().st_mode) == 0o600
        assert "exists already" in raftreg("observer", "add", directory, f"ams={address()}", status=1)
        with serving(directory / "ams", "--observer"):
            assert wait_until_caught_up(directory, f"https://{where}")["cluster_id"] == voter["cluster_id"]
            assert wait_until_ready(directory, "a")["a"]["observers"]["ams"]["connected"]
            assert "ams" in raftreg("status", "--config", directory)
            assert "image_not_found" in raftreg(
                "image", "show", "7", "--config", directory, "--endpoint", f"https://{where}", status=1
            )
        identity = read_identity(directory / "ams")
        assert (identity.observer, identity.cluster_id, identity.peers) == (True, voter["cluster_id"], ("a",))


@pytest.mark.slow
def test_an_observer_can_be_added_without_a_voters_directory(directory: Path, tmp_path: Path) -> None:
    peers = peer_arguments("a")
    raftreg("init", directory, *peers)
    elsewhere = tmp_path / "elsewhere"
    shutil.move(directory / "a", elsewhere)
    assert "list the voters with --peer" in raftreg("observer", "add", directory, f"ams={address()}", status=1)
    assert "no other peer" in raftreg("observer", "add", directory, f"ams={address()}", *peers, status=1)
    assert not (directory / "ams").exists()
    where = address()
    with serving(elsewhere):
        wait_until_ready(elsewhere, "a")
        raftreg("observer", "add", directory, f"ams={where}", *peers)
        with serving(directory / "ams", "--observer"):
            wait_until_caught_up(directory, f"https://{where}")


@pytest.mark.slow
def test_an_observer_joins_the_running_epoch_and_not_that_of_a_copy_from_init(directory: Path, tmp_path: Path) -> None:
    peers = peer_arguments("a")
    raftreg("init", directory, *peers)
    machine = tmp_path / "machine"
    shutil.copytree(directory / "a", machine)
    raftreg("bootstrap", machine)
    with serving(machine):
        wait_until_ready(machine, "a")
    raftreg("recover", "--from-survivor", machine, "--yes")
    with serving(machine):
        epoch = wait_until_ready(machine, "a")["a"]["epoch"]
        for name, options in (("ams", []), ("fra", peers)):
            raftreg("observer", "add", directory, f"{name}={address()}", *options)
            assert read_identity(directory / name).epoch == epoch > read_identity(directory / "a").epoch


@pytest.mark.slow
def test_init_creates_observers_and_rejoin_replaces_a_wiped_one(directory: Path) -> None:
    where = address()
    output = raftreg("init", directory, *peer_arguments("abc"), "--observer", f"ams={where}")
    assert "raftreg serve --observer" in output
    settings = config.load(directory / "ams")
    assert settings.observer
    assert set(settings.raft_peers) == set(settings.api_peers) == set("abc")
    with contextlib.ExitStack() as stack:
        for name in "abc":
            stack.enter_context(serving(directory / name))
        wait_until_ready(directory, "abc")
        shutil.rmtree(directory / "ams" / "store")
        assert "raftreg rejoin" in raftreg("serve", "--observer", directory / "ams", status=1)
        assert "serve --observer" in raftreg("rejoin", directory / "ams")
        with serving(directory / "ams", "--observer"):
            wait_until_caught_up(directory, f"https://{where}")


@pytest.mark.slow
def test_a_voter_can_not_be_started_as_an_observer_or_vice_versa(directory: Path) -> None:
    raftreg("init", directory, *peer_arguments("a"), "--observer", f"ams={address()}")
    assert f"raftreg serve --observer {directory / 'ams'}" in raftreg("serve", directory / "ams", status=2)
    assert "is a voter" in raftreg("serve", "--observer", directory / "a", status=2)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("observer", "sentence"),
    [
        ("ams", "NAME=API_HOST:PORT"),
        ("ams=h:1,h:2", "NAME=API_HOST:PORT"),
        ("ams=x", "HOST:PORT"),
        ("../ams=h:1", "use up to 63"),
        ("a=127.0.0.1:1", "is listed twice|exists already"),
        ("gateways=h:1", "cannot be called|exists already"),
    ],
)
def test_an_invalid_observer_is_refused_and_creates_nothing(directory: Path, observer: str, sentence: str) -> None:
    planned = ["init", directory, *peer_arguments("a"), "--gateway", "x=ams"]
    refused = raftreg(*planned, "--observer", observer, "--offline", status=1)
    assert any(part in refused for part in sentence.split("|"))
    assert not directory.exists()
    raftreg(*planned)
    before = sorted(directory.rglob("*"))
    refused = raftreg("observer", "add", directory, observer, "--offline", status=1)
    assert any(part in refused for part in sentence.split("|"))
    assert sorted(directory.rglob("*")) == before


@pytest.mark.slow
def test_an_observer_needs_the_certificate_authority_and_an_unused_address(directory: Path, tmp_path: Path) -> None:
    raftreg("init", directory, *peer_arguments("a"))
    with serving(directory / "a"):
        wait_until_ready(directory, "a")
        taken = config.load(directory / "a").api_listen
        assert "a program is listening" in raftreg("observer", "add", directory, f"ams={taken}", status=1)
    (directory / "ca.key").rename(tmp_path / "ca.key")
    assert "no ca.key" in raftreg("observer", "add", directory, f"ams={address()}", status=1)
