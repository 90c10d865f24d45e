"""Settings and command lines of 32406e3 keep their meaning, or get a warning."""

import itertools
import re
from pathlib import Path

import pytest

from raftreg import config
from raftreg.cli.main import main
from raftreg.service import mistakes
from tests.formats.freeze import FIRST, unpack
from zonegw import aliases
from zonegw.access.identity import Identity
from zonegw.config.gateway import parse

LEAST = {
    "zone": "z", "gateway": "g", "data_dir": "data", "images": {"listen": "127.0.0.1:0"},
    "registry": {"endpoints": ["http://127.0.0.1:1"]}, "auth": {"methods": ["none"]},
}  # fmt: skip
IMAGE = {"owner": "own", "visibility": "shared", "members": {"friend": {}}}
CALLERS = {
    "admin": ("other", "admin member reader"), "owner": ("own", "member reader"), "reader": ("own", "reader"),
    "publisher": ("own", "publisher"), "friend": ("friend", "publisher member reader"),
}  # fmt: skip


def parsed(**tables):
    with mistakes.collected() as warnings:
        return parse(LEAST | tables, Path()), "\n".join(warnings)


@pytest.mark.parametrize(
    ("rule", "allowed"),
    [
        ("role:publisher and owner or admin", "admin publisher"),
        ("admin or owner and writer", "admin owner publisher"),
        ("shared and writer", "friend admin"),  # as in Glance, an administrator counts as a member
        ("writer", "admin owner publisher friend"),
        ("anyone", " ".join(CALLERS)),
        ("nobody", ""),
    ],
)
def test_a_rule_in_the_old_words_allows_the_same_callers_as_does_its_replacement(rule, allowed):
    old, warning = parsed(policy={"publicize_image": rule})
    new, none = parsed(policy={"publicize_image": warning.split('"')[1]})
    assert none == ""
    for found, (name, (project, roles)) in itertools.product((old, new), CALLERS.items()):
        who = Identity(name, project, frozenset(roles.split()))
        assert found.policy.allows("publicize_image", who, IMAGE) == (name in allowed.split())


def test_each_pattern_whose_meaning_changed_gets_a_warning_and_no_replacement_does():
    def warnings(pattern):
        with mistakes.collected() as found:
            aliases.settings({"property_protections": [{"pattern": pattern}]})
        return found

    names = ["".join(letters) for size in (1, 2, 3) for letters in itertools.product("ab.$", repeat=size)]
    for pattern in map("".join, itertools.product(("a", "^", "$", ".*", "|", "(a|b)", r"\.*", r"\$"), repeat=3)):
        if found := warnings(pattern):
            assert [warnings(advised) for advised in found[0].split("'")[3::2]] == [[], []]
        else:
            assert all(bool(re.search(pattern, name)) == bool(re.fullmatch(pattern, name)) for name in names), pattern
    assert warnings(".*") == []


def test_former_keys_of_a_gateway_name_their_successors():
    found, warnings = parsed(
        images=LEAST["images"] | {"metadefs_dir": "x"},
        limits={"download_idle_max_s": 7},
        policy={"stage_image": "admin"},
    )
    assert found.limits.answer_idle_max_s == 7
    for successor in ("raftreg metadef load", "limits.answer_idle_max_s", "policy.modify_image"):
        assert successor in warnings


def test_former_keys_and_commands_of_a_peer_work_with_a_warning(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr("os.umask", lambda _: 0)
    file = unpack(FIRST / "site.tar.xz", tmp_path) / "registry/a/raftreg.toml"
    file.write_text(file.read_text().replace("[limits]", "[limits]\nzones_max = 5\nidempotency_retention_h = 48"))
    with mistakes.collected() as warnings:
        assert config.load(file).limits.idempotency_retention_h == 24
    assert len(warnings) == 2
    replace = ["peer", "replace", str(file.parent), "--peer", "a=127.0.0.1:3,127.0.0.1:4", "--offline"]
    assert main([*replace, "--raft", "127.0.0.1:5"]) == 2
    assert main(replace) == 0
    assert "use `raftreg peer rewrite`" in capsys.readouterr().err
    assert config.load(file).raft_peers == {"a": "127.0.0.1:3"}
