"""Extracts the documentation of settings from their dataclasses, for generated configuration files and the manual."""

from __future__ import annotations

import ast
import dataclasses
import functools
import inspect
import itertools
import textwrap
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, get_type_hints

from raftreg.service.settings import (
    default_of,
    describe_type,
    find,
    has_tables,
    keys_of,
    literal,
    table_to_toml,
    table_type,
)

_COMMENT_COLUMNS = 80
# Tables with many keys that hardly anyone changes. Written files only name them.
_TUNING = ("limits", "timing")
_HOW_TO_READ = (
    "A key that is commented out has the value shown, or none. To change it, remove the # before it and before the "
    "name of its table, and restart. The command `config keys` describes all keys."
)


@dataclass(frozen=True)
class Entry:
    """The documentation of one configuration key. `default` is a TOML literal, or empty."""

    name: str
    type: str
    required: bool
    default: str
    meaning: str


@dataclass(frozen=True)
class Section:
    """The documentation of one TOML table. `key` is its full key, and is empty for the top level of the file."""

    key: str
    meaning: str
    entries: list[Entry]

    def full_name(self, entry: Entry) -> str:
        return f"{self.key.strip('[]')}.{entry.name}".lstrip(".")


def sections_of(kind: type, key: str = "", meaning: str = "") -> list[Section]:
    """Return the documentation of the table that `kind` declares, and of its nested tables. Don't modify the
    sections.
    """
    return list(_sections(kind, key, meaning))


@functools.cache
def _sections(kind: type, key: str, meaning: str) -> tuple[Section, ...]:
    prefix = f"{key}." if key else ""
    hints = get_type_hints(kind, include_extras=True)
    meanings = meanings_of(kind)
    own = {key: Section(key, meaning, [])}
    inner: list[Section] = []
    for name, field in keys_of(kind).items():
        if (table := table_type(hints[field.name])) is not None:
            inner += sections_of(table, prefix + name, meanings[field.name])
            continue
        above, _, last = (prefix + name).rpartition(".")
        default = default_of(field)
        shown = literal(default) if isinstance(default, bool | int | float | str | tuple) and default != "" else ""
        entry = Entry(
            last, describe_type(hints[field.name]), default is dataclasses.MISSING, shown, meanings[field.name]
        )
        own.setdefault(above, Section(above, "", [])).entries.append(entry)
    return (*own.values(), *inner)


@functools.cache
def meanings_of(kind: type) -> dict[str, str]:
    """Return the docstring of each field of a dataclass, including inherited fields, as one line by field name."""
    meanings: dict[str, str] = {}
    for base in filter(dataclasses.is_dataclass, kind.__bases__):
        meanings |= meanings_of(base)
    declaration = ast.parse(textwrap.dedent(inspect.getsource(kind))).body[0]
    for field, below in itertools.pairwise(ast.iter_child_nodes(declaration)):
        if isinstance(field, ast.AnnAssign) and isinstance(below, ast.Expr) and isinstance(below.value, ast.Constant):
            meanings[ast.unparse(field.target)] = " ".join(str(below.value.value).split())
    return meanings


def commented(kind: type, values: Mapping[str, Any], title: str) -> str:
    """Return the text of a configuration file with `values`, a decoded table of `kind`, and a comment above each key.

    Keys without a value are commented out, or omitted in `limits` and `timing`. Tables without a value are commented
    out too, so that they can be appended to the file.
    """
    parts = [_comment(f"{title} {_HOW_TO_READ}")]
    for section in sections_of(kind):
        table = (find(values, section.key) if section.key else values) or {}
        is_tuning = section.key.rpartition(".")[2] in _TUNING
        entries = [entry for entry in section.entries if entry.name in table or not is_tuning]
        is_set = any(entry.name in table for entry in entries)
        lines = [_comment(section.meaning), f"{'' if is_set else '# '}[{section.key}]\n"] if section.key else []
        # The keys of a table end where a table in it begins.
        for entry in sorted(entries, key=lambda entry: has_tables(table.get(entry.name)) or "table" in entry.type):
            lines += ["\n", _comment(entry.meaning), _assignment(section, entry, table.get(entry.name))]
        parts.append("".join(lines).lstrip("\n"))
    return "\n\n".join(parts)


def reference(sections: list[Section], part: str = "") -> str:
    """Return the meaning, type and default of the keys whose full name contains `part`, or '' if there are none."""
    blocks = []
    for section in sections:
        entries = [entry for entry in section.entries if part.lower() in section.full_name(entry).lower()]
        if entries and section.key:
            blocks.append(f"{_comment(' '.join(section.meaning.split()))}[{section.key}]\n")
        for entry in entries:
            value = f"{'Required' if entry.required else 'Value'}: {entry.type}."
            blocks.append(_comment(entry.meaning) + _comment(value) + _assignment(section, entry, None))
    return "\n".join(blocks).rstrip()


def _assignment(section: Section, entry: Entry, value: Any) -> str:
    prefix = f"{section.key}." if section.key else ""
    if has_tables(value):
        return table_to_toml(prefix + entry.name, value)
    if value is not None:
        return f"{entry.name} = {literal(value)}\n"
    if entry.type.startswith("a table"):
        return f"# [{prefix}{entry.name}]\n"
    if entry.type.startswith("a list of tables"):
        return f"# [[{prefix}{entry.name}]]\n"
    return f"# {entry.name} = {entry.default}".rstrip() + "\n"


def _comment(text: str) -> str:
    lines = textwrap.wrap(text, _COMMENT_COLUMNS - 3, break_long_words=False, break_on_hyphens=False)
    return "".join(f"## {line}\n" for line in lines)
