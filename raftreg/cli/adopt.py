"""`raftreg adopt`: accepts a voter's directory that was moved to another disk or machine."""

from __future__ import annotations

import argparse

from raftreg import stored_peer
from raftreg.cli.connection import DONE, Commands, add_command, add_peer_config, config_path
from raftreg.offline import copied_directory

_DESCRIPTION = """\
Accept a stopped voter's directory that was moved to another disk or machine.

A voter can't tell a moved directory from an old copy. It therefore catches up from the other voters before it votes
again, and needs this command only if it is the sole voter, or if a majority was moved at once.

Never run it for a copy that is older than the peer's last run: the registry would issue the same IDs again. Run
`raftreg recover --from-survivor` instead, which is always safe.
"""
_EXAMPLES = """\
  raftreg adopt /srv/registry/a
"""


def add(commands: Commands, summary: str) -> None:
    parser = add_command(
        commands, "adopt", summary, _adopt, description=_DESCRIPTION, examples=_EXAMPLES, connected=False
    )
    add_peer_config(parser)


def _adopt(arguments: argparse.Namespace) -> int:
    settings = stored_peer.configured(config_path(arguments)).settings
    if copied_directory.adopt(settings):
        print(f"{settings.name} now takes {settings.data_dir} for its own directory; never start the former one again")
    else:
        print(f"{settings.data_dir} doesn't count as a copy; nothing was changed")
    return DONE
