"""The token file: read again when it changes, and kept as it was when it goes bad."""

import json
import logging
import os
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from raftreg.service.limit_use import Use
from raftreg.state.limits import ACTOR_CHARS_MAX, ACTOR_ROLES_MAX
from zonegw.cli.main import main
from zonegw.errors import ConfigError
from zonegw.identity import static_tokens
from zonegw.identity.static_tokens import NAME_CHARS_MAX, ROLES_MAX, TokenFile, create_token


@pytest.mark.parametrize("bad", [b"{", b"\xff\xfe", b"[]", b'{"tokens": [1]}'])
def test_an_invalid_token_file_is_logged_once_and_the_earlier_tokens_stay_valid(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, bad: bytes
) -> None:
    path = tmp_path / "tokens.json"
    token = create_token(path, user="u", project="p", roles=["member"])
    tokens = TokenFile(path)
    good = path.read_bytes()
    path.write_bytes(bad)
    with caplog.at_level(logging.ERROR):
        assert [tokens.find(token) is not None for _ in range(3)] == [True] * 3
    assert len(caplog.records) == 1
    path.write_bytes(good + b" ")
    assert tokens.find(token) is not None
    path.write_text('{"tokens": []}')
    assert tokens.find(token) is None


@pytest.mark.parametrize(
    "wrong",
    [{"user": 7}, {"user": "u" * 256}, {"project": None}, {"roles": ["a\x00"]}, {"roles": [str(n) for n in range(65)]}],
)
def test_a_token_file_with_an_identity_that_the_registry_refuses_is_invalid(
    tmp_path: Path, wrong: dict[str, Any]
) -> None:
    path = tmp_path / "tokens.json"
    row = {"sha256": "0" * 64, "user": "u", "project": "p", "roles": ["member"]} | wrong
    path.write_text(json.dumps({"tokens": [row]}))
    with pytest.raises(ConfigError):
        TokenFile(path)
    assert (NAME_CHARS_MAX, ROLES_MAX) == (ACTOR_CHARS_MAX, ACTOR_ROLES_MAX)


def test_a_token_with_an_invalid_identity_is_not_created(tmp_path: Path) -> None:
    path = tmp_path / "tokens.json"
    token = create_token(path, user="u", project="p", roles=["member"])
    with pytest.raises(ConfigError):
        create_token(path, user="u" * 256, project="p", roles=["member"])
    assert TokenFile(path).find(token) is not None


def test_tokens_that_are_created_at_the_same_time_are_all_kept(tmp_path: Path) -> None:
    path = tmp_path / "tokens.json"
    with ThreadPoolExecutor(8) as pool:
        tokens = list(pool.map(lambda n: create_token(path, user=f"u{n}", project="p", roles=["member"]), range(24)))
    found = TokenFile(path)
    assert all(found.find(token) for token in tokens)


def test_a_full_token_file_refuses_only_new_tokens_until_the_expired_are_revoked(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(static_tokens, "TOKENS_MAX", 3)
    path = tmp_path / "tokens.json"
    create = partial(static_tokens.create_token, path, user="ci", project="demo", roles=["member"])
    create(ends_s=1)
    valid = [create(), create(ends_s=200_000_000_000)]
    with pytest.raises(ConfigError, match="revoke --expired"):
        create()
    file = static_tokens.TokenFile(path)
    assert all(map(file.find, valid))
    assert file.limit.read() == Use(3, 3)
    assert main(["token", "revoke", "--expired", "--file", str(path)]) == 0
    assert capsys.readouterr().out.strip().endswith(": 1")
    assert all(map(file.find, [*valid, create()]))


def test_a_token_file_keeps_its_mode_and_owner(tmp_path: Path) -> None:
    path = tmp_path / "tokens.json"
    create_token(path, user="u", project="p", roles=["member"])
    path.chmod(0o640)
    if os.geteuid() == 0:
        os.chown(path, 1234, 1234)
    before = path.stat()
    create_token(path, user="v", project="p", roles=["member"])
    after = path.stat()
    assert (after.st_mode, after.st_uid, after.st_gid) == (before.st_mode, before.st_uid, before.st_gid)


def test_a_name_that_is_not_utf_8_gets_no_token(tmp_path: Path) -> None:
    with pytest.raises(ConfigError):
        create_token(tmp_path / "tokens.json", user="\udcff", project="p", roles=["member"])
