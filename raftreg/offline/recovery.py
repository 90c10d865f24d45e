"""`raftreg recover`: begins a new epoch from one surviving voter or from a backup, after the quorum is lost for good.

The result is a cluster of one voter with all remaining data, which leads alone. Other voters join by `raftreg peer
add`.

The entries after the last one that is known to be committed are **uncertain**. They are kept: perhaps more than was
committed, but every acknowledged entry that the survivor holds. A `begin_epoch` is inserted before them, so that they
are applied in an epoch of their own, with its image numbers. The reason is that the other voters may have committed
other entries in their place, and have given the same numbers to other images. After them begins the epoch in which the
registry continues. To gateways the uncertain entries belong to the past: a change that a gateway made on top of one of
them does not conflict with it.

A store or backup that needs a migration gets it on the way (`raftreg.migrations`).

The store changes in one transaction (survivor) or one rename (backup), then the configuration changes. Running the
command again completes an interrupted change.
"""

from __future__ import annotations

import asyncio
import math
import secrets
from collections.abc import Sequence
from contextlib import closing
from dataclasses import replace
from itertools import chain
from pathlib import Path
from typing import Any

import msgpack
from cryptography import x509

from raftreg import stored_peer
from raftreg.archive.directory import Directory
from raftreg.backup.file import Backup, Label, Progress, no_progress
from raftreg.backup.folder import files_beside
from raftreg.config import PeerConfig
from raftreg.migrations.outdated import read_any_head
from raftreg.migrations.store import MigratingStore, migrate, source_of
from raftreg.offline import init as cluster_init
from raftreg.offline import last_epoch, voter_change
from raftreg.offline.init import InitError, PlannedPeer
from raftreg.offline.voter_change import Origin
from raftreg.peer.proposer import ENTRY_VERSION
from raftreg.raft.engine import regular_entry
from raftreg.raft.journal import Journal
from raftreg.raft.membership import Members, present_identity
from raftreg.state import machine
from raftreg.state.commands import validate
from raftreg.state.encoding import tables
from raftreg.state.history import archived
from raftreg.state.limits import CLOCK_BACK_IGNORED_US, EPOCH_IDS
from raftreg.state.validators.values import Invalid
from raftreg.storage.directories import move_aside
from raftreg.storage.identity import DATA, WRITE_AHEAD, Identity, initialise, new_store, store_path
from raftreg.storage.store import Store
from raftreg.stored_peer import Configured, StoredPeer, needs_migration, require_readable

EPOCH_STEP = 2  # the uncertain entries get the epoch between
LOST_REVOCATIONS = (
    "certificates that were revoked later are accepted again, until a gateway that knows of the revocation connects. "
    "Check `raftreg certificate list` afterwards, and revoke again what it lacks"
)
LOST_RESTRICTIONS = (
    "zones that were restricted later can read and change all images, until a gateway that knows of the restriction "
    "connects. Check `raftreg zone list` afterwards, and repeat `raftreg zone restrict`"
)
_COMMIT_ROWS = 50_000  # rows between two commits, which bounds the memory for changed pages
_HOUR_US = 3600 * 1_000_000
_AGE_MAX_H = 100 * 365 * 24  # a greater age of a cluster means that a clock is wrong


def cluster_age_us(settings: PeerConfig, now_us: int) -> int:
    """Return the cluster's age by its CA certificate, or 0 if that is unreadable. The certificate's date is the same on
    every machine, whichever backup is restored.
    """
    try:
        authority = x509.load_pem_x509_certificate(settings.tls.ca.read_bytes())
    except (OSError, ValueError):
        return 0
    return now_us - int(authority.not_valid_before_utc.timestamp()) * 1_000_000


def id_offset(age_us: int) -> int:
    """Return the offset at which a new epoch starts within its range of image numbers. It grows with the cluster's age.

    So if two restores or recoveries choose the same epoch, the later one starts at higher numbers. Each second the
    offset grows by 1.6 * 10^11 / (age in seconds + 3600), which is 5,000 after a year. If the clock is evidently wrong,
    the offset is random.
    """
    if not 0 < age_us < _AGE_MAX_H * _HOUR_US:
        return secrets.randbelow(EPOCH_IDS // 2)
    return int(EPOCH_IDS // 2 * math.log1p(age_us / _HOUR_US) / math.log1p(_AGE_MAX_H))


def begin_epoch_entry(epoch: int, id_floor: int | None, now_us: int, age_us: int = 0) -> bytes:
    """Return the log entry that begins an epoch. Raises InitError if the registry would refuse it."""
    command: dict[str, Any] = {"op": "begin_epoch", "epoch": epoch}
    if id_floor is None:
        command["id_offset"] = id_offset(age_us)
    else:
        command["id_floor"] = id_floor
    try:
        validate(command)
    except Invalid as invalid:
        raise InitError(f"the new epoch can't begin: {invalid}") from None
    return regular_entry(msgpack.packb([ENTRY_VERSION, now_us, [command]]))


def _floor_before(epoch: int, id_floor: int | None) -> int | None:
    """Return the lowest image number for `epoch - 1`, in which a recovery applies the possibly uncommitted entries. It
    is `id_floor`, or None (the default) if that lies above the numbers of that epoch.
    """
    return id_floor if id_floor is not None and id_floor < (epoch - 1) * EPOCH_IDS else None


def wrong_clock(latest_us: int, now_us: int) -> list[str]:
    """Return a warning, in a list, if this machine's clock is well before the state's latest timestamp. The new epoch
    takes its time from that clock.
    """
    if latest_us - now_us <= CLOCK_BACK_IGNORED_US:
        return []
    behind_s = (latest_us - now_us) // 1_000_000
    return [f"the registry's dates go back by {behind_s} s, to this machine's clock. If that is wrong, set it first"]


def head_of(stored: StoredPeer) -> tables.Head:
    """Return the head row of a stopped peer's state, with its counters and latest timestamp."""
    with stored_peer.opened(stored.settings, any_level=True) as store:
        return read_any_head(store.view())


def check_peers_stopped(settings: PeerConfig, more: Sequence[str] = ()) -> None:
    """Check that nothing listens at the configured peers' addresses or at `more`. Otherwise raise InitError, since the
    quorum may not be lost.
    """
    addresses = dict.fromkeys([*voter_change.addresses_of(settings), *more])
    if answering := asyncio.run(cluster_init.addresses_in_use(addresses)):
        raise InitError(
            f"a program is listening at {', '.join(answering)}. If a majority can still be started, start it: "
            "then nothing is lost. If not, stop that peer; --offline skips this check"
        )


# -- from a survivor ----------------------------------------------------------------------------------------------


def read_survivor(configured: Configured) -> StoredPeer:
    """Read the stopped voter from which to recover. Raises InitError or StoreError if it can't be used for that."""
    if configured.settings.observer:
        raise InitError(
            f"{configured.file.parent} holds an observer, which can't become a voter. If no voter is left, make a "
            "backup of it with `raftreg backup create --allow-stale`, and use that with `raftreg restore` in the "
            "directory of a voter"
        )
    if not configured.has_store:
        raise InitError(
            f"{configured.settings.data_dir} has no store, so nothing can be recovered from it. Look for a backup"
        )
    if stored_peer.in_use(configured.settings.data_dir):
        raise InitError(
            f"{configured.settings.name} is running on {configured.settings.data_dir}, or another process has its "
            "database open; stop it first"
        )
    stored = stored_peer.read(configured)
    if stored.last[1] == 0:
        raise InitError(f"{configured.settings.data_dir} has never been started: it holds no data")
    return stored


def describe_losses(stored: StoredPeer) -> list[str]:
    """Return messages on what a recovery from this surviving voter may lose. It knows the other voters' logs only as of
    its last contact with them.
    """
    term, index = stored.last
    name = stored.identity.peer
    lines = [
        f"{name} holds the log up to term {term}, index {index}, known to be committed up to {stored.commit_index}"
    ]
    if stored.loss is not None:
        lines.append(f"{stored.loss}. Put the right file back first if you have it")
    elif stored.recovering:
        lines.append(f"{name} was recovering: its disk had forgotten entries, and it has not caught up since")
    for other, (known_term, known_index, _) in sorted(stored.positions.items()):
        if other == name or other not in stored.identity.peers:
            continue
        missing = known_index - index
        lacks = f"{name} lacks at least {missing} entries of it" if missing > 0 else f"{name} has all of that"
        if known_term > stored.term:
            lacks = f"{name} has not seen that term: it is not known how much it lacks"
        lines.append(f"{other} was last known to hold index {known_index} in term {known_term}: {lacks}")
    if index > stored.commit_index:
        lines.append("images that were created after that committed index keep their UUIDs and get new numbers")
    with stored_peer.opened(stored.settings, any_level=True) as store:
        needed = {file.name for file in archived.files(store.view()) if file.images}
    directory = Directory(stored.settings.data_dir)
    if lacking := needed.difference(directory.names()):
        lines.append(f"{directory.path} lacks {len(lacking)} archive files; copy them from another peer or a backup")
    lines += [LOST_RESTRICTIONS, LOST_REVOCATIONS]
    lines.append(
        "writes that a majority without it acknowledged since its last contact are lost. Compare all survivors and "
        "recover from the one with the highest (term, index)"
    )
    return lines


def is_begun(stored: StoredPeer, voters: Sequence[str]) -> bool:
    """Return whether an earlier `raftreg recover` or `restore` has written a new epoch to this store that is not
    applied yet. Running the command again then only completes it.

    The store's voters must be this peer alone, or have just been extended to `voters`.
    """
    alone = (stored.identity.peer,)
    identity = stored.identity
    grown = identity.previous_peers == alone and identity.peers == tuple(sorted(voters))
    if stored.is_outdated or identity.epoch == 1 or not (identity.peers == alone or grown):
        return False
    with stored_peer.opened(stored.settings) as store:
        waiting = store.log_after(machine.applied_index(store.view()))
        return any(_begins(entry.command, stored.identity.epoch) for entry in waiting)


def _date_us(entry: bytes, default_us: int) -> int:
    """Return a log entry's timestamp, or `default_us` if it has none: a log may end with an entry that can't be
    applied.
    """
    try:
        _, date_us, _ = msgpack.unpackb(entry[1:])
    except (ValueError, TypeError):
        return default_us
    return date_us if type(date_us) is int else default_us


def _begins(entry: bytes, epoch: int) -> bool:
    try:
        _, _, commands = msgpack.unpackb(entry[1:])
        return bool(commands[0]["op"] == "begin_epoch" and commands[0]["epoch"] == epoch)
    except (ValueError, TypeError, LookupError):
        return False


def is_from(stored: StoredPeer, label: Label, epoch: int | None) -> bool:
    """Return whether a store's applied state still has the counters of the backup with this label, as right after a
    restore. If `epoch` is given, the store must be in it.
    """
    head = head_of(stored)
    with stored_peer.opened(stored.settings) as store:
        state = source_of(store) or (head.applied, head.revision, head.next_id)
    return state == (label.log_index, label.revision, label.next_id) and epoch in (None, stored.identity.epoch)


def renumber(stored: StoredPeer, id_floor: int, now_us: int) -> None:
    """Rewrite a recovery's unapplied log entries so that image numbers continue at `id_floor`. The peer must not have
    been started since the recovery.
    """
    with stored_peer.writable(stored.settings) as store:
        waiting = list(store.log_after(machine.applied_index(store.view())))
        store.delete_log(waiting[0].log_index, waiting[-1].log_index)
        new_epochs = (store.identity.epoch - 1, store.identity.epoch)
        for entry in waiting:
            epoch = next((number for number in new_epochs if _begins(entry.command, number)), 0)
            date_us = _date_us(entry.command, now_us)
            floor = id_floor if epoch == store.identity.epoch else _floor_before(store.identity.epoch, id_floor)
            command = begin_epoch_entry(epoch, floor, date_us) if epoch else entry.command
            store.put_log(entry.log_index, entry.term, command)
        store.commit()


def from_survivor(configured: Configured, *, id_floor: int | None, now_us: int, epoch: int | None = None) -> Identity:
    """Recover from a surviving voter: make it the only voter of a new epoch, keeping all of its log. Return its new
    identity.
    """
    with _writable_at_any_level(configured.settings) as store:
        begun = new_epoch(store.identity.epoch, read_any_head(store.view()).next_id, epoch)
        begin_epoch(store, begun, id_floor=id_floor, now_us=now_us, age_us=cluster_age_us(configured.settings, now_us))
        store.commit()
        return store.identity


def from_newest_log(configured: Configured, *, now_us: int, progress: Progress = no_progress) -> Identity:
    """Make a voter that has every acknowledged write the only voter of a new epoch, and return its new identity.

    An election could have committed its whole log, so no entry is uncertain. No ID is lost either, so the new epoch
    continues in the present range. `progress` is that of a migration.
    """
    settings = configured.settings
    with _writable_at_any_level(settings) as store:
        last = store.last_log_entry()
        assert last is not None
        store.put_commit_index(last.log_index)
        next_id = read_any_head(store.view()).next_id
        noted = last_epoch.read(settings.data_dir, store.identity.cluster_id)
        epoch = new_epoch(store.identity.epoch, next_id, None, noted)
        begin_epoch(store, epoch, id_floor=next_id, now_us=now_us, progress=progress)
        store.commit()
        return store.identity


def _writable_at_any_level(settings: PeerConfig) -> closing[Store]:
    store = MigratingStore(settings.data_dir, map_size_bytes=settings.limits.map_size_bytes, peer=settings.name)
    return closing(require_readable(store, any_level=True))


def begin_epoch(
    store: Store,
    epoch: int,
    *,
    id_floor: int | None,
    now_us: int,
    age_us: int = 0,
    others: Sequence[str] = (),
    progress: Progress = no_progress,
) -> None:
    """Make a stopped peer the only voter of `epoch`, and migrate its store if it needs that. The caller commits.

    Entries that are not known to be committed are applied in `epoch - 1`. The other members, and `others`, count as
    removed, which invalidates their certificates.
    """
    incarnation = store.identity.incarnation
    before = present_identity(store)
    members = Members(store, Journal(store)).effect
    own = members.members.get(before.peer)
    committed = max(store.commit_index(), read_any_head(store.view()).applied)
    uncertain = [entry.command for entry in store.log_after(committed)]
    commands = [*uncertain, begin_epoch_entry(epoch, id_floor, now_us, age_us)]
    first = next((command for command in uncertain if command.startswith(regular_entry(b""))), None)
    if first is not None:
        # This epoch takes the timestamp of its first entry. With the current time, the registry's time would jump
        # forward and then back.
        commands.insert(0, begin_epoch_entry(epoch - 1, _floor_before(epoch, id_floor), _date_us(first, now_us)))
    store.put_identity(
        replace(
            before,
            epoch=epoch,
            peers=(before.peer,),
            # Not the next number: a second recovery from the same backup must not match the voters of the first.
            membership_generation=max(before.membership_generation + 1, now_us // 1_000_000),
            previous_peers=(),
        )
    )
    last = store.last_log_entry()
    assert last is not None
    term = max(store.hard_state()[0], last.term) + 1
    gone = {name: last.log_index for name in (*members.members, *others) if name != before.peer}
    removed = members.removed_with(gone)
    if own is None or own.incarnation != incarnation:
        removed.pop(before.peer, None)  # it had been removed itself, and begins anew
    store.put_removed(removed)
    store.delete_log(committed + 1, last.log_index)
    # As if it had been elected in a new term and had appended these entries.
    for index, command in enumerate(commands, start=committed + 1):
        store.put_log(index, term, command)
    store.put_hard_state(term, before.peer)
    store.put_recovering(False)
    store.put_positions({})
    if needs_migration(store):
        migrate(store, progress)


# -- from a backup ------------------------------------------------------------------------------------------------


def from_backup(
    configured: Configured,
    file: Path,
    *,
    epoch: int | None,
    id_floor: int | None,
    now_us: int,
    progress: Progress = no_progress,
) -> Identity:
    """Restore a backup as this peer's store, and make the peer the only voter of a new epoch.

    `progress` counts bytes, then the archive files beside the backup; missing or corrupt ones are skipped. Raises
    InitError, BackupError or StoreError; no store is created then.
    """
    settings = configured.settings
    if configured.has_store:
        raise InitError(
            f"{settings.data_dir} has a store, which may be newer than the backup. Move it away if you are sure"
        )
    with Backup(file, progress) as backup:
        begun = new_epoch(backup.label.epoch, backup.label.next_id, epoch)
        with new_store(settings.data_dir) as unfinished:
            identity = _restore(settings, unfinished, backup, begun, id_floor, now_us)
            for name, data in chain(backup.archived(), files_beside(file, progress)):
                if data is not None:
                    Directory(settings.data_dir).write(name, data)
            return identity


def new_epoch(stored: int, next_id: int, wanted: int | None, noted: int = 1) -> int:
    """Return the epoch that a recovery begins: `wanted`, or by default `EPOCH_STEP` above the epochs known to be used.

    `stored` is the epoch of the data, and `noted` comes from `raftreg.offline.last_epoch`. Raises InitError if `wanted`
    is too low.
    """
    # Stored numbers may lie in the range of a later epoch.
    least = max(stored, next_id // EPOCH_IDS) + EPOCH_STEP
    if wanted is not None and wanted < least:
        raise InitError(f"the backup or survivor is in epoch {stored}; --epoch must be {least} or higher")
    return wanted or max(least, noted + EPOCH_STEP)


def _restore(
    settings: PeerConfig, data_dir: Path, backup: Backup, epoch: int, id_floor: int | None, now_us: int
) -> Identity:
    label = backup.label
    initialise(
        data_dir,
        cluster_id=label.cluster_id,
        peer=settings.name,
        peers=(settings.name,),
        epoch=label.epoch,
        membership_generation=label.generation,
    )
    with closing(require_readable(Store(data_dir, map_size_bytes=settings.limits.map_size_bytes))) as store:
        _install(store, backup)
        begin_epoch(
            store, epoch, id_floor=id_floor, now_us=now_us, age_us=cluster_age_us(settings, now_us), others=label.voters
        )
        store.commit()
        return store.identity


def _install(store: Store, backup: Backup) -> None:
    store.begin_install()
    waiting = 0
    for rows in backup.rows():
        store.install_rows(rows)
        waiting += len(rows)
        if waiting > _COMMIT_ROWS:
            store.commit()
            waiting = 0
    applied = read_any_head(store.installing_view()).applied
    if applied != backup.last[1]:
        raise InitError(
            f"the backup is inconsistent: its state has applied index {applied}, but its header states {backup.last[1]}"
        )
    store.flip_generation()
    for command, index, term in (backup.previous, backup.last, *backup.log()):
        store.put_log(index, term, command)
    store.put_commit_index(max(applied, min(backup.label.log_committed, backup.label.log_last)))
    store.put_hard_state(backup.last[2], None)


# -- both ---------------------------------------------------------------------------------------------------------


def origin_of(identity: Identity) -> Origin:
    """Return the single-voter set with which a recovered epoch began, as the starting point for adding voters."""
    grown = identity.peers != (identity.peer,)
    generation = identity.membership_generation - (1 if grown else 0)
    return Origin(identity.cluster_id, identity.epoch, generation, (identity.peer,))


def planned(settings: PeerConfig, name: str | None = None) -> PlannedPeer:
    """Return a voter's name and addresses from a configuration: by default those of the configured peer itself."""
    name = name or settings.name
    api = settings.api_peers.get(name, settings.api_listen).split("://")[-1].rstrip("/")
    return PlannedPeer(name, settings.raft_peers[name], api)


def stand_alone(configured: Configured, identity: Identity) -> None:
    """Make this peer the only voter in its configuration, unless others have joined it already."""
    if identity.peers == (identity.peer,):
        voter_change.rewrite(configured, [planned(configured.settings)])


def set_aside_older(directories: Sequence[Path], identity: Identity) -> list[str]:
    """Move aside the stores of other peers in `directories` that are in an older epoch, so that those peers can join
    the new epoch. Return a message for each. Stores that are in use, or are still as `raftreg init` created them, stay.
    """
    moved = []
    for configured in chain.from_iterable(map(stored_peer.load_peers, directories)):
        data_dir = configured.settings.data_dir
        if not configured.has_store or configured.settings.name == identity.peer or stored_peer.in_use(data_dir):
            continue
        stored = stored_peer.read(configured)
        epoch = stored.identity.epoch
        if epoch < identity.epoch and not voter_change.is_unused(stored):  # that peer runs elsewhere
            path = store_path(data_dir)
            aside = move_aside(path / DATA, f"{path.name}.epoch-{epoch}", WRITE_AHEAD)
            moved.append(f"{path} was moved to {aside.relative_to(data_dir)}")
    return moved
