"""A setting that a release has dropped is an error: it never takes on another meaning."""

import itertools
import re
from pathlib import Path

import pytest

from raftreg.cli.main import main as raftreg
from raftreg.service import mistakes
from tests.formats.freeze import FIRST, unpack
from zonegw.access.property_protection import OPERATIONS, PropertyProtections
from zonegw.cli.main import main as zonegw

POLICY_WORDS = ("admin", "owner", "shared", "writer", "anyone", "nobody")
POLICY_ACTIONS = ("stage_image", "get_tasks", "set_image_owner", "download_deactivated_image")


@pytest.fixture
def site(tmp_path, monkeypatch) -> Path:
    monkeypatch.setattr("os.umask", lambda _: 0)
    return unpack(FIRST / "site.tar.xz", tmp_path)


@pytest.mark.parametrize("command", [("config", "check"), ("serve",)], ids=" ".join)
@pytest.mark.parametrize("line", ["zones_max = 5", "gateways_per_zone_max = 5", "idempotency_retention_h = 48"])
def test_a_peer_refuses_a_dropped_setting(site, capsys, command, line):
    file = site / "registry/a/raftreg.toml"
    file.write_text(file.read_text().replace("[limits]", f"[limits]\n{line}"))
    assert raftreg([*command, str(file)]) != 0
    assert re.search(rf"raftreg\.toml:\d+: limits\.{line.split()[0]} ", capsys.readouterr().err)


@pytest.mark.parametrize("command", [("config", "check"), ("serve",)], ids=" ".join)
def test_a_gateway_refuses_dropped_settings_and_names_them_all(site, capsys, command):
    file = site / "fra/zonegw.toml"
    text = file.read_text().replace("images = {", 'images = { metadefs_dir = "metadefs",')
    limits = ("download_idle_max_s", "feed_batch_max", "tags_max")
    actions = ("add_image", "get_image", "get_images", "modify_image", "delete_image", "publicize_image")
    text += "[limits]\n" + "".join(f"{name} = 2000\n" for name in limits)
    text += "[policy]\n" + "".join(f'{action} = "{word}"\n' for action, word in zip(actions, POLICY_WORDS, strict=True))
    file.write_text(text)
    assert zonegw([*command, "--config", str(file)]) != 0
    named = re.findall(r"zonegw\.toml:\d+: \w+\.(\w+)", capsys.readouterr().err)
    assert sorted(named) == sorted(["metadefs_dir", *limits, *actions])


@pytest.mark.parametrize(
    ("action", "rule"),
    [
        *(("publicize_image", f"role:publisher and {word} or role:admin") for word in POLICY_WORDS),
        *((action, "role:admin") for action in POLICY_ACTIONS),
    ],
)
def test_a_dropped_word_or_action_of_the_policy_is_an_error(site, capsys, action, rule):
    file = site / "fra/zonegw.toml"
    file.write_text(f'{file.read_text()}[policy]\n{action} = "{rule}"\n')
    assert zonegw(["config", "check", "--config", str(file)]) != 0
    assert re.search(rf"(?m)^(?!.*warning).*zonegw\.toml:\d+: policy\.{action}\b", capsys.readouterr().err)


def test_each_pattern_that_matches_parts_of_names_gets_a_warning_and_no_advised_one_does():
    def warnings(pattern):
        with mistakes.collected() as found:
            PropertyProtections([{"pattern": pattern, **{operation: ["@"] for operation in OPERATIONS}}])
        return found

    names = ["".join(letters) for size in (1, 2, 3) for letters in itertools.product("ab.$", repeat=size)]
    for pattern in map("".join, itertools.product(("a", "^", "$", ".*", "|", "(a|b)", r"\.*", r"\$"), repeat=3)):
        if found := warnings(pattern):
            assert [warnings(advised) for advised in found[0].split("'")[3::2]] == [[], []]
        else:
            assert all(bool(re.search(pattern, name)) == bool(re.fullmatch(pattern, name)) for name in names), pattern
    assert warnings(".*") == []


@pytest.mark.parametrize(
    ("run", "file", "before", "after"),
    [
        (raftreg, "registry/a/raftreg.toml", "[limits]", "[limits]\nzones_max = 5"),
        (zonegw, "fra/zonegw.toml", "images = {", "limits = { download_idle_max_s = 5 }\nimages = {"),
        (zonegw, "fra/zonegw.toml", "images = {", 'policy = { get_images = "owner" }\nimages = {'),
    ],
)
def test_a_guess_at_a_dropped_word_refers_to_the_changelog(site, capsys, run, file, before, after):
    (site / file).write_text((site / file).read_text().replace(before, after))
    assert run(["config", "check", "--config", str(site / file)]) != 0
    assert "follow CHANGELOG.md" in capsys.readouterr().err
