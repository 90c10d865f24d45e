"""`zonegw parked`: lists, retries and discards the writes that the registry refused."""

import argparse
import time
from contextlib import ExitStack
from itertools import islice
from pathlib import Path
from typing import Any

import lmdb

from raftreg.service.command_line.confirmation import confirm, declare_irreversible
from raftreg.service.command_line.parsers import AT_RISK, DONE, OUTCOME_UNKNOWN
from raftreg.service.human_values import counted
from raftreg.service.printing import Cell, PlainTable, printable
from zonegw.cli.connection import Commands, add_noun, add_verb, call_gateway, format_time, load_config, show
from zonegw.cli.queue import add_page, fetch_rows
from zonegw.database import local_store, schema
from zonegw.database.store import u64, unpack
from zonegw.errors import ConfigError
from zonegw.records import ParkedRow

_RETRY = (
    "Send a parked write to the registry again, with the later writes to its image, and report its decision. "
    "If they would replace values that other clients have set since, or delete the image, the command shows these and "
    "needs a confirmation. --all replaces no value that was set after a write was parked: it parks the write again for "
    "the reason `conflict`. It also skips images that have newer pending writes. A create is not repeated if the "
    "registry has the image. After a lost session, images that the registry lacks get new numbers; `zonegw id status` "
    "lists them. Exit status 5 if writes are parked again or stay parked; 3 if the registry is unreachable or has not "
    "decided, and the writes stay queued."
)
_DISCARD = (
    "Drop a parked write, and the later writes that depend on it. An image whose create is parked is deleted too, and "
    "so are data that then belong to no image. The command shows what will be lost, and needs a confirmation. The "
    "image's other writes are sent to the registry, or stay parked if they conflict too. Exit status 5 if the registry "
    "refuses one of them."
)
_POSITION = "the write's position, from `zonegw parked list`"
_EXAMPLES = """\
  zonegw parked list --config zonegw.toml
  zonegw parked show 4711
  zonegw parked retry --all                 all writes that were parked when the session was lost
  zonegw parked retry 4711 --new-uuid       if another image has the same UUID
  zonegw parked discard 4711
"""
_POLL_S = 0.1
# How long a command waits for the registry's decision while the queue doesn't advance, by the state of the writes.
# An election or a restart of the gateway takes the link down for a moment.
_PATIENCE_S = {"pending": 60.0, "unreachable": 5.0}
_EXIT_STATUS = {"applied": DONE, "parked": AT_RISK, "pending": OUTCOME_UNKNOWN, "unreachable": OUTCOME_UNKNOWN}


def add(commands: Commands, summary: str) -> None:
    verbs = add_noun(commands, "parked", summary, _EXAMPLES)
    add_page(
        add_verb(
            verbs, "list", "list parked writes, oldest first; outside a group, the gateway need not be running", _list
        )
    )
    showing = add_verb(verbs, "show", "show a parked write beside the registry's values, with both authors", _show)
    showing.add_argument("position", type=int, help=_POSITION)
    retry = add_verb(verbs, "retry", "send a parked write to the registry again", _retry, description=_RETRY)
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
    declare_irreversible(retry)
    discard = add_verb(verbs, "discard", "drop a parked write", _discard, description=_DISCARD)
    discard.add_argument("position", type=int, help=_POSITION)
    declare_irreversible(discard)


def _list(arguments: argparse.Namespace) -> int:
    chosen = load_config(arguments)
    if chosen.group is None:
        rows = _rows(chosen.data_dir / "store", arguments.after, arguments.limit)
    else:
        rows = fetch_rows(arguments, "/parked", "parked", lambda row: row["write"]["position"])
    more = [f"more: --after {rows[-1]['write']['position']}"] if len(rows) == arguments.limit else []
    hint = "`zonegw parked show POSITION` shows both values of a conflict, and their authors." if rows else None
    return show(arguments, rows, _table(rows), hint, *more)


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
    row = _fetch_reviewed(arguments)
    review = row["review"]
    parts: list[PlainTable | str | None] = [_heading(review), _table([row])]
    for write in review["writes"]:
        parts += ["", _comparison(write)]
    if more := review["count"] - len(review["writes"]):
        parts.append(f"and {counted(more, 'more write')}")
    for verb in ("retry", "discard"):
        option = " --new-uuid" if verb == "retry" and review["needs_new_uuid"] else ""
        lines = [*(review[verb]["losses"] or ["Nothing is lost."]), *review[verb]["notes"]]
        parts += ["", f"With `zonegw parked {verb} {review['position']}{option}`:", *_indented(lines)]
    return show(arguments, row, *parts, review["warning"])


def _fetch_reviewed(arguments: argparse.Namespace) -> Any:
    """Return the parked write that the command names, with the "review" of its chain."""
    row = call_gateway(arguments, "GET", f"/parked/{arguments.position}")
    if "review" not in row:
        raise RuntimeError(
            "the gateway that leads this zone runs the previous release, which can't say what would be lost: upgrade "
            "it, or run the command on its machine"
        )
    return row


def _heading(review: dict[str, Any]) -> str:
    name = "" if review["name"] is None else f' "{review["name"]}"'
    owner = "" if review["owner"] is None else f" of project {review['owner']}"
    return printable(f"image {review['uuid']}{name}{owner}")


def _comparison(write: dict[str, Any]) -> PlainTable:
    """Return a table with each value of a write above the registry's. Values are too long for columns."""
    table = PlainTable(title=f"write {write['position']} by {write['author']}", show_header=False)
    for change in write["changes"]:
        table.add_row(change["attribute"], "this zone", change["ours"])
        table.add_row("", "registry", change["theirs"])
        if change["author"] is not None:
            verdict = Cell("conflict", "yellow") if change["is_conflict"] else "no change"
            table.add_row("", verdict, f"author: {change['author']}")
    return table


def _indented(lines: list[str]) -> list[str]:
    return [f"  {printable(line)}" for line in lines]


def _confirm(arguments: argparse.Namespace, review: dict[str, Any], verb: str) -> str | None:
    """Show what the retry or discard `verb` loses, and return once that is accepted. Raises NotConfirmed.

    Returns the digest of what was shown, so that the gateway refuses to lose anything else; None with --yes.
    """
    if review["position"] != arguments.position:
        raise RuntimeError(
            f"the write at position {arguments.position} depends on position {review['position']}: retry or discard "
            "that write"
        )
    decision = review[verb]
    if decision["losses"]:
        confirm(arguments, _heading(review), *_indented(decision["losses"] + decision["notes"]), review["warning"])
    return None if arguments.yes else str(decision["digest"])


def _await_outcome(arguments: argparse.Namespace, first: int, last: int) -> dict[str, Any]:
    """Return the registry's decision on the writes at the queue positions `first` to `last`, or why there is none."""
    progress = None
    since = time.monotonic()
    while True:
        outcome: dict[str, Any] = call_gateway(arguments, "GET", f"/parked/{first}/outcome?last={last}")
        if outcome["oldest"] != progress:
            progress = outcome["oldest"]
            since = time.monotonic()
        if time.monotonic() - since >= _PATIENCE_S.get(outcome["state"], 0):
            return outcome
        time.sleep(_POLL_S)


def _retry(arguments: argparse.Namespace) -> int:
    if arguments.all:
        return _retry_all(arguments)
    review = _fetch_reviewed(arguments)["review"]
    digest = _confirm(arguments, review, "retry")
    path = f"/parked/{arguments.position}/retry"
    done = call_gateway(arguments, "POST", path, new_uuid=arguments.new_uuid, digest=digest)
    outcome = _await_outcome(arguments, done["first"], done["last"])
    lines = [f"retried: {done['retried']} writes of image {done['uuid']}", outcome["message"]]
    if arguments.new_uuid and review["owner"] is not None:
        lines.append(f"Give the new UUID to the image's owner, project {review['owner']}.")
    show(arguments, done | {"outcome": outcome}, *map(printable, lines))
    return _EXIT_STATUS[outcome["state"]]


def _retry_all(arguments: argparse.Namespace) -> int:
    if arguments.new_uuid:
        raise ConfigError("--new-uuid needs a position: it can't be used with --all")
    code = arguments.reason
    review = call_gateway(arguments, "GET", f"/parked/retry?reason={code}")
    confirm(arguments, *map(printable, review["losses"]))
    job = call_gateway(arguments, "POST", "/parked/retry", reason=code)
    outcome = _await_job(arguments, job["first"]) if job["parked"] else None
    left = call_gateway(arguments, "GET", "/parked/retry")["parked"]
    is_decided = outcome is None or outcome["state"] not in _PATIENCE_S
    lines = [f"nothing is parked for {code}"]
    if count := job["parked"].get(code):
        lines = [f"parked for {code}: {counted(count, 'write')}, not counting the later writes to their images"]
    if outcome is not None:
        lines.append(outcome["message"])
    if is_decided and code in left:
        lines.append(_describe_left(code, left[code]))
    if others := ", ".join(f"{other} ({number})" for other, number in sorted(left.items()) if other != code):
        lines.append(f"parked for other reasons: {others}. Choose them with --reason CODE, after `zonegw parked list`")
    show(arguments, job | {"outcome": outcome, "still_parked": left}, *map(printable, lines))
    if is_decided and code in left:
        return AT_RISK
    return DONE if outcome is None else _EXIT_STATUS[outcome["state"]]


def _await_job(arguments: argparse.Namespace, first: int) -> dict[str, Any] | None:
    """Wait for the end of a bulk retry, which queues writes from the position `first` on, and return their outcome.

    Returns None if it has queued nothing. The job continues in the background if the registry doesn't decide.
    """
    while True:
        stats = call_gateway(arguments, "GET", "/queue/stats")
        last = stats["highest_position"]
        if stats["retrying"] is None:
            return _await_outcome(arguments, first, last) if last >= first else None
        # The job may wait for free space in the queue, also behind older writes.
        if (outcome := _await_outcome(arguments, 0, last))["state"] in _PATIENCE_S:
            return outcome
        time.sleep(_POLL_S)


def _describe_left(code: str, count: int) -> str:
    """Say why writes are still parked for the reason `code` after a bulk retry, and what to do."""
    if code == "uuid_taken":
        return (
            f"{count} creates stay parked as long as other images have their UUIDs: use `zonegw parked retry POSITION "
            "--new-uuid` for each"
        )
    return f"still parked for {code}: {counted(count, 'write')}. Decide on each with `zonegw parked show POSITION`"


def _discard(arguments: argparse.Namespace) -> int:
    digest = _confirm(arguments, _fetch_reviewed(arguments)["review"], "discard")
    done = call_gateway(arguments, "POST", f"/parked/{arguments.position}/discard", yes=True, digest=digest)
    lines = [f"discarded: {done['discarded']} writes of image {done['uuid']}"]
    outcome = None
    if done["sent"]:
        outcome = _await_outcome(arguments, done["first"], done["last"])
        lines.append(f"kept and sent: {counted(done['sent'], 'later write')}. {outcome['message']}")
    if done["held"]:
        lines.append(f"kept and still parked: {counted(done['held'], 'later write')}; see `zonegw parked list`")
    show(arguments, done | {"outcome": outcome}, *map(printable, lines))
    return AT_RISK if outcome is not None and outcome["state"] == "parked" else DONE
