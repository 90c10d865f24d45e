"""Keeps what an import of another zone has uploaded so far, so that its next attempt sends only the rest.

The sender names its transfer, asks how much of it has arrived, and uploads from there on. This zone writes the data to
its store from the beginning, and takes the first part from the journal. The sender compares the digests of the whole.
"""

import hashlib
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing
from dataclasses import dataclass

from zonegw.blobs.remote.journal import Journal, Journals
from zonegw.blobs.stores import OwnStores
from zonegw.copies.orders import Subject
from zonegw.copies.remote_uploads import RemoteUploads, check_uuid
from zonegw.errors import DataUnavailable, StorageFull
from zonegw.records import StoredLocation


@dataclass(frozen=True, slots=True)
class ResumableUploads:
    """Accepts the uploads of other zones that name their `transfer`. Methods raise BadRequest for a wrong subject."""

    uploads: RemoteUploads
    journals: Journals
    own: OwnStores

    async def kept_bytes(self, subject: Subject, transfer: str) -> int:
        """Return how many bytes from the start of the transfer this gateway has kept."""
        return await self._journal(subject, transfer).prefix_bytes()

    async def accept(
        self, subject: Subject, transfer: str, key: str, offset: int, body: AsyncIterator[bytes]
    ) -> StoredLocation:
        """Store the kept data up to `offset` and then `body` under `key`, and return their location.

        Raises the errors of `RemoteUploads.accept`, and DataUnavailable if fewer than `offset` bytes are kept.
        """
        journal = self._journal(subject, transfer)
        try:
            async with aclosing(_joined(journal, offset, body)) as whole:
                placed = await self.uploads.accept(subject.zone, subject.uuid, key, whole, subject.store)
        except StorageFull:
            await journal.discard()
            raise
        finally:
            await journal.flush()
        await journal.discard()
        return placed

    def _journal(self, subject: Subject, transfer: str) -> Journal:
        check_uuid(subject.uuid)
        # The zone is part of the name, so that no zone can put data into another zone's transfer.
        name = hashlib.sha256(ascii((subject.zone, transfer)).encode()).hexdigest()[:32]
        return self.journals.open_named(subject.uuid, name, self.own.chosen(subject.store).name)


async def _joined(journal: Journal, offset: int, body: AsyncIterator[bytes]) -> AsyncGenerator[bytes]:
    """Yield the journal's data up to `offset`, and then `body`, which is added to the journal."""
    position = 0
    while position < offset:
        record = await journal.first_from(position)
        if record is None or record[0] > position:
            raise DataUnavailable("the first part of the resumed upload is no longer here: upload it again")
        piece = record[1][position - record[0] : offset - record[0]]
        position += len(piece)
        yield piece
    async for piece in body:
        await journal.first_from(position)  # new data are kept only after the end of the journal has been read
        await journal.keep(position, piece)
        position += len(piece)
        yield piece
