"""Terminal output for the command lines: tables that never split a word, so that UUIDs can be copied."""

from __future__ import annotations

import os
import shutil
import sys
from itertools import zip_longest
from typing import TYPE_CHECKING, Literal, NamedTuple

from rich.cells import cell_len

if TYPE_CHECKING:
    from rich.console import Console

_PIPE_COLUMNS = 80
_GAP = 2

Style = Literal["", "bold", "red", "bold red", "green", "bold green", "yellow", "cyan"]
_ANSI_CODES = {"bold": "1", "red": "31", "green": "32", "yellow": "33", "cyan": "36"}


def progress_console() -> Console:
    """Return the console for progress output. It writes to standard error, so that results can be piped."""
    from rich.console import Console  # it is slow to import, and most commands show no progress

    return Console(stderr=True)


def printable(text: str) -> str:
    """Replace the unprintable characters in user input, so that no line feed or escape sequence reaches the
    terminal.
    """
    return "".join(character if character.isprintable() else "�" for character in text)


class Cell(NamedTuple):
    """The text of a table's cell, and how a terminal highlights it."""

    text: str
    style: Style = ""


class PlainTable:
    """A table for `print_table`. Its cells may be untrusted strings: no control character reaches the terminal."""

    def __init__(self, *headings: str, title: str | None = None, show_header: bool = True) -> None:
        self.title = title
        self.show_header = show_header
        self.rows = [[Cell(heading, "bold") for heading in headings]] if show_header else []

    def add_row(self, *cells: Cell | str | None) -> None:
        """Append a row. A cell that is None or missing stays empty."""
        styled = (cell if isinstance(cell, Cell) else Cell(cell or "") for cell in cells)
        self.rows.append([Cell(printable(text), style) for text, style in styled])


def print_table(table: PlainTable) -> None:
    """Print a table, fitted to the width of the terminal or to $COLUMNS; without either, to 80 characters.

    In a table with a header, columns that don't fit continue in another table below, which repeats the first column.
    Words are never split. Without a terminal or $COLUMNS, a long value stays whole in its row, for `grep`. If the
    reader of a pipe has quit, the program exits silently.
    """
    wraps = sys.stdout.isatty() or "COLUMNS" in os.environ
    width = shutil.get_terminal_size().columns if wraps else _PIPE_COLUMNS
    columns = [list(column) for column in zip_longest(*table.rows, fillvalue=Cell(""))]
    lines = _row_lines([Cell(printable(table.title))], [], width, wraps) if table.title else []
    for number, part in enumerate(_parts(columns, width) if table.show_header else [columns]):
        if number > 0:
            lines.append("")
        widths = [_width(column) for column in part[:-1]]
        for row in zip(*part, strict=True):
            lines += _row_lines(list(row), widths, width, wraps)
    try:
        print("".join(f"{line}\n" for line in lines), end="", flush=True)
    except BrokenPipeError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # Python flushes again at the exit
        raise SystemExit(1) from None


def print_parts(*parts: PlainTable | str | None) -> None:
    """Print the tables and lines in `parts` that are not None."""
    for part in parts:
        if isinstance(part, PlainTable):
            print_table(part)
        elif part is not None:
            print(part)


def _width(column: list[Cell]) -> int:
    return max(cell_len(cell.text) for cell in column) + _GAP


def _parts(columns: list[list[Cell]], width: int) -> list[list[list[Cell]]]:
    """Split a table's columns into several tables that fit `width`, each starting with the first column.

    A table is not split below two columns, even if these are too wide.
    """
    parts = [columns[:1]]
    for column in columns[1:]:
        if len(parts[-1]) > 1 and sum(map(_width, [*parts[-1], column])) - _GAP > width:
            parts.append(columns[:1])
        parts[-1].append(column)
    # Of a table without rows, one line of headings is enough.
    return parts if len(columns[0]) > 1 else parts[:1]


def _row_lines(cells: list[Cell], widths: list[int], width: int, wraps: bool) -> list[str]:
    """Format one row of a table. `widths` are for all cells but the last, which may wrap onto further lines."""
    *first, last = cells
    start = "".join(
        _highlighted(cell) + " " * (taken - cell_len(cell.text)) for cell, taken in zip(first, widths, strict=True)
    )
    indent = sum(widths)
    lines = []
    longest = max(map(cell_len, last.text.split()), default=0)
    if wraps and indent > 0 and longest > 0 and indent + longest > width:
        lines.append(start.rstrip())
        start = " " * _GAP
        indent = _GAP
    is_too_long = wraps and indent + cell_len(last.text) > width
    for words in _wrapped(last.text, width - indent) if is_too_long else [last.text]:
        lines.append((start + _highlighted(Cell(words, last.style))).rstrip())
        start = " " * indent
    return lines


def _highlighted(cell: Cell) -> str:
    """Return a cell's text, with the escape sequences of its style if the output is a terminal that wants them."""
    if not cell.style or not sys.stdout.isatty() or os.environ.get("NO_COLOR") or os.environ.get("TERM") == "dumb":
        return cell.text
    codes = ";".join(_ANSI_CODES[word] for word in cell.style.split())
    return f"\x1b[{codes}m{cell.text}\x1b[0m"


def _wrapped(text: str, width: int) -> list[str]:
    lines: list[str] = []
    for word in text.split():
        if lines and cell_len(f"{lines[-1]} {word}") <= width:
            lines[-1] += f" {word}"
        else:
            lines.append(word)
    return lines or [""]
