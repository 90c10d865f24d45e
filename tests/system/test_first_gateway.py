"""`raftreg gateway add`, `zonegw init`, both `config check` and `zonegw token`, with a running registry."""

from __future__ import annotations

import json
import os
import shutil
import socket
import stat
import time
from pathlib import Path

import pytest

from raftreg.cli.main import main as raftreg
from raftreg.credentials.certificates import create_authority
from raftreg.offline.joining import Token
from raftreg.state.encoding.tables import FEATURE_LEVEL
from tests.harness.cli.first_gateway import edit, file, registry, token
from tests.harness.cli.in_process import run_main
from tests.harness.registry import free_ports
from zonegw.cli.main import main as zonegw
from zonegw.config.gateway import load
from zonegw.identity.static_tokens import TokenFile

__all__ = ["file", "registry", "token"]  # fixtures

pytestmark = pytest.mark.slow


def test_a_token_is_all_that_a_gateway_needs(token: str, file: Path) -> None:
    run_main(zonegw, "init", "--join", token)
    config = load(file)
    assert (config.gateway, config.zone, config.advertise) == ("g", "z", "https://127.0.0.1:0")
    assert {stat.S_IMODE(made.stat().st_mode) for made in file.parent.rglob("*")} == {0o600, 0o700}
    assert "is valid" in run_main(zonegw, "config", "check")


def test_init_is_repeated_with_the_same_token_or_a_new_one(registry: Path, token: str, file: Path) -> None:
    run_main(zonegw, "init", "--join", token)
    before = {made: made.read_bytes() for made in file.parent.rglob("*.*")}
    fresh = run_main(raftreg, "gateway", "add", "g", "--zone", "z", "--config", registry).split()[-1]
    for given in (token, fresh):
        assert json.loads(run_main(zonegw, "init", "--join", given, "--json"))["changed"] is False
    assert "other values of data_dir" in run_main(zonegw, "init", "--join", token, "--data-dir", file.parent, status=2)
    assert "exists already" in run_main(zonegw, "init", "--join", token[:-40], status=2)
    assert {made: made.read_bytes() for made in file.parent.rglob("*.*")} == before


def test_init_is_repeated_with_the_expired_token_of_a_release_that_left_no_record(token, file, monkeypatch):
    run_main(zonegw, "init", "--join", token)
    (file.parent / ".initialised").unlink()

    def expired(*_):
        raise RuntimeError("the token has expired")

    monkeypatch.setattr("zonegw.sync.invitation.fetch_invitation", expired)
    assert "nothing was changed" in run_main(zonegw, "init", "--join", token)
    assert "other values of data_dir" in run_main(zonegw, "init", "--join", token, "--data-dir", file.parent, status=2)
    foreign = Token.make(create_authority("another cluster"), ["https://127.0.0.1:1"])
    assert "can't be compared" in run_main(zonegw, "init", "--join", foreign, status=2)


@pytest.mark.parametrize("edited", ["", "hold_public = false"])
def test_a_new_zone_holds_the_public_images_and_a_repeated_init_leaves_the_setting(token, file, edited):
    run_main(zonegw, "init", "--join", token)
    assert load(file).hold_public is True
    (file.parent / ".initialised").unlink()
    file.write_text(file.read_text().replace("hold_public = true", edited))
    assert "nothing was changed" in run_main(zonegw, "init", "--join", token)
    assert load(file).hold_public is False


def test_init_sets_every_port(token: str, file: Path) -> None:
    ports = dict(zip(("", "interzone-", "monitoring-", "group-raft-", "group-api-"), free_ports(5), strict=True))
    options = [f"--{name}listen=127.0.0.1:{port}" for name, port in ports.items()]
    assert "needs both" in run_main(zonegw, "init", "--join", token, *options[:-1], status=2)
    run_main(zonegw, "init", "--join", token, "--interzone-port", 443, *options)
    made = load(file)
    found = (made.listen, made.interzone_listen, made.monitoring_listen, made.group.raft_listen, made.group.api_listen)
    assert ([port for _, port in found], made.advertise) == ([*ports.values()], "https://127.0.0.1:443")
    assert made.hold_public == "if-new"


def test_init_makes_a_zone_that_learns_its_projects(token: str, file: Path) -> None:
    run_main(zonegw, "init", "--join", token, "--learn-tenants")
    assert load(file).learn_tenants


def test_a_new_cluster_has_the_newest_feature_level(registry: Path) -> None:
    run_main(raftreg, "id", "allocate", "--config", registry)
    assert json.loads(run_main(raftreg, "level", "show", "--config", registry, "--json"))["in_force"] == FEATURE_LEVEL


def test_an_interrupted_init_is_repeated_and_no_other_key_is_replaced(registry: Path, token: str, file: Path) -> None:
    run_main(zonegw, "init", "--join", token)
    file.unlink()
    other = run_main(raftreg, "gateway", "add", "h", "--zone", "y", "--all-projects", "--config", registry).split()[-1]
    assert "cert.pem exists already" in run_main(zonegw, "init", "--join", other, status=2)
    run_main(zonegw, "init", "--join", token)


def test_behind_address_translation_the_gateway_listens_on_all_addresses(token: str, file: Path) -> None:
    assert "listens on all" in run_main(zonegw, "init", "--join", token, "--address", "192.0.2.1")
    assert (load(file).interzone_listen, load(file).advertise) == (("0.0.0.0", 0), "https://192.0.2.1:0")
    assert load(file).scheme == "https"


def test_a_wrong_token_makes_nothing(token: str, file: Path) -> None:
    assert "not a token from `raftreg gateway add`" in run_main(zonegw, "init", "--join", token[:-40], status=1)
    assert "for another command" in run_main(raftreg, "join", token, file.parent, status=1)
    assert not file.parent.exists()


@pytest.mark.needs("root")
def test_what_root_writes_belongs_to_the_owner_of_the_directory(token: str, file: Path) -> None:
    file.parent.mkdir()
    os.chown(file.parent, 4711, 4711)
    run_main(zonegw, "init", "--join", token)
    run_main(zonegw, "token", "create", "--user", "alice", "--project", "demo")
    assert {made.stat().st_uid for made in file.parent.rglob("*")} == {4711}
    os.chown(file.parent / "tls" / "key.pem", 0, 0)
    assert "tls.key: the owner of" in run_main(zonegw, "config", "check", status=2)


def test_the_check_of_a_gateway_lists_all_problems_at_once(token: str, file: Path, tmp_path: Path) -> None:
    run_main(zonegw, "init", "--join", token)
    run_main(raftreg, "init", tmp_path / "other", "--offline")
    shutil.copy(tmp_path / "other" / "ca.pem", file.parent / "tls")
    (file.parent / "tokens.json").write_text("[")
    (file.parent / "data").touch()
    edit(file, 'zone = "z"', 'zone = "y"')
    edit(file, '"https://127.0.0.1:0"', '"https://0.0.0.0:1"')
    with socket.create_server(("127.0.0.1", 0)) as taken:
        file.write_text(file.read_text().replace('"127.0.0.1:0"', f'"127.0.0.1:{taken.getsockname()[1]}"', 1))
        edit(file, '"127.0.0.1:0"', '"192.0.2.1:1"')
        problems = run_main(zonegw, "config", "check", status=2).splitlines()
    expected = [
        ("tls.cert", "to another cluster"), ("tls.cert", "issued for gateway g in zone z, but"),
        ("auth.tokens_file", "json:1: this is not JSON"), ("interzone.advertise", "other machines can't connect"),
        ("images.listen", "in use"), ("interzone.listen", "not an address of this machine"),
        ("data_dir", "not a directory"),
    ]  # fmt: skip
    for problem, (key, words) in zip(problems, expected, strict=True):
        assert problem.startswith(f"zonegw: {file}:")
        assert problem.split(": ")[2] == key
        assert words in problem


def test_the_check_of_a_peer_lists_all_problems_at_once(registry: Path, tmp_path: Path) -> None:
    assert "is valid" in run_main(raftreg, "config", "check", registry / "a"), "its ports are in use by itself"
    shutil.copy(registry / "a" / "raftreg.toml", tmp_path)
    shutil.copytree(registry / "clients" / "operator" / "tls", tmp_path / "tls")
    problems = run_main(raftreg, "config", "check", tmp_path, status=1)
    assert [line.split("raftreg.toml")[1].split(": ")[1] for line in problems.splitlines()] == [
        "tls.cert", "raft.listen", "api.listen", "data_dir",
    ]  # fmt: skip


def test_tokens_are_listed_revoked_and_end(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "tokens.json"

    def token(*arguments: object, status: int = 0) -> str:
        return run_main(zonegw, "token", *arguments, "--file", path, status=status).strip()

    first, second, third = (
        token("create", "--user", "alice", "--project", "demo", *more)
        for more in (["--name", "laptop"], ["--days", "2"], [])
    )
    gateway, listed = TokenFile(path), json.loads(token("list", "--json"))["tokens"]
    assert [row["name"] for row in listed] == ["laptop", None, None]
    assert f"{listed[0]['id']}  laptop  alice" in token("list")
    token("revoke", listed[0]["id"])
    assert "no such token" in token("revoke", listed[0]["id"], status=1)
    assert [gateway.find(one) is not None for one in (first, second, third)] == [False, True, True]
    monkeypatch.setattr(time, "time", lambda: listed[1]["ends_s"])
    assert [gateway.find(one) is not None for one in (second, third)] == [False, True]
    token("revoke", third)
    assert gateway.find(third) is None
