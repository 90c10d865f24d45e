"""`raftreg join`: creates the directory of a new peer on its machine."""

from __future__ import annotations

import argparse
import asyncio
from pathlib import Path

from raftreg.cli.connection import DONE, Commands, add_command
from raftreg.offline import joining
from raftreg.service.handwritten_files import input_lines
from raftreg.storage.directories import CLAIM_FILE

_EXAMPLES = """\
  raftreg join TOKEN /srv/registry/d
"""


def add(commands: Commands, summary: str) -> None:
    parser = add_command(
        commands,
        "join",
        summary,
        _join,
        description="One of the voters must be running. `raftreg serve DIR` then starts the peer.",
        examples=_EXAMPLES,
        connected=False,
    )
    parser.add_argument(
        "token",
        metavar="TOKEN",
        help="the token from `raftreg peer add`; - reads it from standard input, so that `ps` doesn't show it",
    )
    parser.add_argument("directory", metavar="DIR", type=Path, help="where to write the peer's files")


def _join(arguments: argparse.Namespace) -> int:
    token = next(input_lines()).strip() if arguments.token == "-" else arguments.token
    if not (arguments.directory / CLAIM_FILE).exists():  # a mistyped directory must not use the token up
        joining.check_vacant(arguments.directory)
    invitation = asyncio.run(joining.fetch(token, joining.Invitation, "raftreg peer add", arguments.directory))
    settings = joining.make_peer(arguments.directory, invitation)
    print(f"{settings.name} is in {arguments.directory}; start it with: raftreg serve {arguments.directory}")
    return DONE
