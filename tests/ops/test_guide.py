"""Every command of the operator's guide is run by a test, and the runner does what it says."""

from __future__ import annotations

import argparse
import ast
import re
from pathlib import Path

import pytest

from chaos.checkout import ROOT
from ops.dev import documents
from raftreg.cli import main as raftreg_main
from tests.harness.guide import PAGES, Guide, blocks_of, commands_of
from zonegw.cli import main as zonegw_main

pytestmark = pytest.mark.slow

ALL_PAGES = sorted(str(page.relative_to(PAGES)) for page in PAGES.rglob("*.md"))


@pytest.fixture(scope="module")
def runs() -> list[list[str]]:
    """The page and the headings of each call of `Guide.run` in the tests, and of `follow` in the containers' run."""
    sources = [text for file in (ROOT / "tests").rglob("*.py") if '.md"' in (text := file.read_text())]
    calls = [node for text in sources for node in ast.walk(ast.parse(text)) if isinstance(node, ast.Call)]
    steps = "".join(file.read_text() for file in (ROOT / "ops/soak/containers").glob("*.py"))
    in_containers = [["kubernetes.md", heading] for heading in re.findall(r'\bfollow\(shell, "(.+?)"', steps)]
    return in_containers + [
        [str(argument.value) if isinstance(argument, ast.Constant) else "?" for argument in call.args]
        for call in calls
        if isinstance(call.func, ast.Attribute) and call.func.attr == "run" and call.args
    ]


# That page needs machines with systemd and SSH: `make soak ARGS=ansible` types its commands.
@pytest.mark.parametrize("page", [page for page in ALL_PAGES if page != "ansible.md"])
def test_a_test_runs_every_sh_block_of_a_page(page: str, runs: list[list[str]]) -> None:
    chosen = [set(headings) for name, *headings in runs if name == page]
    left_out = [
        block.headings[-1]
        for block in blocks_of(page)
        if block.language == "sh" and not any(not some or some & set(block.headings) for some in chosen)
    ]
    assert left_out == [], f'no test has guide.run("{page}") or guide.run("{page}", HEADING) for these'


@pytest.mark.parametrize("page", ALL_PAGES)
def test_the_headings_that_tests_name_have_commands(page: str, runs: list[list[str]]) -> None:
    """Most of these tests run only before a release, long after a heading was renamed."""
    named = {heading for name, *headings in runs if name == page for heading in headings}
    present = {heading for block in blocks_of(page) if block.language == "sh" for heading in block.headings}
    assert named - present == set()


@pytest.mark.parametrize("page", ALL_PAGES)
def test_every_block_says_whether_it_has_commands(page: str) -> None:
    assert [block.text for block in blocks_of(page) if not block.language] == [], "begin with ```sh or ```text"


def unknown_words(parser: argparse.ArgumentParser, words: list[str]) -> list[str]:
    """The subcommands and options among `words` that the command does not have."""
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction) and words and words[0][0].islower():
            return unknown_words(action.choices[words[0]], words[1:]) if words[0] in action.choices else words[:1]
    return [word for word in words if word.startswith("--") and word not in parser._option_string_actions]


def test_the_commands_in_the_text_of_the_pages_exist_with_their_options() -> None:
    parsers = {"raftreg": raftreg_main.parser(), "zonegw": zonegw_main.parser()}
    wrong = [
        (page, found[0])
        for page in documents.pages(ROOT)
        for found in re.finditer(r"(?<![`\w])`(raftreg|zonegw)\s([^`|]+)`", page.read_text())
        if unknown_words(parsers[found[1]], found[2].split())
    ]
    assert wrong == []
    assert unknown_words(parsers["zonegw"], ["token", "list", "--json", "--all"]) == ["--all"]


def test_kubectl_deletes_one_pod_per_call() -> None:
    """With several pods, it can wait forever for one that has already been replaced."""
    commands = [command for block in blocks_of("kubernetes.md") for command in commands_of(block.text)]
    deletions = [command for command in commands if command.startswith("kubectl delete pod")]
    assert deletions
    assert [command for command in deletions if not re.fullmatch(r"kubectl delete pod \w[\w-]+", command)] == []


def test_a_command_may_have_several_lines() -> None:
    commands = ["a \\\n  b", "c |\n  d", "cat >f <<'EOF'\n# kept\n\nEOF", "for x in 1; do\n  e\ndone", "f  # why"]
    assert list(commands_of("# on 10.0.0.1\n" + "\n\n".join(commands))) == commands


def test_machines_have_their_own_files_variables_and_addresses(tmp_path: Path) -> None:
    with Guide(tmp_path) as guide:
        guide.carried["WORD"] = r"copy (\w+)"
        guide.sh("cd /etc; WORD=kept; echo copy this")
        guide.sh("echo WORD $WORD https://10.0.0.2:9591/var >file; scp file 10.0.0.2:/srv/")
        assert guide.sh("cat /srv/file; echo $WORD", on="10.0.0.2").split() == [
            "this", "kept", f"https://{guide.address('10.0.0.2')}:9591/var",
        ]  # fmt: skip
        assert guide.sh("echo 127.0.0.1") != guide.sh("echo 127.0.0.1", on="10.0.0.2")


@pytest.mark.parametrize("command", ["false | true", "false && true", "false; true", "systemctl start zonegw"])
def test_a_failed_command_or_start_fails_the_test(tmp_path: Path, command: str) -> None:
    with pytest.raises(AssertionError, match="ended with"), Guide(tmp_path) as guide:
        guide.sh(command)
