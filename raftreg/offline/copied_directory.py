"""Detects at a voter's start that its directory is a copy, which may lack writes and IDs that it has acknowledged.

The file `store/origin.json` records the inode and birth time of the database file, and its own, with the commit
index. It is replaced at each start and clean stop, so a copy differs from it even if it was written over the existing
files. A snapshot of the whole disk restores all this with the data; `raftreg.peer.rollback_guard` covers that case.

Only attributes that survive a reboot and a move of the volume to another machine count. So a device number alone never
indicates a copy.
"""

from __future__ import annotations

import logging
import os
from contextlib import suppress
from pathlib import Path

import msgspec

from raftreg import stored_peer
from raftreg.config import PeerConfig
from raftreg.raft.membership import present_identity
from raftreg.service.file_identity import birth_time_ns, file_system_id
from raftreg.storage.durable import sync_directory
from raftreg.storage.errors import DAMAGE, StoreError
from raftreg.storage.identity import DATA, store_path
from raftreg.storage.store import Store

logger = logging.getLogger(__name__)

ORIGIN_FILE = "origin.json"
_REMEDY = (
    "If it is an older copy, stop all voters and run `raftreg recover --from-survivor DIR` for the newest, so that no "
    "ID is issued twice. Only if you moved it while the peer was stopped, and the peer has not run elsewhere since, "
    "stop the peer and run `raftreg adopt DIR`"
)


class _File(msgspec.Struct, frozen=True):
    """The attributes that distinguish a file from its copies. None stands for one that the file system lacks."""

    inode: int
    born_ns: int | None
    device: int
    file_system: int | None

    @staticmethod
    def at(path: Path) -> _File:
        status = path.stat()
        return _File(status.st_ino, birth_time_ns(path), status.st_dev, file_system_id(path.parent))

    def is_same(self, other: _File) -> bool:
        # A snapshot of Btrfs or ZFS has the same inode and birth time, on another file system.
        is_same_volume = self.device == other.device or _agree(self.file_system, other.file_system)
        return self.inode == other.inode and _agree(self.born_ns, other.born_ns) and is_same_volume


class _Origin(msgspec.Struct, frozen=True):
    """The content of `origin.json`. It is void for another store or epoch, which only an operator's command creates.

    `recovers_after` is set if the voter began to recover only because it is a copy. It is the end of its previous
    recovery, so it no longer matches the store once this recovery has ended.
    """

    store_id: str
    epoch: int
    database: _File
    itself: _File
    commit_index: int
    recovers_after: tuple[int, int] | None = None


def check(config: PeerConfig) -> None:
    """Make a stopped voter recover from the others if its directory is a copy. Raises StoreError for a sole voter."""
    if config.observer or not _is_copy(config):
        return
    with stored_peer.writable(config) as store:
        if present_identity(store).peers == (config.name,):
            raise StoreError(f"{_describe(store)}, and there is no other voter. Nothing was changed. {_REMEDY}")
        logger.error("%s. It catches up from the other voters, and doesn't vote until then", _describe(store))
        has_no_other_cause = not store.recovering() or _recovers_as_copy(store)
        store.put_recovering(True)
        store.commit()
        _write(store, _last_recovery(store) if has_no_other_cause else None)


def renew(store: Store) -> None:
    """Record the files of a running voter, so that every copy made before is recognized as one."""
    try:
        if not store.identity.observer and not _differs(store):
            _write(store, _last_recovery(store) if _recovers_as_copy(store) else None)
    except OSError as error:
        logger.warning(
            "%s can't be written, so an old copy of it may go unnoticed: %s", store.path / ORIGIN_FILE, error
        )


def describe_recovery(store: Store) -> str | None:
    """Return the status message of a voter that recovers because its directory is a copy, or else None."""
    if not _recovers_as_copy(store):
        return None
    return f"{_describe(store)}. It catches up if a majority of the voters is intact; otherwise act yourself. {_REMEDY}"


def adopt(config: PeerConfig) -> bool:
    """Accept a stopped voter's directory as the original, and return whether it counted as a copy before. Raises
    StoreError.
    """
    if stored_peer.in_use(config.data_dir):
        raise StoreError(f"{config.name} is running on {config.data_dir}; stop it first")
    with stored_peer.writable(config) as store:
        was_recovering = _recovers_as_copy(store) and store.loss is None
        if was_recovering:
            store.put_recovering(False)
            store.commit()
        elif not _differs(store):
            return False
        _write(store, None)
    return True


def _describe(store: Store) -> str:
    return f"{store.data_dir} is a copy of the directory in which {store.identity.peer} ran, and may lack writes"


def _is_copy(config: PeerConfig) -> bool:
    if _read(config.data_dir) is None:
        return False
    with suppress(StoreError, *DAMAGE), stored_peer.opened(config) as store:  # the start reports these errors
        return _differs(store)
    return False


def _differs(store: Store) -> bool:
    """Return whether the store's files are others than those recorded, or older."""
    if (origin := _origin_of(store)) is None:
        return False
    if not origin.database.is_same(_File.at(store.path / DATA)):
        return True
    if not origin.itself.is_same(_File.at(store.path / ORIGIN_FILE)):
        return True
    last = store.last_log_entry()
    return store.loss is None and (1 if last is None else last.log_index) < origin.commit_index


def _recovers_as_copy(store: Store) -> bool:
    origin = _origin_of(store) if store.recovering() else None
    return origin is not None and origin.recovers_after == _last_recovery(store)


def _last_recovery(store: Store) -> tuple[int, int]:
    return store.recovered() or (0, 0)


def _origin_of(store: Store) -> _Origin | None:
    origin = _read(store.data_dir)
    identity = store.identity
    is_current = origin is not None and (origin.store_id, origin.epoch) == (identity.store_id, identity.epoch)
    return origin if is_current else None


def _read(data_dir: Path) -> _Origin | None:
    try:
        return msgspec.json.decode((store_path(data_dir) / ORIGIN_FILE).read_bytes(), type=_Origin)
    except (OSError, ValueError, msgspec.DecodeError):
        return None


def _write(store: Store, recovers_after: tuple[int, int] | None) -> None:
    path = store.path
    identity = store.identity
    fresh = path / f".{ORIGIN_FILE}.new"
    fresh.unlink(missing_ok=True)
    with fresh.open("wb") as file:
        files = _File.at(path / DATA), _File.at(fresh)
        origin = _Origin(identity.store_id, identity.epoch, *files, store.commit_index(), recovers_after)
        file.write(msgspec.json.encode(origin))
        file.flush()
        os.fsync(file.fileno())
    fresh.replace(path / ORIGIN_FILE)
    sync_directory(path)


def _agree(first: int | None, second: int | None) -> bool:
    return first is None or second is None or first == second
