"""`raftreg recover`: begins a new epoch after a majority of the voters was lost."""

from __future__ import annotations

import argparse
from pathlib import Path

from raftreg import stored_peer
from raftreg.cli import new_epoch
from raftreg.cli.connection import DONE, Commands, add_command
from raftreg.cli.restore import restore
from raftreg.offline import init, recovery
from raftreg.offline.init import InitError, PlannedPeer
from raftreg.storage.identity import Identity
from raftreg.stored_peer import Configured

_DESCRIPTION = """\
Begin a new epoch with one surviving voter or a backup, after a majority of the voters was permanently lost. The command
prints what may be lost, and asks before it changes anything. Gateways and other consumers resync automatically.

--from-backup is the same as `raftreg restore`.

The result is a single voter. To create more at once, list all voters with --peer; or add them later with
`raftreg peer add`.
Never start a voter of the old epoch again: its machine can rejoin only with an empty store.
"""
_EXAMPLES = """\
  raftreg recover --from-survivor /srv/registry/a
  raftreg recover --from-backup registry.backup /srv/registry/a
"""


def add(commands: Commands, summary: str) -> None:
    recover = add_command(
        commands,
        "recover",
        summary,
        _recover,
        description=_DESCRIPTION,
        examples=_EXAMPLES,
        connected=False,
    )
    source = recover.add_mutually_exclusive_group(required=True)
    source.add_argument(
        "--from-survivor",
        type=Path,
        metavar="DIR",
        help="directory of the surviving voter with the highest (term, index) in `raftreg peer list --offline`",
    )
    source.add_argument("--from-backup", type=Path, metavar="FILE", help="the backup file to restore")
    recover.add_argument(
        "directory", metavar="DIR", type=Path, nargs="?", help="directory of the peer that gets the backup's state"
    )
    new_epoch.add_options(recover)


def _recover(arguments: argparse.Namespace) -> int:
    if arguments.from_backup is not None:
        if arguments.directory is None:
            raise InitError("--from-backup needs DIR, the directory of the peer that gets the state")
        return restore(arguments, arguments.from_backup, [arguments.directory])
    if arguments.directory is not None:
        raise InitError("DIR is for --from-backup only")
    peers = [init.parse_peer(text) for text in arguments.peer]
    survivor = stored_peer.configured(arguments.from_survivor)
    new_epoch.check(arguments, survivor, peers)
    new_epoch.finish(arguments, survivor, _from_survivor(arguments, survivor, peers), peers)
    return DONE


def _from_survivor(arguments: argparse.Namespace, configured: Configured, peers: list[PlannedPeer]) -> Identity:
    survivor = recovery.read_survivor(configured)
    if recovery.is_begun(survivor, [peer.name for peer in peers]) and arguments.epoch in (
        None,
        survivor.identity.epoch,
    ):
        return new_epoch.resume(arguments, survivor)
    if not arguments.offline:
        recovery.check_peers_stopped(
            configured.settings,
            [address for addresses in survivor.addresses.values() for address in addresses if address],
        )
    print(f"epoch {survivor.identity.epoch} of cluster {survivor.identity.cluster_id} ends here:")
    head = recovery.head_of(survivor)
    losses = recovery.describe_losses(survivor) + recovery.wrong_clock(head.time_us, new_epoch.now_us())
    epoch = new_epoch.announce(
        arguments, [configured], survivor.identity.cluster_id, survivor.identity.epoch, head.next_id
    )
    new_epoch.confirm_end(arguments, survivor.identity.cluster_id, losses)
    return recovery.from_survivor(configured, id_floor=arguments.id_floor, now_us=new_epoch.now_us(), epoch=epoch)
