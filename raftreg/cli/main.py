"""The entry point of the `raftreg` command. Each name in `_COMMANDS` is a module whose `add` registers a subcommand."""

from __future__ import annotations

import argparse
import importlib
import importlib.metadata
import io
import os
import sys
from collections.abc import Sequence

import lmdb

from raftreg import errors
from raftreg.cli.connection import (
    CURSOR_GONE,
    DONE,
    FAILED,
    OUTCOME_UNKNOWN,
    UNREACHABLE_ADVICE,
    WRONG_USAGE,
    WrongUsage,
    add_command,
    help_options,
)
from raftreg.config import ConfigError
from raftreg.offline.init import InitError
from raftreg.service.causes import cause_of
from raftreg.service.printing import CommandParser, grouped_help, parse_command_line
from raftreg.storage.errors import StoreError

_EXAMPLES = """\
  raftreg init /srv/registry                       a single peer on this machine
  raftreg serve /srv/registry
  raftreg init /srv/registry --peer a=10.0.0.1:9590,10.0.0.1:9591 --peer b=10.0.0.2:9590,10.0.0.2:9591 \\
      --peer c=10.0.0.3:9590,10.0.0.3:9591
                                                   then copy /srv/registry/a to 10.0.0.1, and so on
  raftreg observer add /srv/registry ams=192.0.2.7:9591
                                                   then copy /srv/registry/ams there, and start it with
  raftreg serve --observer /srv/registry/ams
  raftreg gateway add fra-1 --zone fra --config /srv/registry
                                                   prints the command for the gateway's machine
  raftreg status --config /srv/registry
  export RAFTREG_CONFIG=/srv/registry              instead of --config with every command
  raftreg server list                              which servers are recoverable after a zone loss
  raftreg id allocate
  raftreg image list --limit 20
  raftreg change tail --json
"""
_COMMANDS = (
    "init",
    "serve",
    "join",
    "rejoin",
    "status",
    "peer",
    "backup",
    "restore",
    "recover",
    "leader",
    "observer",
    "verify",
    "digest",
    "certificate",
    "image",
    "id",
    "block",
    "project",
    "metadef",
    "zone",
    "session",
    "change",
    "compact",
    "rule",
    "server",
    "level",
    "gateway",
    "config",
    "console",
)


def main(argv: Sequence[str] | None = None) -> int:
    """Run one command and return the exit status."""
    os.umask(0o077)  # configurations, keys, state and backups are for this user only
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="backslashreplace")  # names may have characters that this terminal lacks
    argv = sys.argv[1:] if argv is None else argv
    arguments = parse_command_line(parser(argv[0] if argv else None), argv)
    try:
        return int(arguments.run(arguments))
    except (ConfigError, InitError, StoreError, lmdb.Error) as error:
        return _fail(str(error))
    except OSError as error:
        return _fail(cause_of(error))
    except UnicodeEncodeError as error:
        return _fail(f"{os.fsencode(str(error.object))!r} is not UTF-8: use another name")
    except WrongUsage as error:
        return _fail(str(error), WRONG_USAGE)
    except errors.RegistryError as error:
        return _report_registry_error(error, takes_key="key" in arguments)
    except KeyboardInterrupt:
        return FAILED


def _fail(message: str, status: int = FAILED) -> int:
    print(f"raftreg: {message}", file=sys.stderr)
    return status


def _report_registry_error(error: errors.RegistryError, *, takes_key: bool) -> int:
    message = f"{error.message} [{error.code}]"
    if isinstance(error, errors.Unreachable):
        message += f"; {UNREACHABLE_ADVICE}"
    if error.definite:
        return _fail(message, CURSOR_GONE if isinstance(error, errors.Gone) else FAILED)
    key = error.details.get("key") if takes_key else None
    return _fail(f"{message}; repeat it with --key {key}" if key else message, OUTCOME_UNKNOWN)


def parser(chosen: str | None = None) -> argparse.ArgumentParser:
    """Build the argument parser. If `chosen` names a command, only its module is imported, for a faster start."""
    top = argparse.ArgumentParser(
        prog="raftreg",
        description="A Raft-replicated registry of images and monotonic IDs for OpenStack clouds.",
        **help_options(_EXAMPLES),
    )
    top.add_argument("--version", action="version", version=_version_line())
    top.formatter_class = grouped_help(
        repair=("rejoin", "restore", "recover", "leader", "verify", "compact"),
        debugging=("digest", "session", "change", "version"),
    )
    commands = top.add_subparsers(title="commands", metavar="COMMAND", required=True, parser_class=CommandParser)
    for name in (chosen,) if chosen in _COMMANDS else _COMMANDS:
        importlib.import_module(f"raftreg.cli.{name}").add(commands)
    add_command(commands, "version", "print the version", _version, examples="  raftreg version\n", connected=False)
    return top


def _version(_arguments: argparse.Namespace) -> int:
    print(_version_line())
    return DONE


def _version_line() -> str:
    return f"raftreg {importlib.metadata.version('raftreg')}"


if __name__ == "__main__":
    sys.exit(main())
