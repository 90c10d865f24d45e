"""Removes the rows of the zone's database that have outlived their image, encryption key or gateway.

Most such rows go with their image's tombstone. But an image that is deleted during a long partition leaves in a resync,
without one. This job deletes no image data.
"""

from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

from raftreg.service.workers import Delays, Due, Worker
from zonegw.blobs.ledger import owners
from zonegw.database import authors, schema
from zonegw.database.catalogue import key_of
from zonegw.database.quarantine import skip_bad_record
from zonegw.database.store import DamagedRow, Txn, pages, uuid_text
from zonegw.database.subsystem import Database
from zonegw.database.table import AnyTable
from zonegw.errors import RegistryAway, RegistryRefused
from zonegw.sync.uplink import Uplink

PERIOD_S = 86_400.0
"""The interval between two passes over the tables."""
# The delay of a pass while the catalogue is not current, or the registry unreachable.
_RETRY = Delays(60.0, 3600.0)

IsDead = Callable[[Txn, Any], bool]
"""A function that returns whether the row with this key is no longer needed."""


class DeadRows:
    """The leader's job that deletes rows whose subject is gone. `gateways` returns the gateways of the zone's group."""

    def __init__(self, db: Database, uplink: Uplink, gateways: Callable[[], list[str]]) -> None:
        self._db = db
        self._store = db.store
        self._uplink = uplink
        self._gateways = gateways

    def worker(self) -> Worker:
        """Return the worker that makes a pass soon after the start, and then every PERIOD_S."""
        return Worker(self._remove_all, PERIOD_S, retry_on=(RegistryAway, RegistryRefused), retry=_RETRY)

    def _is_current(self) -> bool:
        """Return whether an image that the catalogue lacks has really left it, as opposed to during a resync."""
        return self._uplink.up and self._db.feed_state.is_current

    async def _remove_all(self) -> Due | None:
        for table, is_dead in self._rules():
            for rows in pages(self._store.read, table, self._store.limits.prune_batch_max):
                if not self._is_current():
                    return Due(_RETRY.min_s)
                with self._store.transaction() as txn:
                    for key, _ in rows:
                        with skip_bad_record(f"a row of {table}"), suppress(DamagedRow):
                            if is_dead(txn, key):
                                txn.delete(table, key)
                await self._store.pause()
        for rows in pages(self._store.read, schema.KEY_USERS, self._store.limits.deletions_batch_max):
            if not self._is_current():
                return Due(_RETRY.min_s)
            await self._remove_key_users([key for key, _ in rows])
        await self._store.durable()
        return None

    def _rules(self) -> Iterator[tuple[AnyTable, IsDead]]:
        yield schema.SUPERSEDED, lambda txn, key: _has_left(txn, key.decode())
        yield schema.ATTEMPTS, lambda txn, key: _has_left(txn, key.decode())
        yield schema.BACKUP_SERIES, lambda txn, key: _has_left(txn, uuid_text(key))
        yield schema.NEWEST_BACKUPS, lambda txn, key: _has_left(txn, txn.required_row(schema.NEWEST_BACKUPS, key))
        yield schema.AUTHORS, lambda txn, key: not authors.is_needed(txn, key)
        yield schema.SPARED_CACHED, _is_back_or_deleted
        yield schema.GLANCE_COPIES, _has_no_data
        yield schema.SCRUB_VERIFIED, lambda _txn, key: key.decode() not in self._gateways()

    async def _remove_key_users(self, keys: list[bytes]) -> None:
        """Forget the encryption keys whose only image is deleted, and removed from every zone.

        The row of a shared key stays, since it doesn't name all images that may need the key.
        """
        read = self._store.read()
        users: dict[bytes, str] = {}
        for key in keys:
            with skip_bad_record(f"a row of {schema.KEY_USERS}"), suppress(DamagedRow):
                first, *others = read.required_row(schema.KEY_USERS, key)
                if not others and _has_left(read, first) and read.get(schema.GRAVES, key_of(first)) is None:
                    users[key] = first
        standings = await self._uplink.standings([{"uuid": uuid} for uuid in users.values()]) if users else []
        for (key, uuid), standing in zip(users.items(), standings, strict=True):
            if standing["standing"] != "deleted":
                continue
            if await self._uplink.holders_of_deleted({"uuid": uuid, "number": standing["number"]}) == []:
                with self._store.transaction() as txn:
                    if txn.row(schema.KEY_USERS, key) == [uuid]:
                        txn.delete(schema.KEY_USERS, key)
        await self._store.pause()


def _has_left(txn: Txn, uuid: str) -> bool:
    """Return whether the zone has neither the image, nor a write to it, nor data of it that the registry lacks."""
    return all(txn.get(table, key_of(uuid)) is None for table in (schema.CATALOGUE, schema.OVERLAY, schema.UNSEEN))


def _is_back_or_deleted(txn: Txn, key: bytes) -> bool:
    return any(txn.get(table, key_of(key.decode())) is not None for table in (schema.CATALOGUE, schema.DELETED))


def _has_no_data(txn: Txn, key: bytes) -> bool:
    return owners.owner(txn, txn.required_row(schema.GLANCE_COPIES, key)["key"]) is None
