"""A newcomer's first mistakes with `raftreg` get a message that leads to the right command."""

from __future__ import annotations

import argparse
import re
import shlex
import socket
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from raftreg import errors
from raftreg.cli import connection, main
from raftreg.client.client import Client
from tests.harness.cli.parsers import parsers

pytestmark = pytest.mark.slow


@pytest.fixture
def stopped_registry(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """The directory of a registry whose peer was never started. Its ports are reserved, but accept no connection."""
    monkeypatch.setattr(Client, "from_config", partial(Client.from_config, deadline_s=0.1))
    monkeypatch.setattr("raftreg.client.requests.STALLS_PER_DEADLINE", 0)
    directory = str(tmp_path / "registry")
    with socket.socket() as raft, socket.socket() as api:
        raft.bind(("127.0.0.1", 0))
        api.bind(("127.0.0.1", 0))
        peer = f"a=127.0.0.1:{raft.getsockname()[1]},127.0.0.1:{api.getsockname()[1]}"
        assert main.main(["init", directory, "--peer", peer, "--offline"]) == 0
        yield directory


@pytest.mark.parametrize(
    "command",
    [
        "id allocate",
        "image list",
        "change tail",
        "gateway add fra-1 --zone fra",
        "peer remove a",
        "status",
        "digest",
        "verify",
        "level show",
        "level hold",
        "peer list",
    ],
)
def test_a_command_before_serve_suggests_starting_the_peer(
    command: str, stopped_registry: str, capfd: pytest.CaptureFixture[str]
) -> None:
    assert main.main([*command.split(), "--config", stopped_registry]) == 1
    assert capfd.readouterr().err.count("start each peer with `raftreg serve DIR`") == 1


def test_a_start_is_not_suggested_if_a_peer_responds_or_a_program_reads(capsys: pytest.CaptureFixture[str]) -> None:
    down = errors.Unreachable("connection refused")
    connection.advise_if_unreachable(argparse.Namespace(json=False), {"a": down, "b": {"name": "b"}})
    connection.advise_if_unreachable(argparse.Namespace(json=False), {"a": errors.Forbidden("wrong role")})
    connection.advise_if_unreachable(argparse.Namespace(json=True), {"a": down})
    assert capsys.readouterr().err == ""


def test_a_count_without_its_option_shows_the_option(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="2"):
        main.main(["id", "allocate", "100"])
    printed = capsys.readouterr().err
    assert "[--count N]" in printed
    assert "raftreg id allocate: error: unrecognized arguments: 100; did you mean --count 100?" in printed


@pytest.mark.parametrize(
    ("arguments", "hint"),
    [(["zone", "list", "."], "--config ."), (["status", "10.0.0.1:9591"], "--endpoint 10.0.0.1:9591")],
)
def test_a_directory_or_address_without_its_option_shows_the_option(capsys, arguments, hint):
    with pytest.raises(SystemExit, match="2"):
        main.main(arguments)
    assert f"did you mean {hint}?" in capsys.readouterr().err


def test_every_subcommand_shows_its_own_usage_for_a_surplus_argument(capsys: pytest.CaptureFixture[str]) -> None:
    top = main.parser()
    subcommands = [parser for parser in parsers(top) if parser.get_default("run")]
    assert len(subcommands) > 40
    for parser in subcommands:
        lines = (line.strip() for line in (parser.epilog or "").replace("\\\n", "").splitlines())
        example = next(line for line in lines if line.startswith(parser.prog))
        words = shlex.split(re.split(r" \||   ", example)[0])
        with pytest.raises(SystemExit, match="2"):
            top.parse_args([*words[1:], "--surplus"])
        printed = capsys.readouterr().err
        assert printed.startswith(f"usage: {parser.prog} ")
        assert "unrecognized arguments: --surplus" in printed
