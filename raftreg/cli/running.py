"""Runs a `raftreg` command, and turns its errors into a message and an exit status."""

import argparse
import os
import sys

import lmdb

from raftreg import errors
from raftreg.cli.connection import CURSOR_GONE, FAILED, OUTCOME_UNKNOWN, UNREACHABLE_ADVICE, WRONG_USAGE, WrongUsage
from raftreg.config import ConfigError
from raftreg.offline.errors import InitError
from raftreg.service.causes import cause_of
from raftreg.service.command_line.confirmation import NotConfirmed
from raftreg.storage.errors import StoreError


def run(arguments: argparse.Namespace) -> int:
    """Run the parsed command, and return its exit status."""
    try:
        return int(arguments.run(arguments))
    except (ConfigError, InitError, NotConfirmed, StoreError, lmdb.Error) as error:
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
