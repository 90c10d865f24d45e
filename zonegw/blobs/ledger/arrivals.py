"""Arrivals: data that a gateway is writing. The key is durable before the first byte, so no data are ever unknown.

The row names the process that writes, its *holder*. It is deleted in the transaction that gives the data an owner, or
that lists them as garbage. In a group that first transaction leaves a receipt, because the holder asks again if the
leader changes before it has answered.
"""

from collections.abc import Iterator
from contextlib import suppress
from functools import partial

import msgspec

from zonegw.blobs import keys
from zonegw.blobs.ledger import deposits, owners
from zonegw.blobs.ledger.garbage import Garbage
from zonegw.database.catalogue import POSITION_ROW
from zonegw.database.quarantine import Quarantine
from zonegw.database.store import Txn, unpack
from zonegw.errors import Conflict, LeaseLost
from zonegw.records import UploadRow
from zonegw.stores.interface import DEFAULT_STORE, Target

TABLE = "uploads"
# Receipts are rows of the table `meta` between these keys.
_RECEIPTS = b"receipt."
_RECEIPTS_END = b"receipt/"


class Ticket(msgspec.Struct, frozen=True):
    """Names one arrival."""

    key: str
    holder: str


def gateway_of(holder: str) -> str:
    """A holder is GATEWAY/PROCESS. A single gateway has no name in it."""
    return holder.rpartition("/")[0]


def of_object(txn: Txn, name: str) -> UploadRow | None:
    """The arrival that writes the object with this name, which may be one of its packs."""
    row: UploadRow | None = txn.row(TABLE, name[:32].encode())
    return row


class Arrivals:
    """`uploads` by key."""

    def __init__(self, zone: str, garbage: Garbage, quarantine: Quarantine) -> None:
        self._zone = zone
        self._garbage = garbage
        # By image, the keys that have a row in the committed or the pending view. Every read of an image looks here.
        self._keys: dict[str, set[bytes]] = {}
        self._images: dict[bytes, str] = {}
        for key, row in quarantine.readable(TABLE, UploadRow):
            self._index(key, row["uuid"])

    # Reads.

    def images(self) -> list[str]:
        """The images for which `of_image` may find something."""
        return list(self._keys)

    def may_have(self, uuid: str) -> bool:
        return uuid in self._keys

    def of_image(self, txn: Txn, uuid: str) -> dict[str, UploadRow]:
        """The image's arrivals that this zone's uploads and imports have begun, by key."""
        rows = ((key, txn.row(TABLE, key)) for key in sorted(self._keys.get(uuid, ())))
        return {
            key.decode(): row for key, row in rows if row is not None and "from" not in row and "is_copy" not in row
        }

    def is_writing(self, txn: Txn, uuid: str, store: str) -> bool:
        """Whether this zone has begun to write data of the image into this store of its own."""
        rows = (txn.row(TABLE, key) for key in self._keys.get(uuid, ()))
        return any(row is not None and "from" not in row and row.get("store") == store for row in rows)

    @staticmethod
    def holders(txn: Txn) -> Iterator[Ticket]:
        """All arrivals. Those of releases without leases have the holder ""."""
        for key, packed in list(txn.scan(TABLE)):
            with suppress(ValueError, TypeError, AttributeError):  # the next start sets the row aside
                yield Ticket(key.decode(), unpack(packed).get("holder", ""))

    # Changes.

    def begin(self, txn: Txn, ticket: Ticket, target: Target, row: UploadRow) -> None:
        """Record data that are about to be written. Raises Conflict if the key is in use, or has been."""
        if self._is_used(txn, ticket.key) or txn.get("garbage", ticket.key.encode()) is not None:
            raise Conflict("there are data under this key already")
        zone, store = target
        place = {"store": store} if zone == self._zone else {"zone": zone}
        epoch, _ = txn.row("meta", POSITION_ROW) or (0, 0)
        txn.put_row(TABLE, ticket.key.encode(), {**row, **place, "holder": ticket.holder, "epoch": epoch})
        self._index(ticket.key.encode(), row["uuid"])
        if "from" not in row:
            self._garbage.note_new(ticket.key)

    def take_back(self, txn: Txn, ticket: Ticket) -> bool:
        """Before the checks for a `begin` in the same transaction: a repeated one must not meet its own row. Returns
        whether there was one."""
        return self._held(txn, ticket) is not None and txn.delete(TABLE, ticket.key.encode())

    def finish(self, txn: Txn, ticket: Ticket) -> UploadRow:
        """Call this in the transaction that gives the data an owner. Raises LeaseLost."""
        row = self._held(txn, ticket)
        if row is None:
            raise LeaseLost
        self._remove(txn, ticket.key)
        self.note_position(txn, ticket, 0)
        return row

    def abandon(self, txn: Txn, ticket: Ticket, written_to: Target | None = None) -> None:
        """The holder gives the data up. With `written_to` it is sure that they never got an owner, so they are garbage
        even if the lease has ended: the holder may have written on after the collector's visit."""
        if (row := self._held(txn, ticket)) is not None:
            self._remove(txn, ticket.key)
            self._list(txn, ticket.key, self._target(row))
            if "from" not in row:
                self._garbage.note_new(ticket.key)
        elif written_to is not None and not self._is_used(txn, ticket.key):
            self._list(txn, ticket.key, written_to)
            self._garbage.note_new(ticket.key)

    def expire(self, txn: Txn, key: str) -> None:
        """The holder is dead, so its data are garbage. Those from another zone stay until that zone withdraws them: if
        this database is an older copy, an image may have them."""
        row: UploadRow = txn.row(TABLE, key.encode())
        self._remove(txn, key)
        if "from" in row:
            deposits.hold(txn, key, row, 0)
        elif owners.owner(txn, key) is None:
            self._list(txn, key, self._target(row))
            if txn.get("garbage", key.encode()) is not None:
                ground = "the transfer was interrupted, and the registry has no such copy" if "is_copy" in row else None
                self._garbage.explain(txn, key, ground, row["uuid"], row.get("epoch"))

    def follow(self, txn: Txn, key: bytes) -> None:
        """The leader of the group has changed this row."""
        row = txn.row(TABLE, key)
        return self._unindex(key) if row is None else self._index(key, row["uuid"])

    # Receipts.

    @staticmethod
    def note_position(txn: Txn, ticket: Ticket, position: int) -> None:
        """After `finish`: the write at this position of the queue names the data."""
        if gateway_of(ticket.holder):
            txn.put_row("meta", _RECEIPTS + ticket.key.encode(), position)

    def receipt(self, txn: Txn, key: str) -> int | None:
        """That position, or 0, if the arrival was finished lately."""
        position: int | None = txn.row("meta", _RECEIPTS + key.encode())
        return position

    @staticmethod
    def receipts(txn: Txn) -> list[bytes]:
        return [key for key, _ in txn.scan("meta", _RECEIPTS, _RECEIPTS_END)]

    @staticmethod
    def drop_receipts(txn: Txn, receipts: list[bytes]) -> None:
        for key in receipts:
            txn.delete("meta", key)

    # Rows.

    @staticmethod
    def _held(txn: Txn, ticket: Ticket) -> UploadRow | None:
        row: UploadRow | None = txn.row(TABLE, ticket.key.encode())
        return row if row is not None and row.get("holder") == ticket.holder else None

    def _is_used(self, txn: Txn, key: str) -> bool:
        has_row = any(txn.get(table, key.encode()) is not None for table in (TABLE, deposits.TABLE, owners.TABLE))
        return has_row or self.receipt(txn, key) is not None

    def _target(self, row: UploadRow) -> Target:
        return row.get("zone", self._zone), row.get("store")

    def _list(self, txn: Txn, key: str, target: Target) -> None:
        zone, store = target
        if keys.is_adopted(key):  # they never became this zone's
            return
        if zone == self._zone:
            self._garbage.add(txn, key, store or DEFAULT_STORE)
        else:
            self._garbage.add_far(txn, key, zone)

    def _remove(self, txn: Txn, key: str) -> None:
        txn.delete(TABLE, key.encode())
        txn.after_commit(partial(self._unindex, key.encode()))

    def _index(self, key: bytes, uuid: str) -> None:
        self._images[key] = uuid
        self._keys.setdefault(uuid, set()).add(key)

    def _unindex(self, key: bytes) -> None:
        if (uuid := self._images.pop(key, None)) is not None:
            self._keys[uuid].remove(key)
            if not self._keys[uuid]:
                del self._keys[uuid]
