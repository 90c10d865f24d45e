"""`raftreg leader`: transfers leadership to another voter."""

from __future__ import annotations

import argparse

from raftreg.cli.connection import Commands, add_command, add_noun, call_registry, print_result

_EXAMPLES = """\
  raftreg leader transfer
  raftreg leader transfer --to b
"""


def add(commands: Commands, summary: str) -> None:
    verbs = add_noun(commands, "leader", summary, _EXAMPLES)
    transfer = add_command(
        verbs,
        "transfer",
        "make another voter the leader, for example before maintenance; no request fails",
        _transfer,
        description="The command returns when the new leader is known. If no voter can take over, nothing changes.",
    )
    transfer.add_argument("--to", metavar="NAME", help="the new leader; default: a healthy voter with the longest log")


def _transfer(arguments: argparse.Namespace) -> int:
    done = call_registry(arguments, lambda client: client.transfer_leadership(arguments.to))
    moved = f"leadership was transferred from {done['from']} to {done['to']} in {done['took_s'] * 1000:.0f} ms"
    return print_result(arguments, done, f"{done['to']} is the leader already" if done["from"] == done["to"] else moved)
