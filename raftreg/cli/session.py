"""`raftreg session`: shows the sessions in which gateways send their writes."""

from __future__ import annotations

import argparse
from typing import Any

from raftreg.cli.connection import (
    Commands,
    add_command,
    add_noun,
    call_registry,
    fields_table,
    format_time,
    print_result,
    rows_table,
)
from raftreg.state.schema import Session

_EXAMPLES = """\
  raftreg session list --gateway fra-1
  raftreg session show 5e551017-0000-4000-8000-000000000001 --json
"""
_COLUMNS = ("session", "gateway", "zone", "token", "last_sequence", "blocks", "opened_at", "fenced")


def add(commands: Commands, summary: str) -> None:
    verbs = add_noun(commands, "session", summary, _EXAMPLES)
    listing = add_command(verbs, "list", "list sessions by gateway and age; `fenced` shows why a session ended", _list)
    listing.add_argument("--gateway", metavar="NAME", help="only the sessions of this gateway")
    listing.add_argument("--live", action="store_true", help="leave out fenced sessions")
    show = add_command(verbs, "show", "show a session's last operation, fencing token and live ID blocks", _show)
    show.add_argument("session", metavar="UUID", help="a UUID from `raftreg session list`")


def _list(arguments: argparse.Namespace) -> int:
    found = call_registry(arguments, lambda client: client.sessions())
    sessions = [
        session
        for session in sorted(found.values(), key=lambda session: (session["gateway"], session["opened_at"]))
        if arguments.gateway in (None, session["gateway"]) and not (arguments.live and session["fenced"])
    ]
    table = rows_table(_COLUMNS, ({**_readable(session), "blocks": len(session["blocks"])} for session in sessions))
    return print_result(arguments, {"sessions": sessions}, table)


def _show(arguments: argparse.Namespace) -> int:
    session = call_registry(arguments, lambda client: client.session(arguments.session))
    return print_result(arguments, session, fields_table(_readable(session)))


def _readable(session: Session) -> dict[str, Any]:
    return {**session, "opened_at": format_time(session["opened_at"])}
