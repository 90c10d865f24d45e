"""`zonegw id`: shows the ID blocks from which the gateway numbers its images."""

import argparse
from typing import Any

from raftreg.service.printing import PlainTable
from zonegw.cli.connection import Commands, add_noun, add_verb, call_gateway, show

_EXAMPLES = """\
  zonegw id status --config zonegw.toml
"""


def add(commands: Commands, summary: str) -> None:
    verbs = add_noun(commands, "id", summary, _EXAMPLES)
    add_verb(verbs, "status", "show the ID blocks, how long they last, and images that were renumbered", _status)


def _status(arguments: argparse.Namespace) -> int:
    document = call_gateway(arguments, "GET", "/ids")
    tables = [_summary(document), _blocks(document["blocks"])]
    if document["renumbered_images"]:
        tables.append(_renumbered(document))
    return show(arguments, document, *tables)


def _summary(document: dict[str, Any]) -> PlainTable:
    runway = document["runway_s"]
    table = PlainTable(title="image numbers", show_header=False)
    table.add_row("free", f"{document['numbers']}{' (few)' if document['low'] else ''}, target {document['target']}")
    table.add_row("rate", f"{document['rate_per_s'] * 3600:.1f} per hour")
    table.add_row("enough for", "unknown" if runway is None else f"{runway / 3600:.1f} h")
    table.add_row("highest known", str(document["highest"]))
    return table


def _blocks(blocks: list[dict[str, Any]]) -> PlainTable:
    table = PlainTable("first", "last", "next", "state", title="ID blocks")
    for block in blocks:
        state = f"sealed: {block['sealed']}" if block["sealed"] else "in use"
        table.add_row(str(block["first"]), str(block["last"]), str(block["next"]), state)
    return table


def _renumbered(document: dict[str, Any]) -> PlainTable:
    rows = document["renumbered"]
    count = document["renumbered_images"]
    table = PlainTable("old number", "new number", "image", title=f"renumbered images: the last {len(rows)} of {count}")
    for row in rows:
        number = "none until it is drained" if row["number"] is None else str(row["number"])
        table.add_row(str(row["was"]), number, row["uuid"])
    return table
