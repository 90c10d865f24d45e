"""Markdown from the strings of the code."""

import re
from collections.abc import Iterable, Sequence


def prose(text: str | None) -> str:
    """One paragraph in which only `code` is markup."""
    parts = re.split(r"(`[^`]*`)", " ".join((text or "").split()))
    parts[::2] = [re.sub(r"[\\*\[\]{|]", r"\\\g<0>", part).replace("<", "&lt;") for part in parts[::2]]
    return "".join(parts)


def codes(values: Iterable[object]) -> str:
    return ", ".join(f"`{value}`" for value in values)


def fenced(language: str, text: str) -> str:
    return f"```{language}\n{text.rstrip()}\n```"


def table(heads: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """A table without its empty columns; nothing if there are no rows."""
    columns = [(head, "---", *cells) for head, *cells in zip(heads, *rows, strict=True) if any(cells)]
    text = "\n".join(f"| {' | '.join(row)} |" for row in zip(*columns, strict=True))
    return text and f'<div class="reference" markdown>\n\n{text}\n\n</div>'
