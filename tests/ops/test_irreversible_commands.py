"""Each command of both programs declares whether it can lose something permanently, and those that can follow one rule.

A new command either calls `declare_irreversible` and `confirm`, or is listed here with the reason why it need not.
One that only reads is listed in `ops.bench.routes.commands` instead, so that the benchmark times it.
"""

import argparse
import re

import pytest

from chaos.checkout import ROOT
from ops.bench.routes.commands import READING
from raftreg.cli import main as raftreg
from raftreg.service.command_line.confirmation import NotConfirmed, confirm, declare_irreversible
from raftreg.service.command_line.parsers import commands_of
from raftreg.service.printing import PlainTable
from tests.harness.cli.parsers import parsers
from tests.harness.cli.terminal import type_at_terminal
from zonegw.cli import main as zonegw

COMMANDS = {
    parser.prog: parser
    for program in (raftreg, zonegw)
    for parser in parsers(program.parser())
    if not commands_of(parser)
}
IRREVERSIBLE = {name for name, parser in COMMANDS.items() if parser.get_default("is_irreversible")}
# By reason, the commands of each program that write, and lose nothing.
HARMLESS = {
    "only adds, and overwrites no data": {
        "raftreg": "init, serve, bootstrap, join, adopt, peer add, peer promote, backup create, observer add, "
        "certificate add, certificate renew, certificate extend, image create, id allocate, gateway add",
        "zonegw": "init, serve, token create, quarantine retry, queue export, cache pin, cache prefetch, data extract, "
        "data scrub, data undelete, server restore, server restore-beside, server restore-volume, group init, "
        "certificate create, group authority, group bootstrap, peer add, join, rejoin",
    },
    "sets a value that another command can set back": {
        "raftreg": "peer move, leader transfer, image update, image globalize, project set, metadef load, zone add, "
        "zone unrestrict, level hold, level resume",
        "zonegw": "data withdraw, peer move, leader transfer",
    },
    "keeps all data, perhaps in another form or place": {
        "raftreg": "rejoin, migrate, peer replace, peer remove, peer rewrite, compact, level raise",
        "zonegw": "data convert",
    },
    "ends something that is replaced at no cost": {"raftreg": "block seal", "zonegw": "token revoke"},
}
HARMLESS_COMMANDS = [*READING] + [
    f"{program} {name}" for lists in HARMLESS.values() for program, names in lists.items() for name in names.split(", ")
]


@pytest.mark.parametrize("name", COMMANDS)
def test_a_command_is_declared_irreversible_or_listed_as_harmless(name):
    assert HARMLESS_COMMANDS.count(name) + (name in IRREVERSIBLE) == 1
    assert ("--yes" in COMMANDS[name].format_usage()) == (name in IRREVERSIBLE)


def test_the_list_has_only_commands_that_exist():
    assert set(HARMLESS_COMMANDS) <= COMMANDS.keys()


def test_the_guide_names_exactly_the_irreversible_commands():
    section = (ROOT / "docs/guide/README.md").read_text().partition("## Commands that can't be undone")[2]
    table = "".join(re.findall(r"(?m)^\| .*? \|", section.partition("\n## ")[0]))
    assert set(re.findall(r"`((?:raftreg|zonegw) [a-z -]+?)(?: --.*?)?`", table)) == IRREVERSIBLE


def test_no_command_asks_in_a_way_of_its_own():
    sources = [file for program in ("raftreg", "zonegw") for file in (ROOT / program).rglob("*.py")]
    asking = [file.name for file in sources if re.search(r'\binput\(|\(\s*"--yes",', file.read_text())]
    assert asking == ["confirmation.py"]


def parsed(*words):
    parser = argparse.ArgumentParser()
    declare_irreversible(parser)
    return parser.parse_args(words)


def test_without_a_loss_nothing_is_asked(capsys):
    confirm(parsed(), None)
    assert capsys.readouterr() == ("", "")


def test_the_loss_is_shown_on_standard_error_also_with_yes(capsys):
    table = PlainTable("image")
    table.add_row("web\x1b[2J")
    confirm(parsed("--yes"), "These are lost:", None, table)
    assert capsys.readouterr() == ("", "These are lost:\nimage\nweb�[2J\n")


def test_a_script_without_yes_is_refused():
    with pytest.raises(NotConfirmed, match=r"nothing was changed.*--yes"):
        confirm(parsed(), "a backup")


@pytest.mark.parametrize("typed", [[], [""], ["y"], ["no"]])
def test_only_the_answer_confirms(monkeypatch, typed):
    type_at_terminal(monkeypatch, *typed)
    with pytest.raises(NotConfirmed):
        confirm(parsed(), "a backup")
    type_at_terminal(monkeypatch, "yes")
    confirm(parsed(), "a backup")
