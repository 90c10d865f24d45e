"""Copies the data of Glance's images that no store of this zone has, such as data in the stores `http` and `cinder`.

A copy is written before its image is registered, so no client sees the image without data. Until then, and after an
undo, no image owns the copy. The next import finds it again in `schema.GLANCE_COPIES`.
"""

from collections.abc import AsyncIterator
from typing import ClassVar

import msgspec

from zonegw.blobs.ingest import Grant
from zonegw.blobs.ledger import owners
from zonegw.blobs.ledger.arrivals import Ticket
from zonegw.blobs.steps import FINISH_TIMEOUT_S, Handlers, Step
from zonegw.blobs.subsystem import Blobs
from zonegw.database import schema
from zonegw.database.store import Store, Txn
from zonegw.errors import BadRequest
from zonegw.records import Location, StoredLocation


class Expected(msgspec.Struct):
    """The size and hashes that Glance reports for an image's data."""

    size: int | None = None
    md5: str | None = None
    sha512: str | None = None


class BeginGlanceCopy(Step[Grant]):
    ticket: Ticket
    uuid: str


class FinishGlanceCopy(Step[None]):
    patience_s: ClassVar[float] = FINISH_TIMEOUT_S

    ticket: Ticket
    placed: StoredLocation


class GlanceCopies:
    """Writes data from Glance to the default store.

    Quotas and inspection are skipped, because Glance accepted the data.
    """

    def __init__(self, store: Store, blobs: Blobs) -> None:
        self._store = store
        self._ingest = blobs.ingest
        self._ledger = blobs.ledger
        blobs.steps.add(self)

    def handlers(self) -> Handlers:
        return {BeginGlanceCopy: self._begin, FinishGlanceCopy: self._finish}

    async def write(self, uuid: str, body: AsyncIterator[bytes], expected: Expected) -> StoredLocation:
        """Store `body` as the data of image `uuid`, and return their location. Incomplete or wrong data become garbage.

        Raises BadRequest if the data don't match `expected`, and the errors of the data store.
        """
        async with self._ingest.arrival() as arrival:
            await arrival.begin(BeginGlanceCopy(arrival.ticket, uuid))
            placed = await arrival.write(body, "take-over", expected.size, expected.md5)
            if expected.sha512 not in (None, placed["sha512"]):
                raise BadRequest(
                    "the data that Glance sends don't have the image's os_hash_value, and nothing was kept; if they "
                    "are right, import the image with --image and --accept-data"
                )
            await arrival.finish(FinishGlanceCopy(arrival.ticket, placed))
        return placed

    async def _begin(self, step: BeginGlanceCopy) -> Grant:
        own = self._ingest.transfers.own
        arrivals = self._ledger.arrivals
        with self._store.transaction(grows=True) as txn:
            arrivals.undo_begin(txn, step.ticket)
            arrivals.begin(txn, step.ticket, (own.zone, own.default), {"uuid": step.uuid})
        return Grant((own.zone, own.default), {"uuid": step.uuid})

    async def _finish(self, step: FinishGlanceCopy) -> None:
        arrivals = self._ledger.arrivals
        if arrivals.receipt(self._store.read(), step.ticket.key) is None:
            with self._store.transaction() as txn:
                uuid = arrivals.finish(txn, step.ticket)["uuid"]
                owners.record(txn, uuid, [step.placed])
                txn.put_row(schema.GLANCE_COPIES, _key(uuid), step.placed)
        self._ledger.garbage.note_named([step.ticket.key])


def made_for(txn: Txn, uuid: str) -> list[Location]:
    """Return a list with the location of the image's latest copy from Glance, or an empty list if there is none."""
    placed = txn.row(schema.GLANCE_COPIES, _key(uuid))
    return [placed] if placed and owners.owner(txn, placed["key"]) == uuid.lower() else []


def forget(txn: Txn, uuid: str) -> None:
    txn.delete(schema.GLANCE_COPIES, _key(uuid))


def _key(uuid: str) -> bytes:
    return uuid.lower().encode()
