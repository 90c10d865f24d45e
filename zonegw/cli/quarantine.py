"""`zonegw quarantine`: lists and retries the records that the gateway could not process."""

import argparse
from typing import Any
from uuid import UUID

from raftreg.service.printing import PlainTable
from zonegw.cli.connection import Commands, add_noun, add_verb, call_gateway, format_time, show

_RETRY = (
    "Process all quarantined records again, after an upgrade or after the cause of their failure was fixed. Records "
    "that still fail stay in quarantine. The gateway also retries quarantined images when it starts or resyncs."
)
_EXAMPLES = """\
  zonegw quarantine list --config zonegw.toml
  zonegw quarantine list --json             with the records as they were received
  zonegw quarantine retry
"""


def add(commands: Commands, summary: str) -> None:
    verbs = add_noun(commands, "quarantine", summary, _EXAMPLES)
    add_verb(verbs, "list", "list the quarantined records and why they failed", _list)
    add_verb(verbs, "retry", "process the quarantined records again", _retry, description=_RETRY)


def _list(arguments: argparse.Namespace) -> int:
    document = call_gateway(arguments, "GET", "/quarantine")
    table = PlainTable("source", "record", "since", "reason", title="quarantined records")
    for row in document["records"]:
        table.add_row(row["source"], _name(row), format_time(row["since_us"]), row["reason"])
    hidden = document["count"] - len(document["records"])
    notes = [f"{hidden} more are not shown"] if hidden else []
    return show(arguments, document, table, *notes)


def _name(row: dict[str, Any]) -> str:
    """Return a quarantined record's key for display: as a UUID if it has 16 bytes, otherwise as text."""
    key = bytes.fromhex(row["key"])
    return str(UUID(bytes=key)) if len(key) == 16 else key.decode(errors="backslashreplace")


def _retry(arguments: argparse.Namespace) -> int:
    done = call_gateway(arguments, "POST", "/quarantine/retry")
    return show(arguments, done, f"retried {done['retried']} records; {done['left']} are still quarantined")
