"""`raftreg config keys`: describes every key of raftreg.toml."""

from __future__ import annotations

import argparse
from dataclasses import replace

from raftreg.cli.connection import DONE, Commands, WrongUsage, add_command
from raftreg.config import PeerConfig
from raftreg.service.settings_text import Section, reference, sections_of

_EXAMPLES = """\
  raftreg config keys
  raftreg config keys snapshot
"""


def add(verbs: Commands) -> None:
    text = "describe the keys of raftreg.toml, with types and defaults"
    command = add_command(verbs, "keys", text, _keys, examples=_EXAMPLES, connected=False)
    command.add_argument("part", metavar="PART", nargs="?", default="", help="only keys whose full name contains this")


def sections() -> list[Section]:
    """Return the reference documentation of raftreg.toml, with one section for each TOML table."""
    top, *others = sections_of(PeerConfig)
    # `raftreg.config.load` supplies this default.
    entries = [
        replace(entry, required=False, default='"."') if entry.name == "data_dir" else entry for entry in top.entries
    ]
    return [replace(top, entries=entries), *others]


def _keys(arguments: argparse.Namespace) -> int:
    if not (text := reference(sections(), arguments.part)):
        raise WrongUsage(f"no key contains {arguments.part!r}; `raftreg config keys` lists all")
    print(text)
    return DONE
