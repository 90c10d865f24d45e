"""`zonegw config keys`: describes every key of zonegw.toml."""

import argparse

from raftreg.service.settings import literal
from raftreg.service.settings_text import Section, reference, sections_of
from zonegw.cli.connection import Commands
from zonegw.config.gateway import Config
from zonegw.config.quotas import ProjectQuotas
from zonegw.config.stores import TYPES
from zonegw.errors import ConfigError

_EXAMPLES = """\
  zonegw config keys
  zonegw config keys cache
"""


def add(verbs: Commands) -> None:
    text = "describe the keys of zonegw.toml, with types and defaults"
    command = verbs.add_parser("keys", help=text, description=f"{text.capitalize()}.", examples=_EXAMPLES)
    command.add_argument("part", metavar="PART", nargs="?", default="", help="only keys whose full name contains this")
    command.set_defaults(run=_keys)


def sections() -> list[Section]:
    """Return the documentation of all tables of zonegw.toml, with one `[[stores]]` section for each type of data
    store.
    """
    found = sections_of(Config) + sections_of(ProjectQuotas, "quotas.projects.PROJECT", "Quotas of one project.")
    for name, kind in TYPES.items():
        found += sections_of(kind, "[stores]", f"With `type = {literal(name)}`. {kind.__doc__}")
    return found


def _keys(arguments: argparse.Namespace) -> int:
    if not (text := reference(sections(), arguments.part)):
        raise ConfigError(f"no key contains {arguments.part!r}; `zonegw config keys` lists all")
    print(text)
    return 0
