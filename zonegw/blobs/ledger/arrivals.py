"""Records *arrivals*: transfers that are writing image data. The key is durable before the first byte is written.

The row names the writing process, its *holder*. It is deleted in the transaction that gives the data an owner, or that
lists them as garbage. In a group, a finished arrival leaves a *receipt*, because the holder retries its request if the
leader changes before it has responded.
"""

from collections.abc import Iterator
from contextlib import suppress
from functools import partial

import msgspec

from zonegw.blobs import keys
from zonegw.blobs.ledger import owners, received_uploads
from zonegw.blobs.ledger.garbage import Garbage
from zonegw.database import schema
from zonegw.database.quarantine import Quarantine
from zonegw.database.store import Txn
from zonegw.errors import Conflict, LeaseLost
from zonegw.records import UploadRow
from zonegw.stores.interface import DEFAULT_STORE, Target


class Ticket(msgspec.Struct, frozen=True):
    """The identity of a running transfer: its data key, and the gateway process that writes it."""

    key: str
    holder: str


def gateway_of(holder: str) -> str:
    """Return the gateway's name from a process name of the form GATEWAY/PROCESS; "" for a single gateway."""
    return holder.rpartition("/")[0]


def of_object(txn: Txn, name: str) -> UploadRow | None:
    """Return the row of the running transfer that writes the object `name`, which may be a pack; None if none does."""
    return txn.row(schema.UPLOADS, name[:32].encode())


class Arrivals:
    """The ledger's record of the transfers in progress: the table `uploads`, by data key, with an index by image."""

    def __init__(self, zone: str, garbage: Garbage, quarantine: Quarantine) -> None:
        self._zone = zone
        self._garbage = garbage
        # By image, the keys that have a row in the committed or the pending view. Every read of an image checks this.
        self._keys: dict[str, set[bytes]] = {}
        self._images: dict[bytes, str] = {}
        for key, row in quarantine.readable(schema.UPLOADS, UploadRow):
            self._index(key, row["uuid"])

    # Reads.

    def images(self) -> list[str]:
        """Return the UUIDs of the images that may have a transfer in progress."""
        return list(self._keys)

    def may_have(self, uuid: str) -> bool:
        return uuid in self._keys

    def of_image(self, txn: Txn, uuid: str) -> dict[str, UploadRow]:
        """Return the image's running uploads and imports by key. Copies of existing data are left out, and so are
        uploads that other zones send here.
        """
        rows = ((key, txn.row(schema.UPLOADS, key)) for key in sorted(self._keys.get(uuid, ())))
        return {
            key.decode(): row for key, row in rows if row is not None and "from" not in row and "is_copy" not in row
        }

    def is_writing(self, txn: Txn, uuid: str, store: str) -> bool:
        """Return whether a transfer that this zone started is writing the image's data to this zone's `store`."""
        rows = (txn.row(schema.UPLOADS, key) for key in self._keys.get(uuid, ()))
        return any(row is not None and "from" not in row and row.get("store") == store for row in rows)

    @staticmethod
    def holders(txn: Txn) -> Iterator[Ticket]:
        """Yield the key and the writing process of each running transfer, or "" if its row names no process."""
        for key, packed in list(txn.scan(schema.UPLOADS)):
            with suppress(ValueError, TypeError, AttributeError):  # the next start quarantines the row
                yield Ticket(key.decode(), txn.decode(schema.UPLOADS, key, packed).get("holder", ""))

    # Changes.

    def begin(self, txn: Txn, ticket: Ticket, target: Target, row: UploadRow) -> None:
        """Record data that are about to be written. Raises Conflict if the ledger already has a record of the key."""
        if self._is_used(txn, ticket.key) or txn.get(schema.GARBAGE, ticket.key.encode()) is not None:
            raise Conflict("this data key is already in use")
        zone, store = target
        if zone != self._zone:
            row = row | {"zone": zone}
        elif store is not None:
            row = row | {"store": store}
        epoch, _ = txn.row(schema.FEED_POSITION) or (0, 0)
        txn.put_row(schema.UPLOADS, ticket.key.encode(), row | {"holder": ticket.holder, "epoch": epoch})
        self._index(ticket.key.encode(), row["uuid"])
        if "from" not in row:
            self._garbage.note_new(ticket.key)

    def undo_begin(self, txn: Txn, ticket: Ticket) -> bool:
        """Delete the row that an earlier `begin` with this ticket has left, and return whether there was one.

        Call this before the checks for a `begin`, in the same transaction, so that a retry doesn't conflict with
        itself.
        """
        return self._held(txn, ticket) is not None and txn.delete(schema.UPLOADS, ticket.key.encode())

    def finish(self, txn: Txn, ticket: Ticket) -> UploadRow:
        """End a successful transfer, and return its row. Raises LeaseLost if the ticket no longer holds it.

        Call this in the transaction that gives the data an owner.
        """
        row = self._held(txn, ticket)
        if row is None:
            raise LeaseLost
        self._remove(txn, ticket.key)
        self.note_position(txn, ticket, 0)
        return row

    def abandon(self, txn: Txn, ticket: Ticket, written_to: Target | None = None) -> None:
        """End a transfer that its process has given up, and list the data that it wrote as garbage.

        The process passes `written_to` if it is sure that the data never got an owner. They are then listed even if the
        lease has already ended, because the process may have kept writing after garbage collection.
        """
        if (row := self._held(txn, ticket)) is not None:
            self._remove(txn, ticket.key)
            self._list_as_garbage(txn, ticket.key, self._target(row))
            if "from" not in row:
                self._garbage.note_new(ticket.key)
        elif written_to is not None and not self._is_used(txn, ticket.key):
            self._list_as_garbage(txn, ticket.key, written_to)
            self._garbage.note_new(ticket.key)

    def expire(self, txn: Txn, key: str) -> None:
        """End the transfer of a dead process, and list the data that it wrote as garbage unless an image owns them.

        An upload from another zone is kept for its sender instead (`received_uploads`): if this database was rolled
        back, an image may own the data.
        """
        row = txn.required_row(schema.UPLOADS, key.encode())
        self._remove(txn, key)
        if "from" in row:
            received_uploads.hold(txn, key, row, 0)
        elif owners.owner(txn, key) is None:
            self._list_as_garbage(txn, key, self._target(row))
            if txn.get(schema.GARBAGE, key.encode()) is not None:
                ground = "the transfer was interrupted, and the registry has no such copy" if "is_copy" in row else None
                self._garbage.annotate(txn, key, ground, row["uuid"], row.get("epoch"))

    def follow(self, txn: Txn, key: bytes) -> None:
        """Update the in-memory index after the group's leader has changed the row `key`."""
        row = txn.row(schema.UPLOADS, key)
        if row is None:
            self._unindex(key)
        else:
            self._index(key, row["uuid"])

    # Receipts.

    @staticmethod
    def note_position(txn: Txn, ticket: Ticket, position: int) -> None:
        """Record that a transfer has finished, with the queue `position` of the pending write that registers its data.

        Only a group keeps this record (a *receipt*), for retries after a change of leader.
        """
        if gateway_of(ticket.holder):
            txn.put_row(schema.RECEIPTS, ticket.key.encode(), position)

    def receipt(self, txn: Txn, key: str) -> int | None:
        """Return the write queue position that was recorded for a recently finished transfer.

        The result is 0 if the transfer finished without a position, and None if there is no record of it.
        """
        return txn.row(schema.RECEIPTS, key.encode())

    @staticmethod
    def receipts(txn: Txn) -> list[bytes]:
        return [key for key, _ in txn.scan(schema.RECEIPTS)]

    @staticmethod
    def drop_receipts(txn: Txn, receipts: list[bytes]) -> None:
        for key in receipts:
            txn.delete(schema.RECEIPTS, key)

    # Rows.

    @staticmethod
    def _held(txn: Txn, ticket: Ticket) -> UploadRow | None:
        row = txn.row(schema.UPLOADS, ticket.key.encode())
        return row if row is not None and row.get("holder") == ticket.holder else None

    def _is_used(self, txn: Txn, key: str) -> bool:
        has_row = any(
            txn.get(table, key.encode()) is not None for table in (schema.UPLOADS, schema.DEPOSITS, schema.OWNERS)
        )
        return has_row or self.receipt(txn, key) is not None

    def _target(self, row: UploadRow) -> Target:
        return row.get("zone", self._zone), row.get("store")

    def _list_as_garbage(self, txn: Txn, key: str, target: Target) -> None:
        zone, store = target
        if keys.is_adopted(key):  # an object whose adoption failed never became this zone's
            return
        if zone == self._zone:
            self._garbage.add(txn, key, store or DEFAULT_STORE)
        else:
            self._garbage.add_far(txn, key, zone)

    def _remove(self, txn: Txn, key: str) -> None:
        txn.delete(schema.UPLOADS, key.encode())
        txn.after_commit(partial(self._unindex, key.encode()))

    def _index(self, key: bytes, uuid: str) -> None:
        self._images[key] = uuid
        self._keys.setdefault(uuid, set()).add(key)

    def _unindex(self, key: bytes) -> None:
        if (uuid := self._images.pop(key, None)) is not None:
            self._keys[uuid].remove(key)
            if not self._keys[uuid]:
                del self._keys[uuid]
