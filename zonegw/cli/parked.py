"""`zonegw parked`: lists, retries and discards the writes that the registry refused."""

import argparse
import json
from contextlib import ExitStack
from itertools import islice
from pathlib import Path
from typing import Any

import lmdb

from raftreg.service.printing import PlainTable
from zonegw.cli.connection import Commands, add_noun, add_verb, call_gateway, format_time, load_config, show
from zonegw.cli.queue import add_page, fetch_rows
from zonegw.database import local_store, schema
from zonegw.database.store import u64, unpack
from zonegw.errors import ConfigError
from zonegw.records import ParkedRow

_RETRY = (
    "Put a parked write back into the queue, with the later writes that depend on it, in order. They are sent as if "
    "the client had just requested them, so their values replace what other clients have set since. They never "
    "override a delete, a later deactivation or a later restriction of visibility. With --all, values that other "
    "clients have set since are kept, and the write is parked again for the reason `conflict`. --all also skips "
    "images that have newer pending writes. A create is not repeated if the registry has the image. After a lost "
    "session, images that the registry lacks get new numbers; `zonegw id status` lists them."
)
_DISCARD = (
    "Delete a parked write, with the later writes that depend on it. An image whose create is parked is deleted too. "
    "Data that then belong to no image are removed, which needs --yes."
)
_POSITION = "the write's position, from `zonegw parked list`"
_EXAMPLES = """\
  zonegw parked list --config zonegw.toml
  zonegw parked show 4711
  zonegw parked retry --all                 all writes that were parked when the session was lost
  zonegw parked retry 4711 --new-uuid       if another image has the same UUID
  zonegw parked discard 4711 --yes
"""


def add(commands: Commands, summary: str) -> None:
    verbs = add_noun(commands, "parked", summary, _EXAMPLES)
    add_page(
        add_verb(
            verbs, "list", "list parked writes, oldest first; outside a group, the gateway need not be running", _list
        )
    )
    showing = add_verb(verbs, "show", "show a parked write and those that depend on it", _show)
    showing.add_argument("position", type=int, help=_POSITION)
    retry = add_verb(verbs, "retry", "put a parked write back into the queue", _retry, description=_RETRY)
    which = retry.add_mutually_exclusive_group(required=True)
    which.add_argument("position", type=int, nargs="?", help=_POSITION)
    which.add_argument(
        "--all", action="store_true", help="retry the writes that were parked for --reason, where that is safe"
    )
    retry.add_argument(
        "--reason",
        default="session_lost",
        metavar="CODE",
        help="with --all: the reason for which the writes were parked; default: session_lost",
    )
    retry.add_argument("--new-uuid", action="store_true", help="retry a parked create under a new image UUID")
    discard = add_verb(verbs, "discard", "delete a parked write", _discard, description=_DISCARD)
    discard.add_argument("position", type=int, help=_POSITION)
    discard.add_argument("--yes", action="store_true", help="confirm that image data may be deleted with the write")


def _list(arguments: argparse.Namespace) -> int:
    chosen = load_config(arguments)
    if chosen.group is None:
        rows = _rows(chosen.data_dir / "store", arguments.after, arguments.limit)
    else:
        rows = fetch_rows(arguments, "/parked", "parked", lambda row: row["write"]["position"])
    more = [f"more: --after {rows[-1]['write']['position']}"] if len(rows) == arguments.limit else []
    return show(arguments, rows, _table(rows), *more)


def _rows(directory: Path, after: int, limit: int) -> list[ParkedRow]:
    """Read up to `limit` parked writes after the position `after` directly from the LMDB environment in `directory`.
    The gateway may be running.
    """
    with ExitStack() as stack:
        try:
            txn = stack.enter_context(local_store.reading(directory))
        except lmdb.Error as error:
            raise ConfigError(f"{directory} can't be opened as a gateway's database: {error}") from error
        return [unpack(value) for _, value in islice(txn.scan(schema.PARKED, u64(after + 1)), limit)]


def _table(rows: list[ParkedRow]) -> PlainTable:
    table = PlainTable("position", "image", "operation", "parked at", "depends on", "reason", title="parked writes")
    for row in rows:
        write = row["write"]
        reason = f"{row['reason']['code']}: {row['reason']['message']}"
        depends_on = "" if row["behind"] is None else str(row["behind"])
        operation = write["command"]["op"]
        parked_at = format_time(row["parked_us"])
        table.add_row(str(write["position"]), write["uuid"], operation, parked_at, depends_on, reason)
    return table


def _show(arguments: argparse.Namespace) -> int:
    row = call_gateway(arguments, "GET", f"/parked/{arguments.position}")
    registered = row["registered"]
    known = "no image" if registered is None else f"image {registered['number']}"
    return show(
        arguments,
        row,
        _table([row, *row["chain"]]),
        json.dumps(row["write"]["command"], indent=2),
        f"As far as this zone knows, the registry has {known} with this UUID.",
    )


def _retry(arguments: argparse.Namespace) -> int:
    if arguments.all:
        if arguments.new_uuid:
            raise ConfigError("--new-uuid needs a position: it can't be used with --all")
        job = call_gateway(arguments, "POST", "/parked/retry", reason=arguments.reason)
        return show(arguments, job, _describe_retry_job(job))
    done = call_gateway(arguments, "POST", f"/parked/{arguments.position}/retry", new_uuid=arguments.new_uuid)
    return show(arguments, done, f"retried: {done['retried']} writes of image {done['uuid']}")


def _describe_retry_job(job: dict[str, Any]) -> str:
    """Describe which writes `retry --all` has begun to retry, and which stay parked."""
    parked = dict(job["parked"])
    count = parked.pop(job["code"], 0)
    text = f"nothing is parked for {job['code']}"
    if count and job["code"] == "uuid_taken":
        text = (
            f"{count} creates stay parked as long as other images have their UUIDs: use `zonegw parked retry POSITION "
            "--new-uuid` for each"
        )
    elif count:
        text = (
            f"retrying {count} writes in the background: `zonegw queue stats` shows the progress, and `zonegw parked "
            "list` afterwards what could not be retried"
        )
    if parked:
        others = ", ".join(f"{code} ({number})" for code, number in sorted(parked.items()))
        text += f"\nparked for other reasons: {others}. Choose them with --reason CODE, after `zonegw parked list`"
    return text


def _discard(arguments: argparse.Namespace) -> int:
    done = call_gateway(arguments, "POST", f"/parked/{arguments.position}/discard", yes=arguments.yes)
    return show(arguments, done, f"discarded: {done['discarded']} writes of image {done['uuid']}")
