"""The options of `raftreg rule set`."""

import pytest

from raftreg.cli import main


def test_a_delay_needs_a_unit(capsys):
    parser, words = main.parser("rule"), ["rule", "set", "backups", "--keep"]
    assert [parser.parse_args([*words, text]).keep_s for text in ("0", "7s", "7d")] == [0, 7, 604_800]
    for bare in ("7", " 7 "):
        with pytest.raises(SystemExit):
            parser.parse_args([*words, bare])
        assert "add a unit: 7d" in capsys.readouterr().err
