"""The options that the verbs of `zonegw server` share, and the parsers of their values."""

from __future__ import annotations

import argparse
import re
import sys
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING
from uuid import UUID

from raftreg.service import handwritten_files, human_values, mistakes
from zonegw.cli.connection import Commands, add_login, local_images_ca
from zonegw.servers.log import logging_to_stderr

if TYPE_CHECKING:
    from zonegw.servers.adapters.cloud import Cloud
    from zonegw.servers.restore.options import NameMap, RestoreOptions

_UUID = re.compile("[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.IGNORECASE)


def add_verb(verbs: Commands, name: str, text: str, run: Callable[[argparse.Namespace], int]) -> Callable[..., object]:
    """Add a `zonegw server` subcommand with the shared options, and return its `add_argument` method.

    There is no `--config`: these commands need no zonegw.toml, and run on any machine that reaches the zone's APIs.
    """
    parser: argparse.ArgumentParser = verbs.add_parser(name, help=text, description=f"{text[0].upper()}{text[1:]}.")

    def run_with_log(arguments: argparse.Namespace) -> int:
        with logging_to_stderr(name, debug=arguments.debug):
            return run(arguments)

    parser.set_defaults(run=run_with_log)
    login = parser.add_argument_group("login").add_argument
    add_login(login)
    login(
        "--role",
        default="member",
        help="the role that the logged-in user needs in the servers' projects; granted if missing; default: member",
    )
    add = parser.add_argument
    add("--json", action="store_true", help="print one JSON document")
    add("--debug", action="store_true", help="also log read requests and tracebacks; never tokens or request bodies")
    return add


def add_selection(add: Callable[..., object]) -> None:
    """Add the options of a verb that works on many servers."""
    add("servers", nargs="*", metavar="SERVER", help="a server's name or ID; default: all servers")
    add("--project", action="append", default=[], help="only the servers of this project (name or ID); may be repeated")
    text = "skip the servers of this project, such as Octavia's, unless given as SERVER; may be repeated"
    add("--exclude-project", action="append", default=[], metavar="PROJECT", help=text)
    add("--parallel", default=16, type=parse_count, metavar="N", help="servers to process concurrently; default: 16")


def add_one(add: Callable[..., object], noun: str, *, from_any_zone: bool = True) -> None:
    """Add the options of a verb that works on one server or volume."""
    add("name", type=_parse_name_or_id, metavar=noun.upper(), help=f"the {noun}'s name or ID")
    add("--project", help=f"the {noun}'s project (name or ID), if its name is not unique")
    if from_any_zone:
        add("--from", dest="zone", metavar="ZONE", help="the zone in which the backups were made; default: this zone")


def add_point(add: Callable[..., object]) -> None:
    text = "take exactly this recovery point, or fail; `zonegw server points` lists the IDs"
    add("--point", type=parse_point, metavar="ID", help=text)


def options_for_one(arguments: argparse.Namespace, cloud: Cloud) -> RestoreOptions:
    """Return the options that `add_one` has added, with --at and --point if the verb has them."""
    from zonegw.servers.restore.options import RestoreOptions

    return RestoreOptions(
        zone=getattr(arguments, "zone", None) or cloud.zone,
        servers=[arguments.name],
        projects=[cloud.keystone.resolve_project(arguments.project)] if arguments.project else [],
        at_s=getattr(arguments, "at", None),
        point=getattr(arguments, "point", None),
    )


def read_names(file: Path | None) -> NameMap:
    """Read the file of --map, if one is given, and print its warnings."""
    from zonegw.servers.restore.options import NameMap, read_map

    with mistakes.collected(lambda sentence: print(f"zonegw: warning: {sentence}", file=sys.stderr)):
        return read_map(file) if file else NameMap()


def parse_name(text: str) -> str:
    if not (0 < len(text.strip()) <= 255 and text.isprintable() and max(text) <= "\uffff"):
        raise argparse.ArgumentTypeError(f"{text!r:.60} is not a name of 1 to 255 printable characters, without emoji")
    return text.strip()


def _parse_name_or_id(text: str) -> str:
    return text.lower() if _UUID.fullmatch(text) else text


def parse_count(text: str) -> int:
    if not re.fullmatch(r"[1-9]\d{0,5}", text, re.ASCII):
        raise argparse.ArgumentTypeError(f"{text!r:.40} is not a number from 1 to 999999")
    return int(text)


def parse_word(text: str) -> str:
    if not re.fullmatch(r"[\w-]{1,32}", text, re.ASCII):
        raise argparse.ArgumentTypeError(f"{text!r:.40} is not a word of up to 32 letters, digits and dashes")
    return text


def parse_pair(text: str) -> tuple[str, str]:
    key, equals, value = text.partition("=")
    if not (key and equals):
        raise argparse.ArgumentTypeError(f"{text!r:.60} is not KEY=VALUE")
    return key, value


def parse_duration(text: str) -> int:
    try:
        return human_values.duration_s(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def parse_expiry(text: str) -> int:
    seconds = parse_duration(text)
    if seconds and handwritten_files.plain(text).strip().isdigit():
        raise argparse.ArgumentTypeError(f"{text!r} needs a unit, as in {seconds}d")
    if re.fullmatch(r"\d+ *m", handwritten_files.plain(text).strip().lower()):
        raise argparse.ArgumentTypeError(f"{text!r} may mean minutes or months: write days, as in 30d")
    return seconds


def parse_timeout(text: str) -> int:
    if not (seconds := parse_duration(text)):
        raise argparse.ArgumentTypeError("the time limit must not be 0: give a time like 30m or 1d")
    return seconds


def parse_time(text: str) -> float:
    if _UUID.fullmatch(text):
        raise argparse.ArgumentTypeError("this is an ID, not a time: give it with --point")
    with suppress(ValueError, OverflowError):
        time = datetime.fromisoformat(re.sub(r" ?(UTC|Z)$", "Z", handwritten_files.plain(text).strip().upper()))
        if time.tzinfo is not None:
            return time.timestamp()
    raise argparse.ArgumentTypeError(f"{text!r:.60} is not a time with its time zone, like 2026-01-31T12:00Z")


def parse_point(text: str) -> str:
    with suppress(ValueError):
        return str(UUID(handwritten_files.plain(text).strip()))
    raise argparse.ArgumentTypeError(f"{text!r:.60} is not the whole ID of a recovery point; a time belongs to --at")


def parse_pattern(text: str) -> re.Pattern[str]:
    try:
        return re.compile(text, re.MULTILINE)
    except re.error as error:
        raise argparse.ArgumentTypeError(f"{text!r:.60} is not a regular expression: {error}") from None


def log_in(arguments: argparse.Namespace) -> Cloud:
    from zonegw.openstack_client.login import session_of
    from zonegw.servers.adapters.cloud import Cloud

    session, region = session_of(arguments.os_cloud, arguments.os_region_name, arguments.os_cacert)
    return Cloud(session, region, arguments.role, local_images_ca(arguments))
