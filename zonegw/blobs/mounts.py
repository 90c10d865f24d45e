"""Detects data store directories whose file system is not mounted.

An unmounted file system looks like an empty one. Each data directory therefore has a file with a unique ID. While that
ID differs from the one that this gateway has recorded, the store refuses writes and deletes.
"""

import logging
import os
from functools import partial
from pathlib import Path
from uuid import uuid4

from raftreg.service.problems import Problem
from raftreg.service.workers import Worker
from zonegw.config.limits import Limits
from zonegw.database import schema
from zonegw.database.store import Store, Txn
from zonegw.stores.disk import DiskHangs
from zonegw.stores.file_writer import fsync_directory
from zonegw.stores.filesystem import FilesystemStore

logger = logging.getLogger(__name__)

IDENTITY_FILE = "store.id"
_ABSENT_EVERY_S = 2.0


class Mounts:
    """Checks that each file store's directory is mounted, by its ID file, and sets the store's `is_absent`.

    `store` is this machine's own database.
    """

    def __init__(self, store: Store, files: list[FilesystemStore], limits: Limits) -> None:
        self._store = store
        self._files = files
        self._limits = limits
        self._problem = Problem("unmounted store", logger, level=logging.ERROR)
        for file_store in files:
            file_store.is_absent = not self._is_known(file_store, identity_in(file_store.directory))
        self._note_unmounted()

    @property
    def unmounted(self) -> str | None:
        """The message about an unmounted store, if any. The status shows it as a part of the problem `data`."""
        return self._problem.text

    async def identify(self) -> set[str]:
        """Check each directory's ID file again. Return the names of the stores whose file system hangs or fails."""
        failing = set()
        for store in self._files:
            try:
                identity = await store.disk.call(partial(identity_in, store.directory))
                await store.set_mounted(self._is_known(store, identity))
            except (DiskHangs, OSError) as error:
                logger.error("can't check whether data store %s is mounted: %s", store.name, error)
                failing.add(store.name)
        self._note_unmounted()
        return failing

    def worker(self) -> Worker:
        """Return the worker that checks every `lost_data_retry_s` whether the directories are mounted."""

        async def step() -> None:
            await self.identify()

        return Worker(step, self._limits.lost_data_retry_s, waits_first=True)

    def absence_worker(self) -> Worker:
        """Return the worker that polls frequently for the return of an unmounted directory, because uploads wait."""
        return Worker(self._identify_if_unmounted, _ABSENT_EVERY_S, waits_first=True)

    async def _identify_if_unmounted(self) -> None:
        if self._problem.messages():
            await self._store.writer(self.identify)

    def _note_unmounted(self) -> None:
        message = None
        for store in self._files:
            if store.is_absent:
                message = (
                    f"{store.directory} is not the directory that data store {store.name} has used before: mount its "
                    f"file system; if its disk is new, write {self._recorded(store)} to {IDENTITY_FILE} there"
                )
        self._problem.set(message)

    def _recorded(self, store: FilesystemStore) -> str | None:
        return recorded(self._store.read(), store.name)

    def _is_known(self, store: FilesystemStore, identity: str | None) -> bool:
        """Return whether the directory's ID is the recorded one. On first use, create and record the ID."""
        file = store.directory / IDENTITY_FILE
        known = self._recorded(store)
        if known is not None:
            return identity == known
        if identity is None:
            with file.open("a") as out:  # durable before the row; another gateway may do the same just now
                out.write(f"{uuid4()}\n")
                out.flush()
                os.fsync(out.fileno())
            fsync_directory(file.parent)
            identity = identity_in(store.directory)
        with self._store.transaction() as txn:
            txn.put_row(schema.STORE_IDS, store.name.encode(), identity)
        return True


def recorded(txn: Txn, store: str) -> str | None:
    """Return the directory ID that is recorded for the data store, or None before its first use."""
    return txn.row(schema.STORE_IDS, store.encode())


def identity_in(directory: Path) -> str | None:
    """Return the directory's ID, which is the first line of its file `store.id`; None if there is none.

    Further lines distinguish a copied store from its original (`places`).
    """
    file = directory / IDENTITY_FILE
    if not file.exists():
        return None
    return file.read_text().strip().partition("\n")[0] or None
