"""Placement: writes image data into a data store of this zone or of another one.

The key is recorded durably before the first byte is written. The record is deleted in the transaction that gives the
data an owner. After a failure or a crash, recorded data without an owner are garbage.
"""

from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Protocol

from zonegw.config.limits import Limits
from zonegw.database.garbage import Garbage
from zonegw.database.quarantine import Quarantine
from zonegw.database.store import Store, Txn
from zonegw.errors import BadRequest, BodyTooLarge, NotLeader
from zonegw.records import StoredLocation
from zonegw.stores.interface import DEFAULT_STORE, Stored, Target, gather, mint_key
from zonegw.stores.own import OwnStores

# Disk format and container format.
Formats = tuple[str | None, str | None]


class OtherZones(Protocol):
    """The data stores of other zones."""

    async def write(
        self, zone: str, key: str, uuid: str, body: AsyncIterator[bytes], store: str | None = None
    ) -> Stored: ...


class Placement:
    """`uploads` by key: {"uuid"} with the "zone" of data in another zone, or the "store" of data in this one, which
    may be "is_staged". `target` finds the zone and the store that a client chose by name."""

    def __init__(
        self, store: Store, own: OwnStores, others: OtherZones, target: Callable[[str], Target], garbage: Garbage,
        quarantine: Quarantine, limits: Limits,
    ) -> None:  # fmt: skip
        self._store = store
        self._own = own
        self._others = others
        self._target = target
        self._garbage = garbage
        self._quarantine = quarantine
        self._limits = limits

    async def place(
        self, uuid: str, store: str, body: AsyncIterator[bytes], size: int | None = None, md5: str | None = None,
        *, project: str | None = None,
    ) -> StoredLocation:  # fmt: skip
        """Write `body` into the store with that name and return its location, to which the caller gives an owner
        (`owned`). A failure leaves nothing behind. `size` and `md5` are what the client announced. The memory
        of the upload counts towards the share of `project`."""
        return await self._place(uuid, self._target(store), body, size, md5, project)

    async def stage(
        self, uuid: str, body: AsyncIterator[bytes], size: int | None = None, md5: str | None = None
    ) -> StoredLocation:
        """Write `body` into files of this gateway."""
        return await self._place(uuid, (self._own.zone, self._own.local.name), body, size, md5, None, is_staged=True)

    async def _place(
        self, uuid: str, target: Target, body: AsyncIterator[bytes], size: int | None, md5: str | None,
        project: str | None, *, is_staged: bool = False,
    ) -> StoredLocation:  # fmt: skip
        key = mint_key()
        if size is not None and size > self._limits.image_max_bytes:
            raise _too_large(self._limits.image_max_bytes)
        await self._record(uuid, key, target, is_staged)
        with self.discarded_on_failure([key]):
            body = bounded(body, self._limits.image_max_bytes)
            stored = await self._write(uuid, target, key, body, size, project)
            _check_announced(stored, size, md5)
            return location(target[0], stored)

    async def _record(self, uuid: str, key: str, target: Target, is_staged: bool) -> None:
        zone, store = target
        row = {"uuid": uuid} | ({"store": store} if zone == self._own.zone else {"zone": zone})
        with self._store.transaction(grows=True) as txn:
            txn.put_row("uploads", key.encode(), row | {"is_staged": True} if is_staged else row)
        self._garbage.note_new(key)
        await self._store.durable()

    async def _write(
        self, uuid: str, target: Target, key: str, body: AsyncIterator[bytes], size: int | None, project: str | None
    ) -> Stored:
        zone, store = target
        if zone == self._own.zone:
            return await self._own.write(
                self._own.get(store or self._own.default), key, body, size, f"project {project}"
            )
        return await self._others.write(zone, key, uuid, gather(body, self._limits.data_chunk_bytes), store)

    @staticmethod
    def owned(txn: Txn, keys: Iterable[str]) -> None:
        """Call this in the transaction that gives placed data an owner."""
        for key in keys:
            txn.delete("uploads", key.encode())

    @contextmanager
    def discarded_on_failure(self, keys: list[str]) -> Iterator[None]:
        """Placed data that have no owner yet become garbage if the block fails."""
        try:
            yield
        except BaseException:
            with suppress(NotLeader), self._store.transaction() as txn:  # the next leader does it (`recover`)
                for key in keys:
                    self._discard(txn, key)
            raise

    def _discard(self, txn: Txn, key: str) -> None:
        row = txn.row("uploads", key.encode())
        if row is None:
            return
        txn.delete("uploads", key.encode())
        if zone := row.get("zone"):
            self._garbage.add_far(txn, key, zone)
        else:
            self._garbage.add(txn, key, row.get("store", DEFAULT_STORE))

    def recover(self, txn: Txn) -> None:
        """At start: data of uploads that a crash interrupted are garbage. Those from another zone stay until that zone
        withdraws them: if this database is an older copy, an image may have them."""
        for key in [key for key, _ in txn.scan("uploads")]:
            try:
                row = txn.row("uploads", key)
                if "from" in row:
                    txn.delete("uploads", key)
                    txn.put_row("deposits", key, row | {"size": 0})
                else:
                    self._discard(txn, key.decode())
            except (TypeError, ValueError, AttributeError, KeyError) as error:
                self._quarantine.move(txn, "uploads", key, error)


def location(zone: str, stored: Stored) -> StoredLocation:
    """The location of placed data, as the registry stores it."""
    return {
        "zone": zone, "store": stored.store, "key": stored.key, "size": stored.size, "md5": stored.md5,
        "sha512": stored.sha512, "status": "active",
    }  # fmt: skip


def data_attributes(placed: StoredLocation, virtual_size: int | None, formats: Formats) -> dict[str, Any]:
    """The attributes that an image gets with its data. `formats` are those that the data were inspected for: another
    zone may have changed the image's since, and a wrong label would make a hypervisor misread the data."""
    return {
        "disk_format": formats[0], "container_format": formats[1],
        "status": "active", "size": placed["size"], "virtual_size": virtual_size, "checksum": placed["md5"],
        "os_hash_algo": "sha512", "os_hash_value": placed["sha512"],
    }  # fmt: skip


def _check_announced(stored: Stored, size: int | None, md5: str | None) -> None:
    if size not in (None, stored.size):
        raise BadRequest(f"Size mismatch: {size} bytes were announced, {stored.size} came; nothing was kept of them")
    if md5 not in (None, stored.md5):
        raise BadRequest(f"Checksum mismatch: md5 {md5} was announced, {stored.md5} came; nothing was kept of the data")


async def bounded(body: AsyncIterator[bytes], max_bytes: int) -> AsyncIterator[bytes]:
    """The body. Raises BodyTooLarge after `max_bytes`."""
    total = 0
    async for piece in body:
        total += len(piece)
        if total > max_bytes:
            raise _too_large(max_bytes)
        yield piece


def _too_large(max_bytes: int) -> BodyTooLarge:
    return BodyTooLarge(f"an image has at most {max_bytes} bytes here (limits.image_max_bytes)")
