"""Mounts: whether the directories of this machine's data stores are those that it has used before.

A file system that is not mounted looks like an empty one. So each directory of data has a file that names it, and while
that differs from what this gateway knows, nothing is written or removed there.
"""

import asyncio
import logging
import os
from functools import partial
from pathlib import Path
from uuid import uuid4

from zonegw.config.limits import Limits
from zonegw.database.store import Store, Txn
from zonegw.stores.disk import DiskHangs
from zonegw.stores.file_writer import fsync_directory
from zonegw.stores.filesystem import FilesystemStore

logger = logging.getLogger(__name__)

IDENTITY_FILE = "store.id"
_ABSENT_EVERY_S = 2.0


class Mounts:
    """Sets `is_absent` of the data stores. `unmounted` names one that is. `store` is this machine's own."""

    def __init__(self, store: Store, files: list[FilesystemStore], limits: Limits) -> None:
        self._store = store
        self._files = files
        self._limits = limits
        self.unmounted: str | None = None
        for one in files:
            one.is_absent = not self._is_known(one, identity_in(one.directory))
        self._note_unmounted()

    async def identify(self) -> set[str]:
        """Look at the directories again; returns the names of the stores whose file system hangs or fails."""
        silent = set()
        for store in self._files:
            try:
                await store.mounted(self._is_known(store, await store.disk.call(partial(identity_in, store.directory))))
            except (DiskHangs, OSError) as error:
                logger.error("data store %s can't be compared with the catalogue now: %s", store.name, error)
                silent.add(store.name)
        self._note_unmounted()
        return silent

    async def watch(self) -> None:
        """Look again every `lost_data_retry_s`; never returns."""
        while True:
            await asyncio.sleep(self._limits.lost_data_retry_s)
            await self.identify()

    async def await_returns(self) -> None:
        """Look often while a directory is absent, because uploads wait for it; never returns."""
        while True:
            await asyncio.sleep(_ABSENT_EVERY_S)
            if self.unmounted is not None:
                await self._store.writer(self.identify)

    def _note_unmounted(self) -> None:
        before = self.unmounted
        self.unmounted = None
        for store in self._files:
            if store.is_absent:
                self.unmounted = (
                    f"{store.directory} is not the directory that data store {store.name} has used before: mount its "
                    f"file system; if its disk is new, write {self._recorded(store)} to {IDENTITY_FILE} there"
                )
        if self.unmounted not in (None, before):
            logger.error("%s", self.unmounted)

    def _recorded(self, store: FilesystemStore) -> str | None:
        return recorded(self._store.read(), store.name)

    def _is_known(self, store: FilesystemStore, found: str | None) -> bool:
        file = store.directory / IDENTITY_FILE
        known = self._recorded(store)
        if known is not None:
            return found == known
        if found is None:
            with file.open("a") as out:  # durable before the row; another gateway may do the same just now
                out.write(f"{uuid4()}\n")
                out.flush()
                os.fsync(out.fileno())
            fsync_directory(file.parent)
            found = identity_in(store.directory)
        with self._store.transaction() as txn:
            txn.put_row("meta", f"data_store.{store.name}".encode(), found)
        return True


def recorded(txn: Txn, store: str) -> str | None:
    """The ID of the directory that the store with this name has used."""
    found: str | None = txn.row("meta", f"data_store.{store}".encode())
    return found


def identity_in(directory: Path) -> str | None:
    """What the store's directory calls itself. Further lines tell a copy from its original (`places`)."""
    file = directory / IDENTITY_FILE
    return (file.read_text().strip().partition("\n")[0] or None) if file.exists() else None
