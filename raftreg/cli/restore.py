"""`raftreg restore`: starts a cluster from a backup, in a new epoch."""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from pathlib import Path

from raftreg import stored_peer
from raftreg.backup.file import Backup
from raftreg.cli import new_epoch
from raftreg.cli.backup import verdict, verify_backup
from raftreg.cli.connection import DONE, Commands, add_command
from raftreg.cli.progress import bar
from raftreg.offline import init, recovery
from raftreg.offline.init import InitError
from raftreg.storage.identity import Identity, store_path
from raftreg.stored_peer import Configured

_DESCRIPTION = """\
Begin a new epoch of a cluster with the state of a backup. Each DIR is a peer's directory with its configuration and
certificates, and without a store. The first one gets the state; the others get empty stores and catch up. For voters on
other machines, list all voters with --peer, including those in DIR. The command creates their directories if ca.key is
next to the first DIR, and prints what to run on each machine.

Writes that the registry acknowledged after the backup are lost, except those that gateways can send again. The command
prints this and asks before it changes anything. IDs continue above those of all earlier epochs, or at
--id-floor. Peers of older epochs can't join; gateways and other consumers resync automatically. If the command is
interrupted, run it again.
"""

_EXAMPLES = """\
  raftreg backup verify /backup/registry.backup
  raftreg restore /backup/registry.backup /srv/registry/a                     a single voter
  raftreg restore /backup/registry.backup /srv/registry/a /srv/registry/b /srv/registry/c
  raftreg restore /backup/registry.backup /srv/registry/a --peer a=10.0.0.1:9590,10.0.0.1:9591 \\
      --peer b=10.0.0.2:9590,10.0.0.2:9591 --peer c=10.0.0.3:9590,10.0.0.3:9591
"""


def add(commands: Commands, summary: str) -> None:
    parser = add_command(
        commands,
        "restore",
        summary,
        lambda arguments: restore(arguments, arguments.file, arguments.directories),
        description=_DESCRIPTION,
        examples=_EXAMPLES,
        connected=False,
    )
    parser.add_argument("file", metavar="FILE", type=Path, help="the backup file to restore")
    parser.add_argument(
        "directories", metavar="DIR", type=Path, nargs="+", help="directory of a peer without a store (its database)"
    )
    new_epoch.add_options(parser)


def restore(arguments: argparse.Namespace, file: Path, directories: Sequence[Path]) -> int:
    """Restore a backup, for `restore` and `recover --from-backup`.

    Raises InitError, BackupError, StoreError, ConfigError.
    """
    first, *others = (stored_peer.configured(directory) for directory in directories)
    _check_directories(first, others)
    peers = [init.parse_peer(text) for text in arguments.peer]
    if not peers and others:
        peers = [recovery.planned(configured.settings) for configured in (first, *others)]
    new_epoch.check(arguments, first, peers)
    for configured in others:
        if configured.settings.name not in {peer.name for peer in peers}:
            raise InitError(
                f"--peer must also list {configured.settings.name}, whose directory is {configured.file.parent}"
            )
    identity = _restore_first_peer(arguments, first, others, file, [peer.name for peer in peers])
    new_epoch.finish(arguments, first, identity, peers, others)
    return DONE


def _check_directories(first: Configured, others: Sequence[Configured]) -> None:
    seen: dict[str, Path] = {}
    for configured in (first, *others):
        name = configured.settings.name
        directory = configured.file.parent
        if configured.settings.observer:
            raise InitError(
                f"{directory} belongs to an observer: restore the voters first, then put their addresses into its "
                "configuration and run `raftreg rejoin --replace` there"
            )
        if name in seen:
            raise InitError(f"{seen[name]} and {directory} both belong to peer {name}; use one of them")
        seen[name] = directory
        if configured.settings.tls.ca.read_bytes() != first.settings.tls.ca.read_bytes():
            raise InitError(f"the certificates in {directory} and {first.file.parent} are from different clusters")


def _restore_first_peer(
    arguments: argparse.Namespace, first: Configured, others: Sequence[Configured], file: Path, voters: Sequence[str]
) -> Identity:
    """Create the first peer's database from the backup, unless an earlier run has done so; return its identity."""
    if first.has_store:
        stored = stored_peer.read(first)
        if recovery.is_begun(stored, voters) and not stored_peer.in_use(first.settings.data_dir):
            with Backup(file) as backup:
                is_same = recovery.is_from(stored, backup.label, arguments.epoch)
            if is_same:
                return new_epoch.resume(arguments, stored)
    for peer in (first, *others):
        if peer.has_store and stored_peer.in_use(peer.settings.data_dir):
            raise InitError(f"peer {peer.settings.name} is running, so nothing was changed. Stop all peers first")
        if peer.has_store:
            raise InitError(
                f"{peer.settings.data_dir} has a store, so nothing was changed. To use the backup instead, move the "
                f"store away: only {store_path(peer.settings.data_dir)}, since the restore reads the files beside it"
            )
    label, rows, lacking = verify_backup(file)
    if not arguments.offline:
        recovery.check_peers_stopped(first.settings)
    print(verdict(file, label, rows, lacking))
    if unknown := sorted({*label.voters} - first.settings.api_peers.keys()):
        print(
            f"  the backup also lists the voters {', '.join(unknown)}, whose addresses are not in {first.file}: "
            "stop them permanently first"
        )
    lost = losses() + recovery.wrong_clock(label.created_us, new_epoch.now_us())
    if uncertain := label.log_last - max(label.log_index, label.log_committed):
        lost.append(
            f"the backup doesn't know whether its last {uncertain} log entries were committed: images that they "
            "create keep their UUIDs and get new numbers"
        )
    epoch = new_epoch.announce(arguments, (first, *others), label.cluster_id, label.epoch, label.next_id)
    new_epoch.confirm_end(arguments, label.cluster_id, lost)
    with bar(f"restoring to {first.settings.data_dir}") as progress:
        return recovery.from_backup(
            first,
            file,
            epoch=epoch,
            id_floor=arguments.id_floor,
            now_us=new_epoch.now_us(),
            progress=progress,
        )


def losses() -> list[str]:
    """Return the sentences that warn the operator of what a restore of the registry loses."""
    return [
        "what the registry acknowledged after the backup's time is lost: later images are missing, and later changes "
        "and deletions are undone",
        "gateways send their own later writes again, with the same numbers and UUIDs, if they are not older than "
        "limits.queue_retain_h. Writes that conflict by then go to the gateway's dead-letter queue (zonegw parked "
        "list)",
        "zones retain the images that the backup lacks, and still serve them. Those of a lost zone are registered "
        "again when you retire that zone. Images whose deletion is undone may have no data",
        recovery.LOST_RESTRICTIONS,
        recovery.LOST_REVOCATIONS,
    ]
