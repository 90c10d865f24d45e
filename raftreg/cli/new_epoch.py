"""The steps shared by `raftreg recover` and `raftreg restore`: one peer begins a new epoch, and others join it."""

from __future__ import annotations

import argparse
import dataclasses
import time
from collections.abc import Sequence

from raftreg.cli import peer
from raftreg.cli.connection import print_warnings
from raftreg.offline import init, last_epoch, recovery, voter_change
from raftreg.offline.init import InitError, PlannedPeer
from raftreg.service.command_line.confirmation import confirm, declare_irreversible
from raftreg.state.limits import EPOCH_IDS, EPOCH_IDS_SKIPPED
from raftreg.storage.identity import Identity
from raftreg.stored_peer import Configured, StoredPeer


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--peer",
        action="append",
        default=[],
        metavar="NAME=RAFT_HOST:PORT,API_HOST:PORT",
        help="a voter's name and addresses; once for each voter",
    )
    parser.add_argument(
        "--id-floor",
        type=int,
        metavar="N",
        help="continue image numbers at N, or up to about 34 million above it. N must be above every number ever "
        "issued; see the last value of the metric raftreg_ids_next. By default the new epoch has a range of its own, "
        "with numbers of 13 digits or more",
    )
    parser.add_argument(
        "--epoch",
        type=int,
        metavar="N",
        help="the new epoch: the cluster's highest epoch plus 2. Needed after an earlier restore or recovery, unless "
        "these directories have been in use since then and still have their file last-epoch",
    )
    declare_irreversible(parser)
    parser.add_argument("--offline", action="store_true", help="don't check that all peers are stopped")


def check(arguments: argparse.Namespace, first: Configured, peers: list[PlannedPeer]) -> None:
    """Validate --id-floor and --peer for a restore or recovery. Raises InitError.

    `first` is the peer that begins the new epoch.
    """
    if arguments.id_floor is not None and arguments.id_floor < 1:
        raise InitError("--id-floor must be an image number of 1 or more")
    if peers and first.settings.declared:
        raise InitError(f"{first.file} declares the voters statically: name only this peer, and leave out --peer")
    if peers:
        init.check_plan(init.Plan(peers))
        if first.settings.name not in {planned.name for planned in peers}:
            raise InitError(f"--peer must also list {first.settings.name}, which has the state")


def announce(
    arguments: argparse.Namespace, peers: Sequence[Configured], cluster_id: str, stored: int, next_id: int
) -> int:
    """Choose and return the new epoch after epoch `stored`, and print where IDs will continue. Raises InitError."""
    noted = max(last_epoch.read(configured.settings.data_dir, cluster_id) for configured in peers)
    epoch = recovery.new_epoch(stored, next_id, arguments.epoch, noted)
    recovery.begin_epoch_entry(epoch, arguments.id_floor, now_us())  # validates before the confirmation prompt
    _announce_ids(epoch, next_id, arguments.id_floor)
    print(
        f"  the new epoch is {epoch}. If an earlier restore or recovery began epoch {epoch} or higher, add --epoch "
        "with that epoch plus 2: otherwise its gateways can't connect, and IDs may go back"
    )
    if epoch <= noted:
        print_warnings([f"epoch {noted} has run here already, so IDs may go back: leave out --epoch {epoch}"])
    elif noted > stored and arguments.id_floor is not None:
        print_warnings([f"epoch {noted} has run here since: IDs go back unless --id-floor is above its IDs too"])
    return epoch


def _announce_ids(epoch: int, next_id: int, id_floor: int | None) -> None:
    lowest = next_id + EPOCH_IDS_SKIPPED
    start = max(lowest, id_floor or (epoch - 1) * EPOCH_IDS)
    print(f"  IDs and image numbers continue above {start - 1 if id_floor else start}")
    if next_id < 2**31 <= start + EPOCH_IDS_SKIPPED:  # uncertain log entries skip as many again
        print(
            f"  IDs {'leave' if start >= 2**31 else 'may leave'} the 32-bit range permanently. If clients need that "
            "range (Images API v1), repeat this command before you start a peer, with --id-floor N just above all IDs "
            "that were ever issued"
        )
    if id_floor is not None and id_floor < lowest:
        reason = f"the next ID was {next_id}, and a lost ID block may have taken {EPOCH_IDS_SKIPPED} from there"
        print_warnings([f"--id-floor {id_floor} is too low, so IDs continue at {lowest} or above: {reason}"])


def confirm_end(arguments: argparse.Namespace, cluster_id: str, losses: Sequence[str]) -> None:
    """Show what the new epoch loses, and have the user accept it by typing the cluster's ID. Raises NotConfirmed."""
    heading = f"The new epoch replaces the state of cluster {cluster_id}:"
    confirm(arguments, heading, *(f"  {line}" for line in losses), answer=cluster_id)


def resume(arguments: argparse.Namespace, found: StoredPeer) -> Identity:
    """Resume an interrupted restore or recovery, in which the peer `found` has already begun the new epoch.

    Applies any --id-floor, and returns that peer's identity.
    """
    print(f"{found.identity.peer} was recovered already, and has not been started since")
    if arguments.id_floor is not None:
        recovery.renumber(found, arguments.id_floor, now_us())
        _announce_ids(found.identity.epoch, recovery.head_of(found).next_id, arguments.id_floor)
    return found.identity


def finish(
    arguments: argparse.Namespace,
    first: Configured,
    identity: Identity,
    peers: list[PlannedPeer],
    others: Sequence[Configured] = (),
) -> None:
    """Write the configuration of the new epoch, create its other voters, and print the next steps."""
    if not first.settings.declared and len(peers) <= 1:
        recovery.stand_alone(first, identity)
    print(f"{identity.peer} begins epoch {identity.epoch} of cluster {identity.cluster_id}")
    if first.settings.declared:
        print(f"  move the other peers' remaining stores away, then start {', '.join(first.settings.cluster_peers)}")
    elif len(peers) > 1:
        _add_voters(arguments, first, identity, peers, others)
    else:
        print(f"  start it with: raftreg serve {first.file.parent}")
        print("  add voters with: raftreg peer add")
    print("  never start a voter of the old epoch again: it can't join, but would still serve clients")
    print(f"  write this down: a later restore in new directories needs --epoch {identity.epoch + recovery.EPOCH_STEP}")


def _add_voters(
    arguments: argparse.Namespace,
    first: Configured,
    identity: Identity,
    peers: list[PlannedPeer],
    others: Sequence[Configured],
) -> None:
    parent = first.file.parent.parent
    directory = parent if voter_change.has_authority(parent) else first.file.parent
    for line in recovery.set_aside_older([directory], identity):
        print(f"  {line}")
    origin = recovery.origin_of(identity)
    change = voter_change.plan(directory, peers, origin)
    local_directories = {settings.data_dir for settings in change.local}
    elsewhere = [
        voter_change.plan(other.file.parent, peers, origin)
        for other in others
        if other.settings.data_dir not in local_directories
    ]
    if not arguments.offline:
        voter_change.check_peers_stopped(change)
    # Change the peer with the state last: until then, running the command again completes the change.
    for plan in elsewhere:
        voter_change.carry_out(plan)
    made = voter_change.carry_out(change)
    stored = [voter for plan in (change, *elsewhere) for voter in plan.stored]
    empty = [voter for plan in (change, *elsewhere) for voter in plan.empty]
    for line in peer.report(dataclasses.replace(change, stored=stored, empty=empty), made, is_recovery=True):
        print(line)


def now_us() -> int:
    return time.time_ns() // 1000
