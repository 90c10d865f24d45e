"""The operations with which operators list, retry and discard parked writes.

A chain is a parked write together with the later writes that depend on it. It is retried or discarded as a whole.
Irreversible steps (creating a second image, removing data) wait until it is certain that the registry has not applied
the write after all.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator
from functools import partial
from itertools import islice
from typing import Any
from uuid import uuid4

from zonegw.blobs.ledger import owners
from zonegw.blobs.ledger.garbage import Garbage
from zonegw.database.store import Txn
from zonegw.database.write_queue import PendingWrite
from zonegw.errors import Conflict, NotFound
from zonegw.images.activity import Activity
from zonegw.images.images import Images
from zonegw.records import Location, ParkedRow
from zonegw.sync import parking
from zonegw.sync.retries import Retries


class ParkedWrites:
    """Lists, retries and discards parked writes for operators.

    `confirmed` waits until the catalogue has caught up with the registry's current state.
    """

    def __init__(
        self,
        images: Images,
        retries: Retries,
        activity: Activity,
        garbage: Garbage,
        confirmed: Callable[[], Awaitable[None]],
    ) -> None:
        self._store = images.store
        self._queue = images.queue
        self._catalogue = images.catalogue
        self._batch_max = images.limits.park_batch_max
        self._activity = activity
        self._garbage = garbage
        self._confirmed = confirmed
        self.retries = retries

    # Reads.

    def list_after(self, after: int, rows: int) -> list[ParkedRow]:
        """Return up to `rows` parked writes that follow the queue position `after`, in order."""
        return list(islice(self._queue.parked(self._store.committed(), after), rows))

    def describe(self, position: int) -> dict[str, Any]:
        """Return the details of the parked write at `position`. Raises NotFound.

        "chain" has the later writes that depend on it, limited by `park_batch_max`. "registered" is the registry's
        version of the image, if any.
        """
        read = self._store.read()
        row = self._get(read, position)
        _, *chain = islice(self._queue.chain(read, row), self._batch_max)
        image = self._catalogue.registered(read, row["write"]["uuid"])
        return {**row, "chain": chain, "registered": None if image is None or "unregistered" in image else image}

    def _get(self, txn: Txn, position: int) -> ParkedRow:
        row = self._queue.parked_at(txn, position)
        if row is None:
            raise NotFound(f"no write is parked at position {position}: see `zonegw parked list`")
        return row

    def _head(self, txn: Txn, position: int) -> ParkedRow:
        """Return the parked write at `position`. Raises NotFound, or Conflict if it depends on an earlier parked
        write.
        """
        row = self._get(txn, position)
        if self.retries.is_blocked(txn, row):
            raise Conflict(
                f"the write at position {position} depends on position {row['behind']}: retry or discard that write"
            )
        return row

    # Retry.

    async def retry(self, position: int, *, new_uuid: bool = False) -> dict[str, Any]:
        """Put a parked write and its dependent writes back into the write queue. With `new_uuid`, their image gets a
        new UUID.

        Returns the image's "uuid", and the number of writes as "retried".
        """
        read = self._store.read()
        head = self._head(read, position)
        uuid = await self._choose_new_uuid(head) if new_uuid else head["write"]["uuid"]
        if not new_uuid and self.retries.may_target_other_image(read, head):
            raise Conflict(
                f"the registry has another image with the UUID {uuid}: retry with --new-uuid, or discard the write"
            )
        staged = partial(self._activity.staged.move, uuid=head["write"]["uuid"], heir=uuid)
        return {"uuid": uuid, "retried": await self.retries.retry(head, uuid, staged if new_uuid else None)}

    async def _choose_new_uuid(self, head: ParkedRow) -> str:
        """Return a new UUID for retrying the parked create `head`. Raises Conflict if the image can't safely get one
        now.
        """
        command = head["write"]["command"]
        if command["op"] != "create_image":
            raise Conflict("only a write that creates an image can be retried with --new-uuid")
        if self._catalogue.registered(self._store.read(), command["uuid"]) is None or not self._garbage.has_caught_up():
            await self._confirmed()
        read = self._store.read()
        if self._catalogue.registered(read, command["uuid"]) and not self.retries.may_target_other_image(read, head):
            raise Conflict("the registry has this image: retry without --new-uuid")
        if self._activity.transfer(command["uuid"]) is not None or self._activity.jobs.is_busy(command["uuid"]):
            raise Conflict("data of the image are being uploaded or imported: retry when that has finished")
        for location in _locations(self._queue.chain(read, head)):
            if owners.owner(read, location["key"]) not in (None, command["uuid"]):
                # The database was restored from an older copy, and the write was retried after that copy was made.
                raise Conflict("the image's data belong to another image by now: discard the write")
        return str(uuid4())

    async def retry_all(self, code: str) -> dict[str, Any]:
        """Start a background job that retries the writes parked for the reason `code`, except those that could
        overwrite newer changes or alter another image with the same UUID.

        Return the job's fields, and under "parked" the number of parked writes by reason, not counting dependent
        writes.
        """
        parked = await self._count_by_reason()
        job = self.retries.retry_all(code)
        await self._store.durable()
        return {**job, "parked": parked}

    async def _count_by_reason(self) -> Counter[str]:
        counts: Counter[str] = Counter()
        after = 0
        while rows := self.list_after(after, self._batch_max):
            counts.update(row["reason"]["code"] for row in rows if row["behind"] is None)
            after = rows[-1]["write"]["position"]
            await asyncio.sleep(0)  # there may be a million of them
        return counts

    # Discard.

    async def discard(self, position: int, *, confirmed: bool = False) -> dict[str, Any]:
        """Delete a parked write, its dependent writes, and the image data that then belong to no image.

        Raises Conflict if the writes have added data, unless `confirmed` is set. Returns the image's "uuid", and the
        number of writes as "discarded".
        """
        head = self._head(self._store.read(), position)
        has_data = next(_locations(self._queue.chain(self._store.read(), head)), None) is not None
        if has_data and not confirmed:
            raise Conflict(
                f"the write at position {position} has image data, which would be deleted too: repeat with --yes to "
                "confirm"
            )
        discarded = self._drop(head)
        await self._store.durable()
        return {"uuid": head["write"]["uuid"], "discarded": discarded}

    def _drop(self, head: ParkedRow) -> int:
        """Delete the parked write `head` and its dependent writes, and return their number.

        This takes one transaction: if only `head` were gone, a retry could apply the remaining writes to another image
        with the same UUID.
        """
        uuid = head["write"]["uuid"]
        with self._store.transaction() as txn:
            parking.check_complete(txn, self._queue, self._catalogue, head)
            if self._queue.parked_at(txn, head["write"]["position"]) is None:
                return 0
            rows = list(self._queue.chain(txn, head))
            registered = self._catalogue.registered(txn, uuid)
            is_registered = registered is not None and not self.retries.may_target_other_image(txn, head)
            for row in rows:
                self._queue.unpark(txn, PendingWrite(**row["write"]))
            self._catalogue.remove_patches(txn, uuid, [row["write"]["position"] for row in rows])
            others = _locations(self._queue.parked_of(txn, uuid))
            owned = self._catalogue.data_keys(txn, uuid) | {location["key"] for location in others}
            added = (location for location in _locations(rows) if location["key"] not in owned)
            unowned = [location for location in added if owners.owner(txn, location["key"]) in (None, uuid)]
            self._garbage.discard(txn, unowned, "an operator has discarded its parked write")
            if head["write"]["command"]["op"] == "create_image" and not is_registered:
                self._activity.image_deleted(txn, uuid)
        return len(rows)


def _locations(rows: Iterable[ParkedRow]) -> Iterator[Location]:
    """Yield the data locations that these parked writes add to their images."""
    for row in rows:
        command = row["write"]["command"]
        if command["op"] == "update_image":
            yield from command["add_locations"]
