"""`raftreg migrate`: converts a stopped cluster whose feature level is too low for this release."""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from pathlib import Path

from raftreg import config, stored_peer
from raftreg.cli import new_epoch
from raftreg.cli.connection import DONE, Commands, add_command
from raftreg.cli.progress import bar
from raftreg.migrations import newest_log, outdated
from raftreg.migrations.newest_log import LogEnd
from raftreg.migrations.store import has_false_alarm
from raftreg.offline import recovery, voter_change
from raftreg.offline.init import InitError, PlannedPeer
from raftreg.state.limits import EPOCH_IDS_SKIPPED
from raftreg.storage.identity import Identity
from raftreg.stored_peer import Configured, StoredPeer

_DESCRIPTION = f"""\
Convert a registry below feature level {outdated.LEVEL}, which this release doesn't run. Stop all peers first.

The voter with the most advanced log has every acknowledged write. Its store is converted and begins a new epoch, and
the other voters get a copy when they start. Images keep their numbers. New IDs continue {EPOCH_IDS_SKIPPED:,} higher.
Only a backup leads back to the earlier release. If the command is interrupted, run it again.

For voters on several machines, run the command on each: it prints that voter's position and changes nothing. Then run
it with all positions, and it prints the remaining steps.
"""
_EXAMPLES = """\
  raftreg migrate /srv/registry                    all voters are in this directory
  raftreg migrate /var/lib/raftreg/a               prints: --position a=1/4/1207/a6bafa83
  raftreg migrate /var/lib/raftreg/a --position b=1/4/1207/4d8d4180 --position c=1/4/1203/a522eea7
"""


def add(commands: Commands, summary: str) -> None:
    parser = add_command(
        commands, "migrate", summary, _migrate, description=_DESCRIPTION, examples=_EXAMPLES, connected=False
    )
    parser.add_argument(
        "directories", metavar="DIR", type=Path, nargs="+", help="directory of a voter, or of the whole cluster"
    )
    parser.add_argument(
        "--position",
        action="append",
        default=[],
        metavar="NAME=POSITION",
        help=f"the end of another voter's log, as the command prints it there; NAME={newest_log.LOST} if it is gone",
    )
    parser.add_argument("--offline", action="store_true", help="don't check that all peers are stopped")


def _migrate(arguments: argparse.Namespace) -> int:
    try:
        _migrate_voters(arguments, _configured_voters(arguments.directories))
    except KeyboardInterrupt:
        raise InitError("the migration was interrupted: run the command again") from None
    return DONE


def _migrate_voters(arguments: argparse.Namespace, configured: Sequence[Configured]) -> None:
    local = _started_voters(configured)
    source = max(local, key=lambda voter: (voter.identity.epoch, voter.last))
    peers = _planned_voters(source)
    if source.is_outdated:
        source = _choose_source(arguments, local, source.identity.peers)
        peers = _planned_voters(source)
        identity = _convert(arguments, source, peers)
    elif recovery.is_begun(source, [peer.name for peer in peers]):
        print(f"{source.identity.peer} was migrated already, and has not been started since")
        identity = source.identity
    else:
        print(f"{source.identity.peer} needs no migration")
        for voter in local:
            if voter.is_outdated:
                print(f"  start it, and then run: raftreg rejoin --replace {voter.settings.data_dir}")
        return
    others = [voter.configured for voter in local if voter is not source]
    others += [voter for voter in configured if not voter.has_store]
    others = [voter for voter in others if voter.settings.name in {peer.name for peer in peers}]
    for line in recovery.set_aside_older([voter.file.parent for voter in others], identity):
        print(line)
    new_epoch.finish(arguments, source.configured, identity, peers, others)
    print("  for each observer, once the voters run: raftreg rejoin --replace DIR")


def _configured_voters(directories: Sequence[Path]) -> list[Configured]:
    """Load the configurations of the voters in `directories`. Raises InitError if one of them is running."""
    found: dict[Path, Configured] = {}
    for directory in directories:
        if not (peers := stored_peer.load_peers(directory)):
            raise InitError(f"{directory} has no {config.FILE_NAME}: give the directory of a voter, or of the cluster")
        found |= {peer.file.resolve(): peer for peer in peers}
    for configured in found.values():
        if stored_peer.in_use(configured.settings.data_dir):
            raise InitError(f"{configured.settings.name} is running; stop all peers first")
    return [configured for configured in found.values() if not configured.settings.observer]


def _started_voters(configured: Sequence[Configured]) -> list[StoredPeer]:
    """Read the stores of the voters that have ever been started. Raises InitError if there is none."""
    voters = [stored_peer.read(voter) for voter in configured if voter.has_store]
    started = [voter for voter in voters if not voter_change.is_unused(voter)]
    if not started:
        raise InitError(
            "no voter has run there: run the command on a voter's machine, with its directory. An "
            "observer needs `raftreg rejoin --replace` once the voters run"
        )
    if len({voter.identity.cluster_id for voter in started}) > 1:
        raise InitError("these directories belong to several clusters: migrate one at a time")
    return started


def _choose_source(arguments: argparse.Namespace, local: Sequence[StoredPeer], voters: Sequence[str]) -> StoredPeer:
    """Return the local voter that has every acknowledged write, or raise an error that gives the next step."""
    positions = dict(map(newest_log.parse_position, arguments.position))
    here = {voter.identity.peer: voter for voter in local if voter.identity.peer in voters}
    for name, voter in here.items():
        end = _log_end(voter)
        if positions.setdefault(name, end) not in (end, None):
            raise InitError(
                f"{name} has {newest_log.as_options({name: end})}: it may have run since. Keep all peers stopped, and "
                "collect their positions again"
            )
    chosen = newest_log.choose(voters, positions)
    if chosen not in here:
        raise InitError(
            f"nothing was changed here: the store of {chosen} is the one to convert. On its machine, run this, which "
            f"also prints the step for this machine:\n"
            f"  raftreg migrate DIR-OF-{chosen} {newest_log.as_options(positions)}"
        )
    return here[chosen]


def _log_end(voter: StoredPeer) -> LogEnd | None:
    """Return the end of a voter's log, or None if it may lack writes that it has acknowledged."""
    with stored_peer.opened(voter.settings, any_level=True) as store:
        is_corrupt = store.damage() is not None and not has_false_alarm(store)
    if is_corrupt or voter.recovering:
        return None
    return LogEnd(voter.identity.epoch, *voter.last)


def _planned_voters(source: StoredPeer) -> list[PlannedPeer]:
    """Return the voters with their addresses. After an interrupted run, the configuration has them."""
    settings = source.settings
    names = source.identity.peers if source.is_outdated else settings.cluster_peers
    return [
        PlannedPeer(name, *source.addresses[name]) if name in source.addresses else recovery.planned(settings, name)
        for name in names
    ]


def _convert(arguments: argparse.Namespace, source: StoredPeer, peers: Sequence[PlannedPeer]) -> Identity:
    if not arguments.offline:
        recovery.check_peers_stopped(source.settings, [address for peer in peers for address in (peer.raft, peer.api)])
    if not source.settings.declared:
        voter_change.rewrite(source.configured, peers, source.addresses.get(source.identity.peer, ()))
    with bar(f"migrating {source.settings.data_dir}") as progress:
        identity = recovery.from_newest_log(source.configured, now_us=new_epoch.now_us(), progress=progress)
    head = recovery.head_of(source)
    print(f"{identity.peer} has feature level {head.level} and {head.images} images; no write was lost")
    return identity
