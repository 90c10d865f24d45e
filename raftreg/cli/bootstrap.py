"""`raftreg bootstrap`: requests that peers without data begin a new registry, once."""

from __future__ import annotations

import argparse

from raftreg import stored_peer
from raftreg.cli.connection import DONE, Commands, add_command, add_peer_config, config_path
from raftreg.offline import declared

_DESCRIPTION = """\
Request that peers without data begin a new, empty registry. The request counts once, and expires after a day.

Run it for the first installation only, for each peer whose directory you have copied from that of `raftreg init`. With
static membership, run it only at the peer whose name sorts first; that peer may be running or stopped.
Never run it for a registry that has had data: it would issue the same IDs again. Mount the peers' volumes instead, or
run `raftreg restore`.
"""
_EXAMPLES = """\
  raftreg bootstrap /srv/registry/a
  kubectl exec hub-registry-0 -- raftreg bootstrap
"""


def add(commands: Commands, summary: str) -> None:
    parser = add_command(
        commands, "bootstrap", summary, _bootstrap, description=_DESCRIPTION, examples=_EXAMPLES, connected=False
    )
    add_peer_config(parser)


def _bootstrap(arguments: argparse.Namespace) -> int:
    configured = stored_peer.configured(config_path(arguments))
    name = configured.settings.name
    if declared.request_bootstrap(configured):
        print(f"{name} may begin a new registry once, within a day")
    else:
        print(f"{name} belongs to a registry already; nothing was changed")
    return DONE
