"""The rule for commands that can't be undone: they show what will be lost, and then need a confirmation or `--yes`.

Such a command calls `declare_irreversible` on its parser, and `confirm` before its first change. If nothing would be
lost, it asks nothing.
"""

from __future__ import annotations

import argparse
import sys
from contextlib import redirect_stdout
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from raftreg.service.printing import PlainTable


class NotConfirmed(RuntimeError):
    """The user has not accepted a loss, so the command ends with status 1 and has changed nothing."""


def declare_irreversible(parser: argparse.ArgumentParser) -> None:
    """Declare that a command can lose something permanently, and give it the option `--yes`."""
    parser.add_argument("--yes", action="store_true", help="accept what will be lost, without being asked")
    parser.set_defaults(is_irreversible=True)


def confirm(arguments: argparse.Namespace, *losses: PlainTable | str | None, answer: str = "yes") -> None:
    """Show the tables and lines in `losses` on standard error, and return once the user has accepted them.

    The user gives `--yes`, or types `answer` at a terminal; otherwise this raises NotConfirmed. Without losses other
    than None, it returns at once. It blocks, so call it outside an event loop.
    """
    from raftreg.service.printing import print_parts  # `--help` imports this module, and needs no tables

    if all(loss is None for loss in losses):
        return
    sys.stdout.flush()
    with redirect_stdout(sys.stderr):
        print_parts(*losses)
    if arguments.yes:
        return
    if not sys.stdin.isatty():
        raise NotConfirmed("nothing was changed: this can't be undone, so repeat the command with --yes to accept it")
    print(f"This can't be undone. Type {answer} to continue: ", end="", file=sys.stderr, flush=True)
    try:
        typed = sys.stdin.readline()
    except KeyboardInterrupt:
        typed = ""
    if not typed:  # Ctrl-C and Ctrl-D leave the cursor after the question
        print(file=sys.stderr)
    if typed.strip() != answer:
        raise NotConfirmed(f"nothing was changed: the answer was not {answer}")
