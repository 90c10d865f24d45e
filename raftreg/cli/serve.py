"""`raftreg serve`: runs a peer."""

from __future__ import annotations

import argparse

from raftreg import config
from raftreg.cli.connection import Commands, WrongUsage, add_command, add_peer_config, config_path
from raftreg.config import ConfigError
from raftreg.service import logs, mistakes

_EXAMPLES = """\
  raftreg serve /srv/registry/a
  raftreg serve --observer /srv/registry/ams
"""


def add(commands: Commands, summary: str) -> None:
    parser = add_command(commands, "serve", summary, _serve, examples=_EXAMPLES, connected=False)
    add_peer_config(parser)
    parser.add_argument(
        "--observer", action="store_true", help="run an observer (a read replica); required for an observer's directory"
    )
    logs.add_options(parser)


def _serve(arguments: argparse.Namespace) -> int:
    try:
        with mistakes.collected() as warnings:
            settings = config.load(config_path(arguments))
    except ConfigError as error:
        # Its exit status tells a service manager that another start would fail too.
        raise WrongUsage(str(error)) from error
    if settings.observer != arguments.observer:
        raise WrongUsage(_wrong_role(settings))
    logs.set_up(logs.with_options(settings.log, arguments), settings.name)
    mistakes.log(*warnings)
    # Imported late: `raftreg --help` loads this module, and should not load the event loop and Raft.
    from raftreg.main import run

    return run(settings)


def _wrong_role(settings: config.PeerConfig) -> str:
    if settings.observer:
        return f"{settings.name} is an observer; start it with: raftreg serve --observer {settings.data_dir}"
    return f"{settings.name} is a voter; start it with: raftreg serve {settings.data_dir}"
