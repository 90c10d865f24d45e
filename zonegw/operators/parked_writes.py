"""The operations with which operators list, retry and discard parked writes.

A chain is a parked write together with the later writes to its image that were parked because of it. It is retried as
a whole. A discard drops only the writes that depend on the first one (`zonegw.sync.conflicts`).
Irreversible steps (creating a second image, removing data) wait until it is certain that the registry has not applied
the write after all.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import islice, takewhile
from typing import Any, Literal, TypedDict
from uuid import uuid4

from raftreg.listeners import time_slices
from raftreg.service.human_values import counted
from raftreg.service.logs import log_request
from zonegw.blobs.ledger import owners
from zonegw.blobs.ledger.garbage import Garbage
from zonegw.database import authors, schema
from zonegw.database.catalogue import key_of
from zonegw.database.store import Txn
from zonegw.database.write_queue import PendingWrite
from zonegw.errors import Conflict, Degraded, NotFound
from zonegw.images.activity import Activity
from zonegw.images.images import Images
from zonegw.operators.parked_review import LINES_MAX, Decision, Discard, MayRead, Reviewer, ShownWrite
from zonegw.records import Image, Location, ParkedRow, Refusal
from zonegw.sync import parking
from zonegw.sync.conflicts import Comparison, split_chain, written_by
from zonegw.sync.retries import Retries

# How long a review waits for the changefeed, whose news may arrive after the refusal that they have caused.
_CATCH_UP_MAX_S = 5.0
_NOT_CURRENT = "The registry is unreachable, or this zone lags: the registry's values may have changed since."
_REASONS_SHOWN_MAX = 3


class Review(TypedDict):
    """A chain of parked writes with all that an operator needs for a decision. `position` is that of its first write.

    `writes` has the first `LINES_MAX` of the chain's `count` writes.
    """

    position: int
    uuid: str
    name: str | None
    owner: str | None
    warning: str | None
    count: int
    writes: list[ShownWrite]
    needs_new_uuid: bool
    retry: Decision
    discard: Decision


class Outcome(TypedDict):
    """What has become of writes that were put back into the queue. `parked` has the positions of new chains.

    `oldest` is the position of the zone's oldest pending write, which shows whether the queue advances.
    """

    state: Literal["applied", "parked", "pending", "unreachable"]
    message: str
    parked: list[int]
    oldest: int | None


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
        self._images = images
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

    async def describe(self, position: int) -> dict[str, Any]:
        """Return the details of the parked write at `position`. Raises NotFound.

        "chain" has the later writes of its chain, limited by `park_batch_max`. "registered" is the registry's version
        of the image, if any. "review" is the `Review` of the chain.
        """
        review = await self.review(position, _any_property)
        read = self._store.committed()
        row = self._get(read, position)
        _, *chain = islice(self._queue.chain(read, row), self._batch_max)
        return {**row, "chain": chain, "registered": self._registered(read, row["write"]["uuid"]), "review": review}

    async def review(self, position: int, may_read: MayRead) -> Review:
        """Compare the chain of the parked write at `position` with the registry's image, and say what a retry or a
        discard would lose. Raises NotFound.
        """
        self._get(self._store.committed(), position)
        is_current = await self._catch_up()
        read = self._store.committed()
        reviewer = self._reviewer(read, self._get(read, position), may_read)
        head = reviewer.comparison.head
        chain = list(self._queue.chain(read, head))
        subject = reviewer.subject()
        is_create = head["write"]["command"]["op"] == "create_image"
        return {
            "position": head["write"]["position"],
            "uuid": head["write"]["uuid"],
            "name": None if subject is None else subject["name"],
            "owner": None if subject is None else subject["owner"],
            "warning": None if is_current else _NOT_CURRENT,
            "count": len(chain),
            "writes": [reviewer.write(row) for row in chain[:LINES_MAX]],
            "needs_new_uuid": is_create and reviewer.comparison.changes(head)[0].is_conflict,
            "retry": reviewer.retry(chain, self._pending(read, head)),
            "discard": reviewer.discard(self._plan_discard(read, reviewer.comparison)),
        }

    def compare(self, row: ParkedRow, may_read: MayRead) -> tuple[Image | None, ShownWrite]:
        """Return the image that a parked write was made for, if it is known, and the write beside the registry's
        values.
        """
        reviewer = self._reviewer(self._store.committed(), row, may_read)
        return reviewer.subject(), reviewer.write(row)

    async def _catch_up(self) -> bool:
        """Wait briefly until the catalogue is current, and return whether it is."""
        if self._images.is_connected:
            with suppress(Degraded, TimeoutError):
                async with asyncio.timeout(_CATCH_UP_MAX_S):
                    await self._confirmed()
                return True
        return False

    def _reviewer(self, txn: Txn, row: ParkedRow, may_read: MayRead) -> Reviewer:
        """Return the reviewer of the chain to which the parked write `row` belongs."""
        head = (None if row["behind"] is None else self._queue.parked_at(txn, row["behind"])) or row
        uuid = head["write"]["uuid"]
        epoch = self._catalogue.epoch(txn)
        registered = self._registered(txn, uuid)
        is_other = self.retries.may_target_other_image(txn, head)
        has_tombstone = head["reason"]["code"] == "image_deleted" or txn.get(schema.DELETED, key_of(uuid)) is not None
        comparison = Comparison(
            head,
            epoch,
            image=None if is_other else registered,
            namesake=registered if is_other else None,
            is_deleted=registered is None and has_tombstone and head["write"]["command"]["op"] != "create_image",
        )
        return Reviewer(comparison, authors.by_version(txn, uuid, epoch), may_read)

    def _pending(self, txn: Txn, head: ParkedRow) -> set[str]:
        """Return the attributes that the pending writes to the image of the parked write `head` set."""
        uuid = head["write"]["uuid"]
        positions = self._catalogue.pending_positions(txn, uuid, 0, self._images.limits.image_writes_max)
        writes = filter(None, (self._queue.get(txn, position) for position in positions))
        return {name for write in writes for name in written_by(write.command)}

    def _registered(self, txn: Txn, uuid: str) -> Image | None:
        image = self._catalogue.registered(txn, uuid)
        return None if image is None or "unregistered" in image else image

    def outcome(self, first: int, last: int) -> Outcome:
        """Report what the registry has decided on the writes at the queue positions `first` to `last`.

        Callers poll this. They don't wait like a client, because a write whose client gets the refusal is not parked.
        """
        read = self._store.committed()
        after = max(first, 1) - 1
        oldest = self._queue.oldest_position(read)
        pending = next(self._queue.pending(read, after), None)
        if pending is not None and pending.position <= last:
            if self._images.is_connected:
                message = "The registry has not decided yet. The writes are queued, and are parked if it refuses them."
                return {"state": "pending", "message": message, "parked": [], "oldest": oldest}
            message = (
                "The registry is unreachable, so it has not decided yet. The writes are queued: they are sent when it "
                "is reachable again, and are parked if it refuses them."
            )
            return {"state": "unreachable", "message": message, "parked": [], "oldest": oldest}
        rows = takewhile(lambda row: row["write"]["position"] <= last, self._queue.parked(read, after))
        if heads := [row for row in islice(rows, LINES_MAX) if not self._is_blocked_within(row, first)]:
            reasons = [_parked_again(row) for row in heads[:_REASONS_SHOWN_MAX]]
            if len(heads) > len(reasons):
                reasons.append("Further writes are parked again too.")
            positions = [row["write"]["position"] for row in heads]
            return {"state": "parked", "message": " ".join(reasons), "parked": positions, "oldest": oldest}
        message = "The registry has applied the writes."
        if refused := self._queue.count_refused(read, first, last):
            message = (
                f"The registry has refused {counted(refused, 'write')} as obsolete, like a delete of a deleted image, "
                "and has applied any others. Nothing is parked again."
            )
        return {"state": "applied", "message": message, "parked": [], "oldest": oldest}

    @staticmethod
    def _is_blocked_within(row: ParkedRow, first: int) -> bool:
        """Return whether the parked write follows another one from the queue position `first` on."""
        return row["behind"] is not None and row["behind"] >= first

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

    async def retry(self, position: int, *, new_uuid: bool = False, digest: str | None = None) -> dict[str, Any]:
        """Put a parked write and the rest of its chain back into the write queue. With `new_uuid`, their image gets a
        new UUID. Raises Conflict if `digest` is given, and is not that of the retry's present losses.

        Returns the image's "uuid", the number of writes as "retried", and their new positions as "first" and "last".
        """
        head = self._head(self._store.read(), position)
        old_uuid = head["write"]["uuid"]
        uuid = await self._choose_new_uuid(head) if new_uuid else old_uuid
        read = self._store.read()
        if not new_uuid and self.retries.may_target_other_image(read, head):
            raise Conflict(
                f"the registry has another image with the UUID {uuid}: retry with --new-uuid, or discard the write"
            )
        chain = list(self._queue.chain(read, head))
        decision = self._reviewer(read, head, _no_property).retry(chain, self._pending(read, head))
        _check_digest(decision, digest)
        first = self._queue.highest_position(read) + 1
        last = first - 1

        def finish(txn: Txn) -> None:
            nonlocal last
            last = self._queue.highest_position(txn)
            if new_uuid:
                self._activity.staged.move(txn, old_uuid, uuid)

        retried = await self.retries.retry(head, uuid, finish)
        if retried:
            replaces = "; ".join(decision["losses"]) or None
            _log("parked write retried", head, new_position=first, replaces=replaces)
        return {"uuid": uuid, "retried": retried, "first": first, "last": last}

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

        Return the job's fields, under "parked" the number of chains by reason, and as "first" the lowest queue position
        that a retried write can get.
        """
        parked = await self._count_by_reason()
        first = self._queue.highest_position(self._store.read()) + 1
        job = self.retries.retry_all(code)
        await self._store.durable()
        return {**job, "parked": parked, "first": first}

    async def review_all(self, code: str) -> dict[str, Any]:
        """Return the number of chains by reason as "parked", and as "losses" what `retry_all` would lose.

        That is the images that it deletes, and for a `conflict` the values of other clients. The writes of a lost
        session lose nothing, since the registry never refused them.
        """
        losses: list[str] = []
        if code != "session_lost":
            await self._catch_up()
            async for head in self._heads():
                if len(losses) > LINES_MAX:
                    break
                if head["reason"]["code"] == code:
                    read = self._store.committed()
                    reviewer = self._reviewer(read, head, _any_property)
                    chain = list(self._queue.chain(read, head))
                    lines = reviewer.replacements(chain) if code == "conflict" else []
                    losses += (f"Image {head['write']['uuid']}: {line}" for line in lines + reviewer.deletion(chain))
        if len(losses) > LINES_MAX:
            losses[LINES_MAX:] = ["And more like these"]
        return {"parked": await self._count_by_reason(), "losses": losses}

    async def _count_by_reason(self) -> Counter[str]:
        counts: Counter[str] = Counter()
        async for head in self._heads():
            counts[head["reason"]["code"]] += 1
        return counts

    async def _heads(self) -> AsyncIterator[ParkedRow]:
        """Yield the first write of each chain."""
        after = 0
        while rows := self.list_after(after, self._batch_max):
            for row in rows:
                if row["behind"] is None:
                    yield row
            after = rows[-1]["write"]["position"]
            await time_slices.give_way()  # there may be a million of them

    # Discard.

    async def discard(self, position: int, *, confirmed: bool = False, digest: str | None = None) -> dict[str, Any]:
        """Delete a parked write, the writes that depend on it, and the image data that then belong to no image. Send
        the other writes of its chain again, or leave them parked if they need a decision of their own.

        Raises Conflict if data would be deleted, unless `confirmed` is set, and if `digest` is given and is not that of
        the present losses. Returns the image's "uuid", the numbers of writes that are "discarded", "sent" and "held",
        and the new positions of the sent ones as "first" and "last".
        """
        # One transaction: if only the head were gone, a retry could apply the rest to another image with its UUID.
        with self._store.transaction() as txn:
            head = self._head(txn, position)
            parking.check_complete(txn, self._queue, self._catalogue, head)
            reviewer = self._reviewer(txn, head, _no_property)
            plan = self._plan_discard(txn, reviewer.comparison)
            _check_digest(reviewer.discard(plan), digest)
            if plan.deletes_data and not confirmed:
                raise Conflict(
                    f"discarding the write at position {position} would delete image data too: repeat with --yes to "
                    "confirm"
                )
            first = self._queue.highest_position(txn) + 1
            self._carry_out(txn, reviewer.comparison, plan)
            last = self._queue.highest_position(txn)
        await self._store.durable()
        split = plan.split
        for row in split.dropped:
            _log("parked write discarded", row, dropped=reviewer.summarize(reviewer.comparison.changes(row)))
        counts = {"discarded": len(split.dropped), "sent": len(split.sent), "held": len(split.held)}
        return {"uuid": head["write"]["uuid"], **counts, "first": first, "last": last}

    def _plan_discard(self, txn: Txn, comparison: Comparison) -> Discard:
        head = comparison.head
        uuid = head["write"]["uuid"]
        split = split_chain(comparison, list(self._queue.chain(txn, head)), self._pending(txn, head))
        dropped = {row["write"]["position"] for row in split.dropped}
        others = (row for row in self._queue.parked_of(txn, uuid) if row["write"]["position"] not in dropped)
        owned = self._catalogue.data_keys(txn, uuid) | {location["key"] for location in _locations(others)}
        unowned = {
            location["key"]: location
            for location in _locations(split.dropped)
            if location["key"] not in owned and owners.owner(txn, location["key"]) in (None, uuid)
        }
        staged_bytes = self._activity.staged.size(uuid) if _is_unregistered_create(comparison) else None
        return Discard(split, list(unowned.values()), staged_bytes)

    def _carry_out(self, txn: Txn, comparison: Comparison, plan: Discard) -> None:
        head = comparison.head
        uuid = head["write"]["uuid"]
        split = plan.split
        for row in split.dropped:
            self._queue.unpark(txn, PendingWrite(**row["write"]))
        self._catalogue.remove_patches(txn, uuid, [row["write"]["position"] for row in split.dropped])
        if split.held:
            self._hold(txn, comparison, split.held)
        if split.sent:
            # They conflict with nothing that the catalogue has. The registry still detects any later change.
            self.retries.requeue(txn, split.sent, uuid, overrides=True)
        self._garbage.discard(txn, plan.unowned, "an operator has discarded its parked write")
        if _is_unregistered_create(comparison):
            self._activity.image_deleted(txn, uuid)

    def _hold(self, txn: Txn, comparison: Comparison, rows: list[ParkedRow]) -> None:
        """Leave these writes of a discarded head parked, as a chain of their own."""
        head = comparison.head
        reason: Refusal = {
            "code": "predecessor_discarded",
            "message": f"write {head['write']['position']} before it was discarded, and it can't safely be sent unseen",
            "seen": comparison.seen(),
        }
        command = rows[0]["write"]["command"]
        if comparison.image is not None and command["op"] != "create_image":
            # Without its create, only the number tells the image from another with its UUID.
            command["image"] = command["image"] | {"number": comparison.image["number"]}
        self._queue.park_again(txn, rows, reason)


def _any_property(_name: str) -> bool:
    return True


def _no_property(_name: str) -> bool:
    """Keep the values of properties out of the log, since they may be secret."""
    return False


def _is_unregistered_create(comparison: Comparison) -> bool:
    return comparison.head["write"]["command"]["op"] == "create_image" and comparison.image is None


def _check_digest(decision: Decision, digest: str | None) -> None:
    """Raise Conflict if the operator has confirmed other losses than the present ones."""
    if digest not in (None, decision["digest"]):
        raise Conflict("nothing was changed: the image or its writes have changed since they were shown; try again")


def _parked_again(row: ParkedRow) -> str:
    reason = row["reason"]
    return f"The write is parked again, as position {row['write']['position']} ({reason['code']}: {reason['message']})."


def _log(message: str, row: ParkedRow, **more: object) -> None:
    """Log an operator's decision on a write under the ID of the request that made the write."""
    write = row["write"]
    actor: Mapping[str, object] = write["command"]["actor"]
    fields = {name: actor.get(name) for name in ("request_id", "user", "project")}
    log_request("changed", message, fields | {"image": write["uuid"], "position": write["position"]} | more)


def _locations(rows: Iterable[ParkedRow]) -> Iterator[Location]:
    """Yield the data locations that these parked writes add to their images."""
    for row in rows:
        command = row["write"]["command"]
        if command["op"] == "update_image":
            yield from command["add_locations"]
