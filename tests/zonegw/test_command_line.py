"""The help of `zonegw`."""

from __future__ import annotations

import argparse
import asyncio
import errno
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftreg.credentials.certificates import create_authority
from raftreg.offline.joining import Token
from tests.harness.gateway import Zone, running, settings
from tests.harness.registry import free_ports
from zonegw.cli import init
from zonegw.cli.main import main, parser
from zonegw.cli.status import _status_table
from zonegw.identity.static_tokens import TokenFile

pytestmark = pytest.mark.slow


def commands(above: argparse.ArgumentParser) -> Iterator[argparse.ArgumentParser]:
    below = [action for action in above._actions if isinstance(action, argparse._SubParsersAction)]
    if not below:
        yield above
    for action in below:
        for one in action.choices.values():
            yield from commands(one)


@pytest.mark.release
def test_the_help_of_every_command_has_a_valid_example() -> None:
    for command in commands(parser()):
        examples = [line for line in (command.epilog or "").splitlines() if line.startswith(f"  {command.prog}")]
        assert examples, command.prog
        for example in examples:
            words = example.split("     ")[0] if example.startswith("  ") else example
            parser().parse_args(words.split()[1:])


def test_the_version_is_an_option_too(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        main(["--version"])
    printed = capsys.readouterr().out
    assert main(["version"]) == 0
    assert capsys.readouterr().out == printed


def test_the_command_imports_neither_the_server_nor_the_client_of_the_registry() -> None:
    code = "import sys; from zonegw.cli.main import parser; parser(); print(*sys.modules)"
    imported = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout.split()
    assert {"zonegw.cli.group", "zonegw.gateway.role", "raftreg.client", "aiohttp"} & {*imported} == {
        "zonegw.cli.group"
    }


@pytest.mark.parametrize("arguments", [["--limit", "0"], ["--after", "-5"], ["--after", "9" * 23], ["--limit", "x"]])
def test_a_page_is_chosen_by_whole_numbers(arguments: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as refused:
        main(["parked", "list", *arguments])
    assert refused.value.code == 2
    assert "whole number" in capsys.readouterr().err


async def test_the_status_shows_minutes_instead_of_tenths_of_hours(tmp_path):
    async with running(tmp_path) as zone:
        document = zone.gateway.status.document() | {"staleness_s": 154}
    rows = {name.text: value.text for name, value in _status_table(document).rows}
    assert rows["staleness"] == "3 min"


def test_a_directory_stands_for_the_configuration_in_it(tmp_path):
    settings(tmp_path)
    assert main(["token", "list", "--config", str(tmp_path)]) == 0


def test_a_directory_is_also_taken_as_the_argument(tmp_path, capsys):
    (tmp_path / "zonegw.toml").write_text("zone = 5")
    for command in (["serve"], ["config", "check"], ["rejoin"], ["recover"], ["status"], ["join", "TOKEN"]):
        assert main([*command, str(tmp_path)]) == 2
        assert str(tmp_path / "zonegw.toml") in capsys.readouterr().err
    assert main(["serve", str(tmp_path), "--config", "other.toml"]) == 2
    assert "not both" in capsys.readouterr().err


@pytest.mark.parametrize("words", [["new"], ["new/zonegw.toml"], ["--config", "old"]], ids=" ".join)
def test_init_writes_its_configuration_into_a_directory(words, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "old").mkdir()
    arguments = parser().parse_args(["init", "--join", "TOKEN", *words])
    assert init._new_file(arguments) == Path(words[-1][:3]) / "zonegw.toml"


async def test_a_mistake_in_another_setting_does_not_keep_a_command_from_the_running_gateway(tmp_path, capsys):
    async with running(tmp_path):
        file = tmp_path / "zonegw.toml"
        file.write_text(f"zoen = 1\n{file.read_text()}")
        assert await asyncio.to_thread(main, ["queue", "stats", "--config", str(tmp_path)]) == 0
        file.write_text(file.read_text().replace("listen =", "lisen ="))
        assert main(["status", str(tmp_path)]) == 2
    assert "images.lisen is not a known key" in capsys.readouterr().err


async def test_the_status_takes_host_and_port(zone, capsys):
    assert await asyncio.to_thread(main, ["status", "--endpoint", zone.url.removeprefix("http://")]) == 0
    assert "gateway fra-1" in capsys.readouterr().out


async def test_the_status_is_asked_without_a_proxy_and_only_of_gateways(
    zone: Zone, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("http_proxy", "http://127.0.0.1:1")
    assert await asyncio.to_thread(main, ["status", "--endpoint", zone.url]) == 0
    assert "gateway fra-1" in capsys.readouterr().out
    assert main(["status", "--endpoint", "http://127.0.0.1:abc"]) == 1
    assert "does not respond" in capsys.readouterr().err
    assert main(["status", "--endpoint", f"http://127.0.0.1:{free_ports(1)[0]}"]) == 1
    assert "zonegw serve" in capsys.readouterr().err


@pytest.mark.release
@pytest.mark.parametrize(("length", "sentence"), [(0, "is empty"), (20_000, "move it away")])
async def test_a_cut_off_database_is_named_and_not_taken_for_a_new_one(
    tmp_path: Path, length: int, sentence: str
) -> None:
    """LMDB maps the file: reading beyond its end would kill the process without a word."""
    async with running(tmp_path) as zone:
        for _ in range(50):
            await zone.create(name="x" * 200)
        file = zone.gateway.store.directory / "data.mdb"
    os.truncate(file, length)
    done = {}
    for verbs in ("parked list", "serve"):
        command = [sys.executable, "-m", "zonegw.cli.main", *verbs.split(), "--config", str(tmp_path / "zonegw.toml")]
        done[verbs] = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, timeout=60)
        # The table that `parked list` reads can be undamaged.
        assert done[verbs].returncode in (1, 2) or (verbs == "parked list" and done[verbs].stdout)
    assert sentence in done["serve"].stderr


CREATE_TOKEN = ("token", "create", "--user", "u", "--project", "p")
CUSTOM_ROLES = """
[policy]
publicize_image = "role:Publisher and not role:intern"

[[property_protections]]
pattern = ".*"
create = ["billing"]
read = ["@"]
update = ["!"]
delete = ["!"]
"""


@pytest.mark.parametrize(
    ("role", "warning"),
    [
        ("membr", "'membr'; did you mean member?"),
        ("reader,publsher", "'publsher'; did you mean publisher?"),
        ("x", "admin, billing, intern, manager, member, publisher, reader, service"),
        *((role, "") for role in ("Member", "manager", "service", "publisher", "intern", "billing", "admin,billing")),
    ],
)
def test_a_token_with_an_unknown_role_is_created_with_a_warning(
    role: str, warning: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    settings(tmp_path, more=CUSTOM_ROLES)
    assert main([*CREATE_TOKEN, "--role", role, "--config", str(tmp_path)]) == 0
    output = capsys.readouterr()
    assert TokenFile(tmp_path / "tokens.json").find(output.out.strip()) is not None
    assert warning in output.err
    assert output.err.count("zonegw: warning: ") == (1 if warning else 0)


def test_without_a_configuration_roles_are_compared_with_the_standard_ones(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    files = ["--file", str(tmp_path / "tokens.json"), "--config", str(tmp_path / "missing.toml")]
    assert main([*CREATE_TOKEN, "--role", "membr", *files]) == 0
    assert "did you mean member?" in capsys.readouterr().err


@pytest.mark.parametrize("has_option", [False, True])
def test_init_names_the_option_config_if_the_default_directory_is_not_writable(
    has_option: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def refuse(path: Path, **_options: object) -> None:  # file modes would not stop root
        raise PermissionError(errno.EACCES, "Permission denied", str(path))

    file = tmp_path.resolve() / "etc/zonegw/zonegw.toml"
    token = Token.make(create_authority("test"), [])
    monkeypatch.delenv("ZONEGW_CONFIG", raising=False)
    monkeypatch.setattr(init, "PACKAGED_CONFIG", file)
    options = ["--config", str(file)] if has_option else []
    with monkeypatch.context() as patch:
        patch.setattr(Path, "mkdir", refuse)
        assert main(["init", "--join", str(token), *options]) == 1
    message = capsys.readouterr().err
    assert f"{file.parent}: Permission denied" in message
    assert ("--config FILE" in message) is not has_option


@pytest.mark.parametrize("command", ["version", "token list", "data orphan list"])
@pytest.mark.parametrize("surplus", ["100", "--surplus"])
def test_a_surplus_argument_shows_the_usage_of_its_subcommand(
    command: str, surplus: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit) as refused:
        main([*command.split(), surplus])
    assert refused.value.code == 2
    message = capsys.readouterr().err
    assert message.startswith(f"usage: zonegw {command} [-h]")
    assert surplus in message
