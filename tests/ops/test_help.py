"""Both commands describe their subcommands and all keys of their configuration."""

import os
import re

import pytest

from ops.package.manuals import commands_of
from raftreg.cli import keys as peer_keys
from raftreg.cli import main as raftreg
from zonegw.cli import keys as gateway_keys
from zonegw.cli import main as zonegw


@pytest.fixture(autouse=True)
def same_umask_afterwards():
    before = os.umask(0o077)
    yield
    os.umask(before)


@pytest.mark.parametrize("program", [raftreg, zonegw])
def test_the_help_has_each_command_once_under_its_heading(program):
    parts = re.split(r"(?m)^(?:  .*daily work|  repair|  debugging|examples):$", program.parser().format_help())
    daily, repair, debugging = (re.findall(r"(?m)^    ([\w-]+)", part) for part in parts[1:4])
    assert sorted(daily + repair + debugging) == sorted(commands_of(program.parser()))
    assert ("status" in daily, "recover" in repair) == (True, True)
    assert ("migrate" in repair) == (program is raftreg)
    assert {"id", "block"} <= set(daily) if program is raftreg else "id" in debugging


@pytest.mark.parametrize(("program", "keys"), [(raftreg, peer_keys), (zonegw, gateway_keys)])
def test_all_keys_are_printed_or_those_with_a_part_in_their_name(program, keys, capsys):
    def printed(*part):
        assert program.main(["config", "keys", *part]) == 0
        return re.findall(r"(?m)^# (.+)", capsys.readouterr().out)

    assert len(printed()) == sum(len(section.entries) for section in keys.sections()) > 100
    assert printed("LOG.") == ['level = "info"', 'format = "text"']
    assert program.main(["config", "keys", "nonsense"]) == 2
    assert "no key contains 'nonsense'" in capsys.readouterr().err
