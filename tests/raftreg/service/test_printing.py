"""Tables keep every value in one piece, at any width."""

from __future__ import annotations

import contextlib
import io
import os
import re
import subprocess
import sys
from collections import Counter
from unittest import mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from rich.cells import cell_len

from chaos.checkout import ROOT
from raftreg.service.printing import Cell, PlainTable, print_table

UUID = "0b1c2d3e-0000-4000-8000-00000000000a"
URL = "https://registry-of-the-north.example:9591"


def printed(capsys: pytest.CaptureFixture[str], *, header: bool = True) -> str:
    table = PlainTable("image", "endpoint", "image again", title="a title", show_header=header)
    table.add_row(UUID, URL, UUID)
    table.add_row(UUID, "", UUID)
    print_table(table)
    return capsys.readouterr().out


@pytest.mark.parametrize("columns", [None, "40", "80", "200"])
@pytest.mark.parametrize("header", [True, False])
def test_no_address_or_uuid_is_broken(
    columns: str | None, header: bool, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("COLUMNS", raising=False)
    if columns is not None:
        monkeypatch.setenv("COLUMNS", columns)
    out = printed(capsys, header=header)
    assert out.count(URL) == 1
    assert out.count(UUID) == out.count("0b1c") >= 4
    if header:
        assert max(map(len, out.splitlines())) <= max(int(columns or 80), len(URL) + 2)


_WORDS = st.text("ab-:/.[]é漢", min_size=1, max_size=30)
_ROWS = st.integers(2, 12).flatmap(
    lambda count: st.lists(
        st.tuples(_WORDS, *[st.lists(_WORDS, max_size=8).map(" ".join)] * (count - 1)), min_size=1, max_size=3
    )
)


@pytest.mark.slow
@settings(max_examples=40)
@given(_ROWS, st.booleans())
def test_any_table_fits_80_columns_and_has_all_its_words(rows: list[tuple[str, ...]], header: bool) -> None:
    rows = rows if header else [row[:2] for row in rows]
    table = PlainTable(*["heading"] * len(rows[0]), title="a long title " * 9, show_header=header)
    for row in rows:
        table.add_row(*row)
    with mock.patch.dict(os.environ, COLUMNS="80"), contextlib.redirect_stdout(io.StringIO()) as out:
        print_table(table)
    assert max(map(cell_len, out.getvalue().splitlines())) <= 80
    assert Counter(out.getvalue().split()) >= Counter(word for row in rows for cell in row for word in cell.split())


def test_all_commands_print_their_tables_this_way() -> None:
    """Only a console of `rich` can print a table otherwise."""
    sources = [file for package in ("raftreg", "zonegw") for file in (ROOT / package).rglob("*.py")]
    printing = re.compile(r"rich\.console|from rich import|import rich")
    assert {file.name for file in sources if printing.search(file.read_text())} == {"printing.py", "progress.py"}


def test_names_of_users_neither_format_a_table_nor_control_the_terminal(capsys: pytest.CaptureFixture[str]) -> None:
    table = PlainTable("name")
    table.add_row("[/b] [red]x\x1b]0;title\x07\n")
    print_table(table)
    assert "[/b] [red]x�]0;title��" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("variables", "expected"),
    [({}, "\x1b[1;32mup\x1b[0m    1"), ({"NO_COLOR": "1"}, "up    1"), ({"TERM": "dumb"}, "up    1")],
)
def test_a_terminal_gets_aligned_colours_unless_it_wants_none(variables: dict[str, str], expected: str) -> None:
    table = PlainTable(show_header=False)
    table.add_row(Cell("up", "bold green"), "1")
    table.add_row("down")
    with mock.patch.dict(os.environ, variables, clear=True), contextlib.redirect_stdout(io.StringIO()) as out:
        out.isatty = lambda: True  # type: ignore[method-assign]
        print_table(table)
    assert out.getvalue().splitlines() == [expected, "down"]


@pytest.mark.slow
def test_a_table_for_a_closed_pipe_ends_the_program_silently() -> None:
    code = "from raftreg.service.printing import *; input(); print_table(PlainTable('name'))"
    pipe = subprocess.PIPE
    with subprocess.Popen([sys.executable, "-c", code], stdin=pipe, stdout=pipe, stderr=pipe) as program:
        assert program.stdout is not None
        program.stdout.close()
        assert program.communicate(b"\n")[1] == b""
    assert program.returncode == 1
