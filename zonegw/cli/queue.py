"""`zonegw queue`: inspects and exports the pending writes in the write-ahead queue."""

import argparse
import json
from collections.abc import Callable
from typing import Any

from raftreg.service.printing import PlainTable
from zonegw.cli import export
from zonegw.cli.connection import Commands, add_noun, add_verb, call_gateway, format_time, show

ROWS_DEFAULT = 1000
_EXAMPLES = """\
  zonegw queue stats --config zonegw.toml
  zonegw queue list --limit 20
  zonegw queue show 4711
  zonegw queue export /srv/salvage
"""


def add(commands: Commands, summary: str) -> None:
    verbs = add_noun(commands, "queue", summary, _EXAMPLES)
    add_page(add_verb(verbs, "list", "list pending writes, oldest first", _list))
    showing = add_verb(verbs, "show", "show one pending write", _show)
    showing.add_argument("position", type=int, help="a position from `zonegw queue list`")
    add_verb(verbs, "stats", "show depth and age of the queue, and the state of the session with the registry", _stats)
    export.add(verbs)


def _integer_at_least(least: int) -> Callable[[str], int]:
    def number(text: str) -> int:
        if not (text.isascii() and text.isdecimal()) or not least <= int(text[:19]) == int(text):
            raise argparse.ArgumentTypeError(f"{text!r:.40} is not a whole number of at least {least}")
        return int(text)

    return number


def add_page(verb: argparse.ArgumentParser) -> None:
    """Add the pagination options `--after` and `--limit` to a command that lists writes."""
    verb.add_argument(
        "--after", type=_integer_at_least(0), default=0, metavar="POSITION", help="only writes after this position"
    )
    verb.add_argument(
        "--limit",
        type=_integer_at_least(1),
        default=ROWS_DEFAULT,
        help=f"list at most this many writes; default: {ROWS_DEFAULT}, the most that a gateway returns per request",
    )


def fetch_rows(arguments: argparse.Namespace, path: str, field: str, position_of: Callable[[Any], int]) -> list[Any]:
    """Return the rows that `--after` and `--limit` select, from the list `field` of the gateway's responses at `path`.

    The gateway limits the rows per response, so this may take several requests.
    """
    rows: list[Any] = []
    while len(rows) < arguments.limit:
        after = position_of(rows[-1]) if rows else arguments.after
        page = call_gateway(arguments, "GET", f"{path}?after={after}&limit={arguments.limit - len(rows)}")[field]
        if not page:
            break
        rows += page
    return rows


def _list(arguments: argparse.Namespace) -> int:
    page = {"pending": fetch_rows(arguments, "/queue", "pending", lambda write: write["position"])}
    table = PlainTable("position", "image", "operation", "acknowledged at", "sequence", title="pending writes")
    for write in page["pending"]:
        sequence = "" if write["sequence"] is None else str(write["sequence"])
        operation = write["command"]["op"]
        acknowledged_at = format_time(write["enqueued_us"])
        table.add_row(str(write["position"]), write["uuid"], operation, acknowledged_at, sequence)
    return show(arguments, page, table)


def _show(arguments: argparse.Namespace) -> int:
    write = call_gateway(arguments, "GET", f"/queue/{arguments.position}")
    return show(arguments, write, json.dumps(write, indent=2))


def _stats(arguments: argparse.Namespace) -> int:
    document = call_gateway(arguments, "GET", "/queue/stats")
    table = PlainTable(title="write-ahead queue", show_header=False)
    for name, value in _stats_rows(document).items():
        table.add_row(name, value)
    return show(arguments, document, table)


def _stats_rows(stats: dict[str, Any]) -> dict[str, str]:
    oldest = stats["oldest_s"]
    job = stats["retrying"]
    return {
        "pending writes": f"{stats['depth']} of at most {stats['depth_max']}",
        "oldest pending write": "none" if oldest is None else f"{oldest:.1f} s old",
        "sent, no response yet": str(stats["sent"]),
        "parked writes": str(stats["parked"]),
        "kept to be sent again after a restore": str(stats["retained"]),
        "last position": str(stats["highest_position"]),
        "session": f"{stats['session'] or 'none'}, acknowledged up to {stats['acked_sequence']}",
        "retrying parked writes": "no" if job is None else f"{job['retried']} retried so far, for {job['code']}",
    }
