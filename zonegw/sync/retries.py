"""Retries: move parked writes back into the queue, each with the writes that depend on it, in order.

A retried write gets a new position. A write that an operator retries individually also gets the image's current base
version, so that other clients' changes don't cause another refusal. Writes that are retried in bulk keep their base
versions, since no operator has compared them with the images: a later change by another client causes a conflict.

A create is not repeated if the registry has already applied it, and the response was lost with the session. If the
gateway doesn't know that yet, the registry refuses the UUID. An image number that the registry may have sealed is
replaced by a number that the registry issues, and the image is listed as renumbered.
"""

import asyncio
import logging
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from itertools import chain, islice
from typing import TypedDict
from uuid import UUID

from raftreg.service.workers import Worker
from zonegw.blobs.ledger import owners
from zonegw.config.limits import Limits
from zonegw.database import overlay, schema
from zonegw.database.catalogue import Catalogue
from zonegw.database.quarantine import Quarantine, is_caused_by_record
from zonegw.database.store import Store, Txn, u64
from zonegw.database.write_queue import PARKED_BEHIND, PendingWrite, WriteQueue
from zonegw.errors import Conflict, StorageFull
from zonegw.records import (
    Command,
    CreateIdentity,
    CreateImage,
    DeleteImage,
    Image,
    ImageReference,
    ParkedRow,
    Patch,
    RenumberedRow,
    RetryJob,
    UpdateImage,
)
from zonegw.sync import parking

logger = logging.getLogger(__name__)


# The codes with which the registry refuses the image number itself.
_NUMBER_REFUSED = ("block_not_held", "number_taken")


class Renumbered(TypedDict):
    """An image that lost its number `was` when its parked create was retried. `number` is its current number."""

    was: int
    number: int | None
    uuid: str
    at_us: int


@dataclass(slots=True)
class Retries:
    """Moves parked writes back into the write queue, and calls `on_queued` after each commit that did so."""

    store: Store
    queue: WriteQueue
    catalogue: Catalogue
    quarantine: Quarantine
    limits: Limits
    on_queued: Callable[[], None]
    _wake: asyncio.Event = field(default_factory=asyncio.Event)

    # One write.

    async def retry(self, head: ParkedRow, uuid: str, also: Callable[[Txn], None] | None = None) -> int:
        """Requeue the parked write `head` and its dependents for the image `uuid`, and return their number.

        They override the other clients' changes that the catalogue already has. `also` runs in the same transaction.
        Raises Conflict while writes are being parked or more dependents may yet be, and StorageFull if the queue is
        full.
        """
        with self.store.transaction() as txn:
            parking.check_complete(txn, self.queue, self.catalogue, head)
            if self.queue.parked_at(txn, head["write"]["position"]) is None:
                return 0  # another retry was faster
            rows = list(self.queue.chain(txn, head))
            self.requeue(txn, rows, uuid, overrides=True)
            if also is not None:
                also(txn)
        await self.store.durable()
        return len(rows)

    def requeue(self, txn: Txn, rows: list[ParkedRow], uuid: str, *, overrides: bool) -> None:
        """Requeue parked writes of one image, in order, for the image `uuid`.

        That is one transaction, whose size `image_writes_max` bounds. If some were left behind, the registry could
        refuse the create before them, or a client could change the image: they would then reach another image with this
        UUID, or replace newer values.
        """
        self.queue.check_capacity(txn, len(rows))
        old_uuid = rows[0]["write"]["uuid"]
        registered = self.catalogue.registered(txn, uuid)
        create = self.catalogue.pending_create(txn, uuid)
        epoch = self.catalogue.epoch(txn)
        now_us = self.catalogue.now_us()
        patches: list[Patch] = []
        own_versions: list[int] = []
        for row in rows:
            write = PendingWrite(**row["write"])
            self.queue.unpark(txn, write)
            command = write.command
            base_epoch = epoch
            if command["op"] == "create_image":
                if registered is not None:
                    continue
                command = self._new_create(txn, row, command, uuid)
            else:
                command = _retargeted(command, uuid, registered or (create and create["image"]))
                if not overrides:
                    own_versions += _keep_base(row, command, registered)
                    base_epoch = write.epoch
            follows = create["position"] if create is not None and create["state"] == "pending" else None
            position = self.queue.requeue(txn, uuid, command, follows, epoch=base_epoch, reoffered=uuid == old_uuid)
            patch = overlay.patch_of(position, now_us, command)
            if patch["kind"] == "create":
                create = patch
            patches.append(patch)
            if uuid != old_uuid and command["op"] == "update_image":
                owners.transfer_ownership(txn, old_uuid, uuid, command["add_locations"])
        positions = [row["write"]["position"] for row in rows]
        if uuid != old_uuid:
            self.catalogue.remove_patches(txn, old_uuid, positions)
        self.catalogue.requeue_patches(txn, uuid, positions if uuid == old_uuid else [], patches, own_versions)
        txn.after_commit(self.on_queued)

    def _new_create(self, txn: Txn, row: ParkedRow, create: CreateImage, uuid: str) -> CreateImage:
        command = create | {"uuid": uuid}
        number = command.get("number")
        session = self.queue.session(txn)
        same_session = session is not None and row.get("session") == session.uuid
        if number is not None and (not same_session or row["reason"]["code"] in _NUMBER_REFUSED):
            del command["number"]
            self._note_renumbered(txn, number, overlay.initial(command))
        return command

    def _note_renumbered(self, txn: Txn, number: int, image: Image) -> None:
        created = CreateIdentity(number=image["number"], home_zone=image["home_zone"], created_at=image["created_at"])
        if "nonce" in image:
            created["nonce"] = image["nonce"]
        row: RenumberedRow = {"uuid": image["uuid"], "at_us": self.catalogue.now_us(), "created": created}
        txn.put_row(schema.RENUMBERED, u64(number), row)
        if txn.count(schema.RENUMBERED) > self.limits.renumbered_max:
            txn.delete(schema.RENUMBERED, next(txn.scan(schema.RENUMBERED))[0])

    # All writes that were parked for one reason.

    def retry_all(self, code: str) -> RetryJob:
        """Start a background job that requeues the writes parked with the reason `code`, and return the job.

        Raises Conflict if a job for another reason is running.
        """
        if (job := self.current_job()) is not None and job["code"] != code:
            raise Conflict(
                f"the writes parked with reason {job['code']} are being retried: wait until that has finished"
            )
        with self.store.transaction() as txn:
            upto = next((int.from_bytes(key, "big") for key, _ in txn.scan(schema.PARKED, reverse=True)), 0)
            job = {"code": code, "after": 0, "upto": upto, "retried": 0, "left": 0}
            txn.set_row(schema.RETRY_JOB, job)
        self._wake.set()
        return job

    def current_job(self) -> RetryJob | None:
        """Return the unfinished bulk retry job, or None."""
        return self.store.read().row(schema.RETRY_JOB)

    def worker(self) -> Worker:
        """Return the worker that carries out bulk retry jobs, including a job that a restart interrupted."""
        return Worker(self._finish_jobs, wake=self._wake)

    async def _finish_jobs(self) -> None:
        while self.current_job() is not None:
            try:
                await self._step()
            except Exception as error:
                if not is_caused_by_record(error) or not self.quarantine.quarantine_invalid_rows(
                    schema.PARKED, self.check
                ):
                    raise

    @staticmethod
    def check(row: ParkedRow) -> None:
        """Check that a parked write's row is well-formed. A bad row may raise any exception."""
        write = PendingWrite(**row["write"])
        overlay.patch_of(write.position, 0, write.command)
        row["reason"]["code"], row["behind"], UUID(write.uuid)

    async def _step(self) -> None:
        """Requeue a bounded number of parked writes. Wait while others are being parked, or the queue is full."""
        job = self.current_job()
        if job is None:
            return
        begun = job.copy()
        rows = list(islice(self.queue.parked(self.store.read(), job["after"]), self.limits.park_batch_max))
        rows = [row for row in rows if row["write"]["position"] <= job["upto"]]
        try:
            for row in rows:
                parking.check_done(self.store.read())
                self._retry_if_due(job, row)
                await self.store.pause()
        except (Conflict, StorageFull):
            await asyncio.sleep(self.limits.retry_delay_max_s)
        self._save(begun, job, done=not rows)
        await self.store.durable()

    def _retry_if_due(self, job: RetryJob, row: ParkedRow) -> None:
        """Requeue a parked write if the job selects it, together with its dependents and the image's other selected
        writes.

        Requeuing them together lets the drainer treat them as successive changes. They stay parked if the UUID may
        belong to another image, or if they could overwrite the values of newer writes.
        """
        write = row["write"]
        read = self.store.read()
        if self._is_due(read, job, row):
            if self.may_target_other_image(read, row) or not self.catalogue.is_settled(read, write["uuid"]):
                job["left"] += 1
            else:
                with self.store.transaction() as txn:
                    rows = list(self._due_writes(txn, job, row))
                    if rows:
                        self.requeue(txn, rows, write["uuid"], overrides=False)
                job["retried"] += len(rows)
                if not rows:
                    job["left"] += 1
        job["after"] = write["position"]

    def _is_due(self, txn: Txn, job: RetryJob, row: ParkedRow) -> bool:
        is_parked = self.queue.parked_at(txn, row["write"]["position"]) is not None
        return (
            is_parked
            and row["reason"]["code"] in (job["code"], PARKED_BEHIND["code"])
            and not self.is_blocked(txn, row)
        )

    def _due_writes(self, txn: Txn, job: RetryJob, first: ParkedRow) -> Iterator[ParkedRow]:
        heads: set[int] = set()
        write = first["write"]
        for row in chain([first], self.queue.parked_of(txn, write["uuid"], write["position"])):
            position = row["write"]["position"]
            if row["behind"] in heads:
                yield row
            elif position <= job["upto"] and self._is_due(txn, job, row) and self._is_harmless(txn, row):
                heads.add(position)
                yield row

    def _is_harmless(self, txn: Txn, head: ParkedRow) -> bool:
        """Return whether retrying a parked write and its dependents can't overwrite a change that the catalogue has
        received since the write was parked.

        The registry refuses most such overwrites as conflicts, but not all.
        """
        registered = self.catalogue.registered(txn, head["write"]["uuid"])
        is_current = registered is None or registered["version"] == head["reason"].get("seen")
        if self.may_target_other_image(txn, head):
            return False
        return is_current or not any(_wins_always(row["write"]["command"]) for row in self.queue.chain(txn, head))

    def _save(self, begun: RetryJob, job: RetryJob, *, done: bool) -> None:
        with self.store.transaction() as txn:
            if txn.row(schema.RETRY_JOB) != begun:
                return  # the operator has begun anew
            if done:
                txn.delete(schema.RETRY_JOB)
            else:
                txn.set_row(schema.RETRY_JOB, job)
        if done:
            logger.warning(
                "finished retrying the writes parked with reason %(code)s: %(retried)d writes retried, %(left)d left "
                "parked (not counting the writes that depend on them)",
                job,
            )

    # Queries.

    def is_blocked(self, txn: Txn, row: ParkedRow) -> bool:
        """Return whether the parked write depends on another write that is still parked."""
        return row["behind"] is not None and self.queue.parked_at(txn, row["behind"]) is not None

    def may_target_other_image(self, txn: Txn, row: ParkedRow) -> bool:
        """Return whether the parked write's UUID may now belong to a different image than the write was meant for."""
        command = row["write"]["command"]
        registered = self.catalogue.registered(txn, row["write"]["uuid"])
        if command["op"] == "create_image":
            return registered is not None and not overlay.same_create(overlay.initial(command), registered)
        if registered is None and row["behind"] is not None:
            return True  # its create was quarantined as corrupt
        create = self.catalogue.pending_create(txn, row["write"]["uuid"])
        number = command["image"].get("number")
        image = registered or (create and create["image"])
        if image is None:
            return False
        return number is None or (number != image["number"] and not self._was_renumbered(txn, number, image))

    def _was_renumbered(self, txn: Txn, number: int, image: Image) -> bool:
        """Return whether `image` had the image number `number` before its create was retried."""
        row = txn.row(schema.RENUMBERED, u64(number))
        return bool(row and row["uuid"] == image["uuid"] and overlay.same_create(row["created"], image))

    def renumbered(self, txn: Txn, rows: int) -> list[Renumbered]:
        """Return up to `rows` images that lost their number in a retry, highest former number first."""
        entries = islice(txn.scan(schema.RENUMBERED, reverse=True), rows)
        return [
            self._renumbered(txn, int.from_bytes(key, "big"), txn.decode(schema.RENUMBERED, key, data))
            for key, data in entries
        ]

    def _renumbered(self, txn: Txn, number: int, row: RenumberedRow) -> Renumbered:
        image = self.catalogue.get(txn, str(UUID(row["uuid"])))
        return {
            "was": number,
            "number": None if image is None else image["number"],
            "uuid": row["uuid"],
            "at_us": row["at_us"],
        }


def _wins_always(command: Command) -> bool:
    """Return whether the registry may apply the command without a conflict although it overwrites another client's
    change.
    """
    if command["op"] != "update_image":
        return command["op"] == "delete_image"
    values = command["set"]
    return bool(command.get("remove_members")) or "visibility" in values or values.get("status") == "deactivated"


def _retargeted(command: UpdateImage | DeleteImage, uuid: str, image: Image | None) -> UpdateImage | DeleteImage:
    """Return a copy of the update or delete that targets the image `uuid`, based on its current version if known."""
    reference: ImageReference = {"number": image["number"]} if image else command["image"]
    reference = reference | {"uuid": uuid}
    if command["op"] == "delete_image":
        return command | {"image": reference}
    update = command | {"image": reference}
    if image and "base_version" in update:
        update["base_version"] = image["version"]
    return update


def _keep_base(row: ParkedRow, command: UpdateImage | DeleteImage, registered: Image | None) -> list[int]:
    """Set a retried update's base version to its original one, or to the version reported with its conflict.

    Returns a list with the version that the update produced if it was applied and its response was lost, else an empty
    list.
    """
    write = row["write"]
    reason = row["reason"]
    before = write["command"]
    if command["op"] != "update_image" or before["op"] != "update_image" or "base_version" not in before:
        return []
    reported = reason.get("version", 0) if reason["code"] == "conflict" else 0
    command["base_version"] = max(before["base_version"], reported)
    if write["sequence"] is None or registered is None:
        return []
    made = overlay.version_made_by(command, registered)
    return [] if made is None else [made]
