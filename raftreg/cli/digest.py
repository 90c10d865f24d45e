"""`raftreg digest`: shows the applied index and state digest of every peer."""

from __future__ import annotations

import argparse
from typing import Any

from raftreg import errors
from raftreg.cli.connection import DONE, FAILED, Commands, add_command, advise_if_unreachable, call_registry, print_json
from raftreg.service.printing import Cell, PlainTable, print_table

_EXAMPLES = """\
  raftreg digest
  raftreg digest --json | jq -r '.[] | [.name, .applied, .digest] | @tsv'
"""
_COLUMNS = ("peer", "role", "term", "applied", "digest")


def add(commands: Commands, summary: str) -> None:
    add_command(
        commands,
        "digest",
        summary,
        _digest,
        description="Compare digests only at the same index; `raftreg verify` does that. Exit status 1 if a peer does "
        "not respond.",
        examples=_EXAMPLES,
    )


def _digest(arguments: argparse.Namespace) -> int:
    answers = call_registry(arguments, lambda client: client.each("GET", "digest"))
    failures = [answer for answer in answers.values() if isinstance(answer, errors.RegistryError)]
    if arguments.json:
        print_json({url: _document(answer) for url, answer in answers.items()})
    else:
        _show(answers)
        for error in failures:
            print(error.message)
    advise_if_unreachable(arguments, answers)
    return FAILED if failures else DONE


def _document(answer: dict[str, Any] | errors.RegistryError) -> dict[str, Any]:
    if isinstance(answer, errors.RegistryError):
        return answer.to_wire()
    fields = {name: answer[name] for name in ("name", "role", "term", "applied", "version")}
    return {**fields, "digest": answer["digests"].get(str(answer["applied"]))}


def _show(answers: dict[str, dict[str, Any] | errors.RegistryError]) -> None:
    table = PlainTable(*_COLUMNS)
    for url, answer in answers.items():
        if isinstance(answer, errors.RegistryError):
            table.add_row(url, Cell("unreachable", "red"))
        else:
            row = _document(answer)
            table.add_row(row["name"], row["role"], str(row["term"]), str(row["applied"]), row["digest"] or "")
    print_table(table)
