"""Prints a command's result: as JSON for programs, or as tables and lines for people."""

import argparse
import sys
from collections.abc import Callable, Sequence
from typing import Any

from raftreg.service.command_line.parsers import AT_RISK, DONE
from raftreg.service.printing import PlainTable, print_parts


def print_result(
    print_json: Callable[[Any], None], arguments: argparse.Namespace, document: Any, *parts: PlainTable | str | None
) -> int:
    """Print `document` with --json, in the program's style; otherwise the tables and lines in `parts` that are not
    None. Returns DONE.
    """
    if arguments.json:
        print_json(document)
    else:
        print_parts(*parts)
    return DONE


def add_check(parser: argparse.ArgumentParser) -> None:
    """Add the option `--check` to a status command; see `report_check`."""
    parser.add_argument("--check", action="store_true", help="exit with status 5 if something needs attention")


def report_check(program: str, findings: Sequence[str]) -> int:
    """Print what needs attention in one line on standard error, and return the exit status of `status --check`."""
    if not findings:
        return DONE
    sys.stdout.flush()
    print(f"{program}: needs attention: {'; '.join(findings)}", file=sys.stderr)
    return AT_RISK
