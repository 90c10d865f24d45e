"""Shared code of the `raftreg` subcommands: argument parsing, connecting to the registry, and printing results."""

from __future__ import annotations

import argparse
import asyncio
import datetime
import functools
import json
import os
import shlex
import sys
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, TypeVar

from raftreg import config, errors
from raftreg.client.client import Client
from raftreg.client.configured import CONFIG_VARIABLE
from raftreg.config import ConfigError
from raftreg.protocol import wire
from raftreg.service import human_values
from raftreg.service.command_line import parsers, results
from raftreg.service.command_line.parsers import AT_RISK as AT_RISK
from raftreg.service.command_line.parsers import CURSOR_GONE as CURSOR_GONE
from raftreg.service.command_line.parsers import DONE as DONE
from raftreg.service.command_line.parsers import FAILED as FAILED
from raftreg.service.command_line.parsers import OUTCOME_UNKNOWN as OUTCOME_UNKNOWN
from raftreg.service.command_line.parsers import WRONG_USAGE as WRONG_USAGE
from raftreg.service.command_line.parsers import Commands as Commands
from raftreg.service.command_line.parsers import add_noun as add_noun
from raftreg.service.printing import PlainTable, printable
from raftreg.service.wait_reason import wait_reason

Answer = TypeVar("Answer")
UNREACHABLE_ADVICE = (
    "if the registry is not running, start each peer with `raftreg serve DIR`, where DIR is the peer's directory; "
    "if the peers have other addresses now, name one with --endpoint"
)


class WrongUsage(Exception):
    """An error in the arguments or input of a command, which then exits with status 2."""


def add_command(
    commands: Commands,
    name: str,
    help_text: str,
    run: parsers.Run,
    *,
    description: str | None = None,
    examples: str | None = None,
    connected: bool = True,
) -> argparse.ArgumentParser:
    """Add a subcommand that calls `run`, and return its parser.

    A subcommand in a group (`add_noun`) needs no `examples`. `connected` adds the options for connecting to the
    registry. A single-line `description` follows `help_text` in the command's help; a multi-line one replaces it.
    """
    if description is None or "\n" not in description:
        description = f"{parsers.as_sentence(help_text)} {description or ''}".rstrip()
    parser = parsers.add_command(commands, name, help_text, run, description=description, examples=examples)
    if connected:
        add_connection(parser)
    return parser


def add_key(parser: argparse.ArgumentParser, default: str = "a new key") -> None:
    parser.add_argument(
        "--key", help=f"idempotency key, to repeat a write whose outcome is unknown; default: {default}"
    )


def pair(text: str) -> tuple[str, str]:
    """Parse NAME=VALUE, for argparse."""
    name, equals, value = text.partition("=")
    if not equals or not name:
        raise argparse.ArgumentTypeError(f"{text!r} must be NAME=VALUE")
    return name, value


def count(text: str) -> int:
    """Parse a whole number of 1 or more, for argparse."""
    if not (text.isascii() and text.isdecimal() and 0 < int(text[:17]) < 2**53):
        raise argparse.ArgumentTypeError(f"{text!r} must be a whole number of 1 or more")
    return int(text)


UNITS_S = {"": 1, "s": 1, "m": 60, "h": 3600, "d": 86_400}


def duration_s(text: str) -> int:
    """Parse a duration such as 90, 15m, 7d or "2 weeks" into seconds, for argparse."""
    try:
        return human_values.duration_s(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def add_peer_config(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("directory", metavar="DIR", type=Path, nargs="?", help=f"the directory with {config.FILE_NAME}")
    parser.add_argument(
        "--config", type=Path, metavar="FILE", help=f"the configuration, instead of DIR; default ${CONFIG_VARIABLE}"
    )


def add_connection(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--config",
        type=Path,
        metavar="PATH",
        help=f"a peer's configuration, or the cluster's directory; default ${CONFIG_VARIABLE}",
    )
    parser.add_argument(
        "--endpoint",
        action="append",
        default=[],
        metavar="URL",
        help="a peer's API, instead of those in --config; may be repeated",
    )
    parser.add_argument("--tls", type=Path, metavar="DIR", help="the directory with ca.pem, cert.pem and key.pem")
    parser.add_argument("--json", action="store_true", help="print JSON")


def _named_config(arguments: argparse.Namespace) -> Path | None:
    named = [path for path in (getattr(arguments, "directory", None), arguments.config) if path is not None]
    if len(named) > 1:
        raise ConfigError("use either DIR or --config, not both")
    return Path(named[0]) if named else None


def config_path(arguments: argparse.Namespace) -> Path:
    """Return the configuration's path from DIR, --config or $RAFTREG_CONFIG. Raises ConfigError."""
    if (named := _named_config(arguments)) is not None:
        return named
    if CONFIG_VARIABLE in os.environ:
        return Path(os.environ[CONFIG_VARIABLE])
    raise ConfigError(f"there is no configuration: set --config or ${CONFIG_VARIABLE}")


def client(arguments: argparse.Namespace) -> Client:
    """Create a registry client from --endpoint and --tls, with defaults from the configuration. Raises ConfigError."""
    return Client.from_config(_named_config(arguments), endpoints=arguments.endpoint, tls=arguments.tls, adaptive=True)


def call_registry(arguments: argparse.Namespace, question: Callable[[Client], Awaitable[Answer]]) -> Answer:
    """Run the coroutine function `question` with a new registry client in a new event loop, and return its result."""

    async def asking() -> Answer:
        async with client(arguments) as registry:
            return await question(registry)

    return asyncio.run(asking())


def advise_if_unreachable(arguments: argparse.Namespace, responses: Mapping[str, object]) -> None:
    """Print how to start the registry if `responses` shows that no peer could be reached. Silent with --json."""
    if not arguments.json and all(isinstance(response, errors.Unreachable) for response in responses.values()):
        print(f"raftreg: no peer can be reached; {_describe_wait(arguments) or UNREACHABLE_ADVICE}", file=sys.stderr)


def _describe_wait(arguments: argparse.Namespace) -> str | None:
    """Return why a peer of this machine waits to bootstrap or join the cluster, or None if none does."""
    from raftreg import stored_peer  # loads LMDB, which would slow down the start of every command

    with suppress(ConfigError, OSError):
        for peer in stored_peer.load_peers(config_path(arguments)):
            if reason := wait_reason(peer.settings.data_dir):
                return f"{peer.settings.name} waits: {reason}"
    return None


def print_json(value: Any) -> None:
    text = wire.to_json(value).decode()
    if (sys.stdout.encoding or "utf-8").lower() != "utf-8":
        text = json.dumps(json.loads(text))  # escapes the non-ASCII characters, which that encoding may lack
    sys.stdout.write(f"{text}\n")


print_result = functools.partial(results.print_result, print_json)


def print_warnings(warnings: Iterable[str]) -> None:
    for warning in warnings:
        print(f"warning: {warning}", file=sys.stderr)


def quoted(text: str) -> str:
    """Quote a user-supplied string for display as one shell word, or escape it if it has unprintable characters."""
    return shlex.quote(text) if text.isprintable() else ascii(text)


def more_line(option: str, following: int | str | None) -> str | None:
    """Return the hint that shows the option for the next page of a listing, or None on the last page."""
    return None if following is None else f"more: {option} {following}"


def rows_table(columns: Sequence[str], rows: Iterable[Mapping[str, Any]]) -> PlainTable:
    """Build a table that shows the fields named in `columns` for each row."""
    table = PlainTable(*(column.replace("_", " ") for column in columns))
    for row in rows:
        table.add_row(*(format_cell(row[column]) for column in columns))
    return table


def fields_table(row: Mapping[str, Any]) -> PlainTable:
    """Return a table with a line for each field of a row."""
    table = PlainTable(show_header=False)
    for name, value in row.items():
        table.add_row(name, format_cell(value))
    return table


def format_cell(value: Any) -> str:
    """Format a value for a table cell: None as empty, lists and dictionaries as JSON, and bytes as hexadecimal."""
    if value is None:
        return ""
    if isinstance(value, dict | list):
        # `json.dumps` adds spaces, at which the table can wrap a long value.
        return printable(json.dumps(json.loads(wire.to_json(value)), ensure_ascii=False))
    return value.hex() if isinstance(value, bytes) else printable(str(value))


def format_time(time_us: int) -> str:
    """Format a time of the registry, which is in microseconds since 1970, in UTC."""
    return datetime.datetime.fromtimestamp(time_us / 1e6, datetime.UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
