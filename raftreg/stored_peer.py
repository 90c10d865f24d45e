"""Accesses a registry peer through its directory instead of its API: its configuration and its LMDB database
(*store*).
"""

from __future__ import annotations

import contextlib
import fcntl
import os
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import lmdb

from raftreg import config
from raftreg.config import PeerConfig
from raftreg.migrations import outdated
from raftreg.raft.journal import Journal
from raftreg.raft.membership import Members, decode, logged_addresses, present_identity
from raftreg.service.failed_start import closed_on_failure
from raftreg.state.encoding.tables import DamagedHead, DamagedRecord, UnknownLevel
from raftreg.storage.errors import NeverStarted, StoreError
from raftreg.storage.identity import Identity, has_store, store_path
from raftreg.storage.records import Position
from raftreg.storage.store import Store


@dataclass(frozen=True)
class Configured:
    """The configuration of a peer, and its file."""

    file: Path
    settings: PeerConfig

    @property
    def has_store(self) -> bool:
        return has_store(self.settings.data_dir)


@dataclass(frozen=True)
class StoredPeer:
    """The Raft metadata in a peer's store, without its log and its state.

    - `identity` has the current voters. `uncertain` means that their set may never have been committed.
    - `last` is (term, index) of the last log entry.
    - `settled` means that no offline change of the voters is still in progress (`raftreg.raft.voter_set`).
    - `addresses` are those of the voters that were added or moved through the log.
    - `is_outdated` means that it needs a migration (`raftreg.migrations`).
    - `loss` says why its write-ahead file may lack acknowledged writes.
    """

    configured: Configured
    identity: Identity
    term: int
    last: tuple[int, int]
    commit_index: int
    recovering: bool
    settled: bool
    changed_by_log: bool
    uncertain: bool
    positions: dict[str, Position]
    addresses: dict[str, tuple[str, str]]
    is_outdated: bool = False
    loss: str | None = None

    @property
    def settings(self) -> PeerConfig:
        return self.configured.settings


def require_readable(store: Store, *, any_level: bool = False) -> Store:
    """Return `store` if this release runs at its feature level. Otherwise close it and raise StoreError.

    With `any_level`, a store that needs a migration is accepted too.
    """
    with closed_on_failure(store.close):
        if needs_migration(store) and not any_level:
            raise StoreError(outdated.advice(store))
    return store


def needs_migration(store: Store) -> bool:
    """Return whether a store needs a migration. Raises StoreError if it needs a later release."""
    try:
        return outdated.is_outdated(store)
    except UnknownLevel as unknown:
        raise StoreError(f"{store.path} needs another release: {unknown}") from None
    except (DamagedHead, DamagedRecord):
        return False  # `Store.check_log` reports it, and so does every reader of the state


def in_use(data_dir: Path) -> bool:
    """Return whether another process has the store open, by probing LMDB's lock.

    A process that has opened the store itself must not call this: it would lose its own lock.
    """
    lock = store_path(data_dir) / "lock.mdb"
    if not lock.exists():
        return False
    with lock.open("r+b") as file:
        try:
            fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, 0, os.SEEK_SET)
        except OSError:
            return True
    return False


@contextlib.contextmanager
def opened(settings: PeerConfig, *, any_level: bool = False) -> Iterator[Store]:
    """Open a peer's store for reading, even while the peer runs.

    Raises StoreError, also when the store belongs to another peer than the configuration. For `any_level`, see
    `require_readable`.
    """
    with opened_at(settings.data_dir, settings.name, settings.limits.map_size_bytes, any_level=any_level) as store:
        yield store


@contextlib.contextmanager
def opened_at(data_dir: Path, name: str, map_size_bytes: int, *, any_level: bool = False) -> Iterator[Store]:
    """Open the store of the peer `name` in `data_dir` for reading, even while the peer runs. Raises StoreError."""
    try:
        store = require_readable(
            Store(data_dir, map_size_bytes=map_size_bytes, peer=name, read_only=True), any_level=any_level
        )
    except NeverStarted:
        # Log and state do not exist yet. They are created here in a transaction that is never committed.
        store = Store(data_dir, map_size_bytes=map_size_bytes, peer=name)
    try:
        yield store
    finally:
        store.close()


def writable(settings: PeerConfig) -> contextlib.closing[Store]:
    """Open a stopped peer's store for writing in a `with` block, which must commit its own changes. Raises
    StoreError.
    """
    store = Store(settings.data_dir, map_size_bytes=settings.limits.map_size_bytes, peer=settings.name)
    return contextlib.closing(require_readable(store))


def read(configured: Configured) -> StoredPeer:
    """Read the store of a peer, which may be running. Raises StoreError."""
    with opened(configured.settings, any_level=True) as store:
        return read_from_store(configured, store)


def learnt_urls(settings: PeerConfig) -> dict[str, str]:
    """Return the API URLs of the voters that were added or moved at run time, by name, as this peer's store has
    them.
    """
    try:
        store = Store(
            settings.data_dir, map_size_bytes=settings.limits.map_size_bytes, peer=settings.name, read_only=True
        )
        with contextlib.closing(store):
            members = decode(store.members(), store.identity)
    except (StoreError, lmdb.Error, OSError):
        return {}
    by_name = members.members if members is not None else {}
    return {name: member.api for name, member in by_name.items() if member.api}


def identity_of(settings: PeerConfig) -> Identity | None:
    """Return the identity that a peer's store records, or None if the store can't be read."""
    try:
        with opened(settings, any_level=True) as store:
            return store.identity
    except (StoreError, lmdb.Error):
        return None


def is_intact(settings: PeerConfig) -> bool:
    """Return whether a peer's store can be opened, and is not marked as corrupt."""
    try:
        with opened(settings, any_level=True) as store:
            return store.damage() is None
    except (StoreError, lmdb.Error):
        return False


def read_from_store(configured: Configured, store: Store) -> StoredPeer:
    """Read a peer's Raft metadata (voters, term, log positions) from its open store."""
    last = store.last_log_entry()
    return StoredPeer(
        configured=configured,
        identity=present_identity(store),
        term=store.hard_state()[0],
        last=(last[2], last[1]) if last is not None else (0, 0),
        commit_index=store.commit_index(),
        recovering=store.recovering(),
        settled=not store.identity.previous_peers or store.voters_met() is not None,
        changed_by_log=store.identity.joined or decode(store.members(), store.identity) is not None,
        uncertain=Members(store, Journal(store)).pending,
        positions=store.positions(),
        addresses=logged_addresses(store),
        is_outdated=needs_migration(store),
        loss=store.loss,
    )


def configured(directory: Path) -> Configured:
    """Load a peer's configuration, given its directory or its configuration file. Raises ConfigError."""
    file = config.find(directory)
    return Configured(file, config.load(file))


def load_peers(directory: Path) -> list[Configured]:
    """Load the configurations of all peers in a cluster's directory, or of the one peer whose directory or file is
    given.

    Raises ConfigError.
    """
    if directory.is_file() or (directory / config.FILE_NAME).is_file():
        files = [config.find(directory)]
    else:
        files = config.files_below(directory)
    return [Configured(file, config.load(file)) for file in files]
