"""Runs a `zonegw` command, and turns its errors into a message and an exit status."""

import argparse
import sys

import lmdb

from raftreg.service.causes import cause_of
from raftreg.service.command_line.parsers import FAILED, WRONG_USAGE
from zonegw.database.store import DamagedRow, DamagedTable
from zonegw.errors import ConfigError, DiskDamaged

_CORRUPTION_ADVICE = (
    "Check the disk. If this gateway's store is corrupt, move it away: the gateway then begins with an empty one, and "
    "the writes that it had not sent to the registry are lost"
)


def run(arguments: argparse.Namespace) -> int:
    """Run the parsed command, and return its exit status."""
    try:
        return int(arguments.run(arguments))
    except ConfigError as error:
        print(*(f"zonegw: {problem}" for problem in error.problems), sep="\n", file=sys.stderr)
        return WRONG_USAGE
    except KeyboardInterrupt:
        return FAILED
    except OSError as error:
        print(f"zonegw: {cause_of(error)}", file=sys.stderr)
        return FAILED
    except (RuntimeError, DiskDamaged) as error:
        print(f"zonegw: {error}", file=sys.stderr)
        return FAILED
    except (lmdb.Error, DamagedRow, DamagedTable) as error:
        print(f"zonegw: {error}. {_CORRUPTION_ADVICE}", file=sys.stderr)
        return FAILED
