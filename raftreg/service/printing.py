"""Terminal output for the command lines: tables that never split a word, so that UUIDs can be copied."""

from __future__ import annotations

import os
from typing import Any

from rich.cells import cell_len
from rich.console import Console, RenderableType
from rich.markup import escape
from rich.table import Column, Table
from rich.text import Text

_PIPE_COLUMNS = 80
_GAP = 2


def progress_console() -> Console:
    """Return the console for progress output. It writes to standard error, so that results can be piped."""
    return Console(stderr=True)


def printable(text: str) -> str:
    """Replace the unprintable characters in user input, so that no line feed or escape sequence reaches the
    terminal.
    """
    return "".join(character if character.isprintable() else "�" for character in text)


def plain(text: str) -> str:
    """Escape user input for a table's cell, so that it contains neither Rich markup nor terminal control characters."""
    return escape(printable(text))


class PlainTable(Table):
    """A table for untrusted strings: its cells interpret neither Rich markup nor terminal control characters."""

    def add_row(self, *cells: RenderableType | None, **options: Any) -> None:
        super().add_row(*(Text(printable(cell)) if isinstance(cell, str) else cell for cell in cells), **options)


def print_table(table: Table) -> None:
    """Print a table, fitted to the width of the terminal or to $COLUMNS; without either, to 80 characters.

    In a table with a header, columns that don't fit continue in another table below, which repeats the first column.
    Words are never split. Without a terminal or $COLUMNS, a long value stays whole in its row, for `grep`.
    """
    console = Console(highlight=False, emoji=False)
    wraps = console.is_terminal or "COLUMNS" in os.environ
    width = console.width if wraps else _PIPE_COLUMNS
    columns = [_cells(console, column, table.show_header) for column in table.columns]
    if table.title:
        _print_row(console, [console.render_str(str(table.title))], [], width, wraps)
    for number, part in enumerate(_parts(columns, width) if table.show_header else [columns]):
        if number > 0:
            console.print()
        widths = [_width(column) for column in part[:-1]]
        for row in zip(*part, strict=True):
            _print_row(console, list(row), widths, width, wraps)


def _cells(console: Console, column: Column, with_header: bool) -> list[Text]:
    header = [Text(str(column.header), style="bold")] if with_header else []
    return header + [cell if isinstance(cell, Text) else console.render_str(str(cell)) for cell in column.cells]


def _width(column: list[Text]) -> int:
    return max((cell.cell_len for cell in column), default=0) + _GAP


def _parts(columns: list[list[Text]], width: int) -> list[list[list[Text]]]:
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


def _print_row(console: Console, cells: list[Text], widths: list[int], width: int, wraps: bool) -> None:
    """Print one row of a table. `widths` are for all cells but the last, which may wrap onto further lines."""
    line = Text()
    last = cells[-1]
    for cell, taken in zip(cells, widths, strict=False):
        line.append(cell).append(" " * (taken - cell.cell_len))
    indent = line.cell_len
    rest = [last]
    longest = max(map(cell_len, last.plain.split()), default=0)
    if wraps and indent > 0 and longest > 0 and indent + longest > width:
        line.rstrip()
        console.print(line, soft_wrap=True)
        line = Text(" " * _GAP)
        indent = _GAP
    if wraps and indent + last.cell_len > width:
        rest = [Text(words) for words in _wrapped(last.plain, width - indent)]
    for words in rest:
        line.append(words).rstrip()
        console.print(line, soft_wrap=True)
        line = Text(" " * indent)


def _wrapped(text: str, width: int) -> list[str]:
    lines: list[str] = []
    for word in text.split():
        if lines and cell_len(f"{lines[-1]} {word}") <= width:
            lines[-1] += f" {word}"
        else:
            lines.append(word)
    return lines or [""]
