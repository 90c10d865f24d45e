"""The `raftreg` command as real processes: output and exit status."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import signal
import socket
import stat
from pathlib import Path

import pytest

from raftreg.cli import main
from tests.harness.cli.parsers import parsers
from tests.harness.cli.processes import new_registry, peer_arguments, raftreg, serving
from tests.harness.registry import free_ports
from tests.harness.serving_peers import wait_until_ready


@pytest.mark.slow
def test_a_single_peer_is_created_started_queried_and_stopped(directory: Path) -> None:
    output = raftreg("init", directory, *peer_arguments("a"), "--gateway", "ams-1=ams", "--client", "app")
    assert "raftreg serve" in output
    for key in (directory / "ca.key", *directory.rglob("key.pem")):
        assert stat.S_IMODE(key.stat().st_mode) == 0o600
    for tls in ("a/tls", "gateways/ams-1/tls", "clients/app/tls", "clients/operator/tls"):
        assert {file.name for file in (directory / tls).iterdir()} == {"ca.pem", "cert.pem", "key.pem"}
    with serving(directory) as process:
        assert wait_until_ready(directory, "a")["a"]["role"] == "leader"
        table = raftreg("status", "--config", directory)
        assert "leader a" in table
        assert raftreg("image", "list", "--config", directory, "--json") == '{"images":[],"next":null}\n'
        assert "[image_not_found]" in raftreg("image", "show", "7", "--config", directory, status=1)
        process.send_signal(signal.SIGTERM)
        assert process.wait(15) == 0
    assert "cannot be reached" in raftreg("status", "--config", directory, status=1)


@pytest.mark.slow
def test_files_of_a_registry_are_private_whatever_the_umask(directory: Path) -> None:
    before = os.umask(0)
    try:
        raftreg("init", directory, *peer_arguments("a"), "--gateway", "ams-1=ams", "--client", "app")
        with serving(directory):
            wait_until_ready(directory, "a")
            raftreg("backup", "create", directory / "a.backup", "--config", directory / "a")
    finally:
        os.umask(before)
    written = [directory, *directory.rglob("*")]
    assert directory / "a.backup" in written
    assert [path for path in written if path.stat().st_mode & 0o077] == []


@pytest.mark.slow
def test_a_cluster_is_initialised_once(directory: Path) -> None:
    arguments = ["init", directory, *peer_arguments("abc")]
    raftreg(*arguments)
    before = sorted(directory.rglob("*"))
    identity = (directory / "b" / "store" / "data.mdb").read_bytes()
    assert "exists already" in raftreg(*arguments, "--client", "more", status=1)
    record = (directory / ".initialised").rename(directory.parent / "record")  # earlier releases left none
    assert "nothing was changed" in raftreg(*arguments)
    record.rename(directory / ".initialised")
    shutil.rmtree(directory / "a")
    assert "nothing was changed" in raftreg(*arguments)
    assert not (directory / "a").exists()
    assert (directory / "b" / "store" / "data.mdb").read_bytes() == identity
    assert [path for path in before if "a" not in path.relative_to(directory).parts[0:1]] == [
        path for path in sorted(directory.rglob("*")) if "a" not in path.relative_to(directory).parts[0:1]
    ]


@pytest.mark.slow
def test_init_is_refused_if_an_address_is_in_use(directory: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        peer = f"a=127.0.0.1:{taken.getsockname()[1]},127.0.0.1:{free_ports(1)[0]}"
        assert "a program is listening" in raftreg("init", directory, "--peer", peer, status=1)
        assert not directory.exists()
        raftreg("init", directory, "--peer", peer, "--offline")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "sentence"),
    [
        (["--peer", "a"], "NAME=RAFT_HOST:PORT,API_HOST:PORT"),
        (["--peer", "a=x,y"], "HOST:PORT"),
        (["--peer", "../a=h:1,h:2"], "use up to 63"),
        (["--peer", "gateways=h:1,h:2"], "cannot be called"),
        (["--peer", "a=h:1,h:2", "--peer", "b=h:3,h:4"], "odd number"),
        (["--peer", "a=h:1,h:2", "--peer", "a=h:3,h:4", "--peer", "c=h:5,h:6"], "listed twice"),
        (["--peer", "a=h:1,h:1"], "listed twice"),
        (["--gateway", "x"], "NAME=ZONE"),
        (["--gateway", "x=a;b"], "use up to 63"),
        (["--gateway", "x=a", "--gateway", "x=b"], "listed twice"),
        (["--client", "a/b"], "use up to 63"),
        (["--client", "operator"], "is always created"),
    ],
)
def test_an_invalid_plan_is_refused_and_creates_nothing(directory: Path, arguments: list[str], sentence: str) -> None:
    assert sentence in raftreg("init", directory, *arguments, "--offline", status=1)
    assert not directory.exists()


@pytest.mark.slow
def test_serve_refuses_the_directory_of_another_peer(directory: Path) -> None:
    raftreg("init", directory, *peer_arguments("abc"))
    swapped = directory / "a" / "store"
    shutil.rmtree(swapped)
    assert "raftreg rejoin" in raftreg("serve", directory / "a", status=1)
    shutil.copytree(directory / "b" / "store", swapped)
    assert "belongs to peer 'b'" in raftreg("serve", directory / "a", status=1)


@pytest.mark.slow
def test_a_second_process_on_a_directory_is_refused_at_once(directory: Path) -> None:
    with new_registry(directory, "a"):
        assert "another process serves" in raftreg("serve", directory / "a", status=1)


@pytest.mark.slow
def test_without_a_configuration_every_command_says_how_to_set_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("RAFTREG_CONFIG", raising=False)
    for command in (["serve"], ["status"], ["rejoin"], ["image", "list"]):
        assert "--config" in raftreg(*command, status=2 if command == ["serve"] else 1)
    assert "raftreg init" in raftreg("serve", tmp_path, status=2)
    monkeypatch.setenv("RAFTREG_CONFIG", str(tmp_path / "nowhere"))
    assert "nowhere" in raftreg("serve", status=2)


def test_the_help_of_every_command_ends_with_valid_examples_and_exit_statuses() -> None:
    top = main.parser()
    assert len(list(parsers(top))) > 40
    for parser in parsers(top):
        head, _, statuses = (parser.epilog or "").partition("\nexit status: 0 done")
        assert statuses, f"{parser.prog} --help"
        lines = head.removeprefix("examples:\n").replace("\\\n", "").splitlines()
        examples = [line for line in lines if line.startswith("  raftreg ")]
        assert any(example.strip().startswith(parser.prog) for example in examples), f"{parser.prog} --help"
        for example in examples:
            # What a shell does around it, and the remark behind it, are not the command's.
            words = shlex.split(re.split(r" \||   ", example.strip())[0])
            top.parse_args(words[1:])


@pytest.mark.slow
def test_wrong_usage_exits_with_2_and_version_is_printed() -> None:
    assert "usage" in raftreg("sevre", status=2)
    assert re.fullmatch(r"raftreg \d+\.\d+\.\d+\S*\n", raftreg("version"))
