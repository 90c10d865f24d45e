"""`raftreg rejoin`: creates an empty database for a peer that has lost its own, so that it can catch up again."""

from __future__ import annotations

import argparse

from raftreg import stored_peer
from raftreg.cli.connection import DONE, Commands, add_command, add_peer_config, config_path
from raftreg.offline.rejoin import rejoin

_EXAMPLES = """\
  raftreg rejoin /srv/registry/a                   the disk is new and empty
  raftreg rejoin --replace /srv/registry/a         the store is corrupt or too old
"""


def add(commands: Commands, summary: str) -> None:
    parser = add_command(
        commands,
        "rejoin",
        summary,
        _rejoin,
        description="The peer catches up before it votes again. The other peers must be running. If there is an old "
        "store, --replace moves it aside.",
        examples=_EXAMPLES,
        connected=False,
    )
    add_peer_config(parser)
    parser.add_argument("--replace", action="store_true", help="move the peer's old store (its database) aside first")


def _rejoin(arguments: argparse.Namespace) -> int:
    configured = stored_peer.configured(config_path(arguments))
    settings = configured.settings
    cluster_id, aside = rejoin(configured, replace=arguments.replace)
    if aside is not None:
        print(f"the old store was moved to {aside}; delete it when {settings.name} has caught up")
    serve = f"raftreg serve{' --observer' if settings.observer else ''} {settings.data_dir}"
    print(f"{settings.name} has an empty store of cluster {cluster_id}; start it with: {serve}")
    return DONE
