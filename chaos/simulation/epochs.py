"""Simulated disasters: the registry goes down, and an operator starts a new epoch from one voter's disk or a backup.

The new epoch may lack acknowledged writes. Their image numbers must not be issued again, and gateways send their own
writes again. The disks are changed by the code of the product's commands.
"""

from __future__ import annotations

import contextlib
import shutil
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from chaos.simulation.checker import Log, Violation
from chaos.simulation.processes import RegistryProcess
from raftreg.backup import create
from raftreg.offline import recovery, voter_change
from raftreg.offline.init import InitError
from raftreg.raft.engine import regular_entry
from raftreg.storage.errors import StoreError
from raftreg.storage.store import Store
from raftreg.stored_peer import Configured

if TYPE_CHECKING:
    from chaos.simulation.schedule import Schedule

# One in this many restores is killed. Only its first progress reports are kill points, because each costs a disk copy.
KILLED_EVERY = 3
KILL_POINTS_MAX = 6
_BACKUP = "backup"
_REGULAR = regular_entry(b"")


def recovered(schedule: Schedule) -> bool:
    """Kill all peers, and start a new epoch from the disk of a random voter, which need not have the newest log.

    This imitates `raftreg recover`, and `raftreg peer rewrite` for the other peers. Returns whether it was possible.
    """
    # The new epoch has the original set of voters.
    survivors = [
        peer
        for peer in schedule.world.voters
        if schedule.has_its_data(peer) and peer.name in peer.voters and schedule.operator.idle
    ]
    survivor = schedule.draw(survivors)
    if survivor is None or not schedule.world.checker.acknowledged:
        return False
    _kill_all(schedule)
    with _opened(survivor) as owner:
        recovery.begin_epoch(owner, schedule.next_epoch(), id_floor=None, now_us=schedule.world.wall_us())
        owner.commit()
    _grow(schedule, survivor, from_backup=False)
    schedule.world.note(f"a new epoch begins with {survivor.name}")
    return True


def restored(schedule: Schedule) -> bool:
    """Kill all peers, and start a new epoch from the last backup, as `raftreg restore` does. Return whether it did.

    The same backup may be restored repeatedly. Without a backup, and sometimes with one, this makes a backup instead.
    """
    file = schedule.world.directory / _BACKUP
    if not schedule.world.checker.has_backup or schedule.random.random() < 0.3:
        source = schedule.draw([peer for peer in schedule.world.up() if schedule.has_its_data(peer)])
        if source is not None:
            _back_up(schedule, source, file)
        return False
    first = schedule.draw([peer for peer in schedule.world.voters if peer.name in peer.voters])
    if first is None or not schedule.operator.idle:
        return False
    _kill_all(schedule)
    shutil.rmtree(first.directory)
    first.directory.mkdir()
    configured = Configured(first.directory / "raftreg.toml", first.config)
    epoch = schedule.next_epoch()
    now_us = schedule.world.wall_us()
    restore = partial(recovery.from_backup, configured, file, epoch=epoch, id_floor=None, now_us=now_us)
    if schedule.world.steps % KILLED_EVERY:
        restore()
    else:
        _kill_and_repeat(schedule, first.directory, restore)
    _grow(schedule, first, from_backup=True)
    schedule.world.note(f"a new epoch begins with a backup at {first.name}")
    return True


def _kill_and_repeat(schedule: Schedule, directory: Path, command: Callable[..., object]) -> None:
    """Simulate that an offline command is killed midway, and check that it can be run again.

    An exception would let the command clean up, unlike a kill. So the command runs to its end, and `directory` is then
    reset to a copy from one of its progress callbacks.
    """
    disks: list[Path] = []

    def copy_disk(_done: int, _total: int) -> None:
        if len(disks) < KILL_POINTS_MAX:
            disks.append(shutil.copytree(directory, directory.with_name(f"killed-{len(disks)}")))

    command(progress=copy_disk)
    shutil.rmtree(directory)
    disks.pop(schedule.random.randrange(len(disks))).rename(directory)
    for disk in disks:
        shutil.rmtree(disk)
    schedule.world.note(f"a command for {directory.name} is killed, and repeated")
    try:
        command()
    except (InitError, StoreError) as error:
        raise Violation(f"a command that was killed can't be repeated: {error}") from error


def _back_up(schedule: Schedule, source: RegistryProcess, file: Path) -> None:
    """Back up a running peer to `file`. This reads a copy of its disk, because LMDB opens a file only once per
    process.
    """
    copy = file.with_name(f"{_BACKUP}.source")
    source.copy_disk_to(copy)
    new = file.with_name(f"{_BACKUP}.new")
    with contextlib.suppress(create.NothingYet):
        create.create_at(copy, source.name, source.config.limits, new, now_us=source.now_us())
        new.replace(file)
        schedule.world.checker.back_up()
    shutil.rmtree(copy)


def _kill_all(schedule: Schedule) -> None:
    for peer in schedule.world.up():
        peer.crash()


def _opened(peer: RegistryProcess, directory: Path | None = None) -> contextlib.closing[Store]:
    """Open the LMDB environment of a stopped peer, or a copy of it in `directory`."""
    return contextlib.closing(
        Store(directory or peer.directory, map_size_bytes=peer.config.limits.map_size_bytes, sync=False)
    )


def _log(owner: Store) -> Log:
    return [(entry.log_index, _payload(entry.command)) for entry in owner.load_log()]


def _payload(command: bytes) -> bytes:
    """Return a log entry's payload for the state machine; empty for Raft's own entries."""
    return command.removeprefix(_REGULAR) if command.startswith(_REGULAR) else b""


def _grow(schedule: Schedule, first: RegistryProcess, *, from_backup: bool) -> None:
    """Let the other peers join the only voter of a new epoch, with empty disks."""
    with _opened(first) as owner:
        log = _log(owner)
        voter_change.change_store(owner, first.voters)
        identity = owner.identity
    schedule.world.checker.begin_epoch(log, from_backup=from_backup)
    recovering = voter_change.new_voters_recover(kept=1, voters=len(first.voters))
    for peer in (*schedule.world.peers, *schedule.world.retired):
        peer.reset_address()
        shutil.rmtree(peer.directory.with_name(f"{peer.name}.copy"), ignore_errors=True)
        if peer is not first and (peer.observer or peer.name in first.voters):
            peer.initialise(identity, recovering=recovering and not peer.observer)
    schedule.begin_epoch(first, log[-1][0], recovering=recovering)
