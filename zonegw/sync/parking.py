"""Parking: keeps writes that the registry refused, and the writes that depend on them, for an operator to decide on.

A refused write is parked in the transaction that applies the refusal. Dependents that don't fit into that transaction,
and all pending writes of a lost session, are parked by jobs: a bounded number of writes per transaction. Nothing is
sent before the jobs are done, and a restart continues them.

Dependents that were sent already are parked when their own refusals arrive. The unsent ones then come last, since an
image's writes must leave the overlay in queue order.
"""

from itertools import islice, takewhile

from zonegw.config.limits import SESSION_WINDOW_MAX, Limits
from zonegw.database import overlay, schema
from zonegw.database.catalogue import Catalogue
from zonegw.database.store import Store, Txn
from zonegw.database.write_queue import PARKED_BEHIND, PendingWrite, Session, WriteQueue
from zonegw.errors import Conflict
from zonegw.records import ImageJob, ParkedRow, Refusal, SessionJob

PREDECESSOR_REFUSED = "predecessor_refused"


Job = ImageJob | SessionJob


def check_done(txn: Txn) -> None:
    """Raise Conflict if a job that parks writes is still unfinished."""
    if txn.get(schema.PARKING_JOBS) is not None:
        raise Conflict("writes are still being parked: try again in a moment")


def check_complete(txn: Txn, queue: WriteQueue, catalogue: Catalogue, head: ParkedRow) -> None:
    """Raise Conflict if more writes that depend on the parked write `head` may yet be parked."""
    check_done(txn)
    write = PendingWrite(**head["write"])
    is_needed_create = write.command["op"] == "create_image" and catalogue.has_pending(txn, write.uuid)
    if is_needed_create or has_sent_dependent(txn, queue, catalogue, write):
        raise Conflict("the registry has yet to respond to later writes to the image: try again after that")


def has_sent_dependent(txn: Txn, queue: WriteQueue, catalogue: Catalogue, write: PendingWrite) -> bool:
    """Return whether the image's next pending write was already sent as a dependent of `write`."""
    for position in catalogue.pending_positions(txn, write.uuid, write.position, 1):
        if (following := queue.get(txn, position)) is not None:
            return write.sequence in following.predecessors()
    return False


class Parking:
    """The operations that move refused writes and their dependents from the write queue to the dead-letter queue."""

    def __init__(self, store: Store, queue: WriteQueue, catalogue: Catalogue, limits: Limits) -> None:
        self._store = store
        self._queue = queue
        self._catalogue = catalogue
        self._batch_max = limits.park_batch_max

    def refuse(self, txn: Txn, session: Session, write: PendingWrite, reason: Refusal) -> list[PendingWrite]:
        """Park a refused write and its unsent dependents, and return the writes parked so far, starting with
        `write`.
        """
        create = self._catalogue.pending_create(txn, write.uuid)
        behind = create["position"] if create is not None and create["state"] == "parked" else None
        if reason["code"] == PREDECESSOR_REFUSED and (head := self._parked_head(txn, write)) is not None:
            behind = head
            reason = PARKED_BEHIND
        self._add_image_number(txn, write)
        self._include_own_changes(txn, write)
        self._queue.park(txn, session, write, self._with_seen_version(txn, write, reason), behind)
        return self._park_dependents(txn, write, behind)

    def retract(self, txn: Txn, session: Session, write: PendingWrite, reason: Refusal) -> list[PendingWrite]:
        """Park a write that the registry rejected before running it, such as a malformed write, and its dependents.

        The write uses up no sequence. Returns the writes parked so far, starting with `write`.
        """
        self._add_image_number(txn, write)
        self._include_own_changes(txn, write)
        self.hold_dependents(txn)
        self._queue.retract(txn, session, write, self._with_seen_version(txn, write, reason))
        return self._park_dependents(txn, write, None)

    def hold_dependents(self, txn: Txn) -> None:
        """Schedule the parking of sent writes that depend on a parked update, so that they aren't resent without it.

        Call this before sent writes lose their sequences.
        """
        jobs: dict[str, ImageJob] = {}
        for write in takewhile(lambda write: write.sequence is not None, self._queue.pending(txn)):
            if (head := self._parked_head(txn, write)) is not None:
                jobs.setdefault(write.uuid, {"uuid": write.uuid, "head": head, "after": write.position - 1})
        self._save(txn, [*self._jobs(txn), *jobs.values()])

    def _parked_head(self, txn: Txn, write: PendingWrite) -> int | None:
        """Return the queue position of the first write in the chain of parked writes on which `write` depends.

        Returns None unless `write` was sent as a dependent of an update that is now parked.
        """
        if predecessors := write.predecessors():
            earliest = max(0, write.position - SESSION_WINDOW_MAX - 1)
            for row in self._queue.parked_of(txn, write.uuid, earliest, reverse=True):
                if row["write"]["sequence"] == predecessors[-1]:
                    return row["behind"] or row["write"]["position"]
        return None

    def _park_dependents(self, txn: Txn, write: PendingWrite, behind: int | None) -> list[PendingWrite]:
        self._catalogue.park(txn, write.uuid, write.position)
        if has_sent_dependent(txn, self._queue, self._catalogue, write):
            return [write]
        head = write.position if behind is None else behind
        return [write, *self._run_image_job(txn, {"uuid": write.uuid, "head": head, "after": write.position})]

    def _run_image_job(self, txn: Txn, job: ImageJob) -> list[PendingWrite]:
        """Park the first unsent pending writes of an image; if there may be more, add a job for them."""
        positions = self._catalogue.pending_positions(txn, job["uuid"], job["after"], self._batch_max)
        parked = self._queue.unsent(txn, positions)
        for write in parked:
            self._add_image_number(txn, write)
            self._include_own_changes(txn, write)
            self._queue.park_behind(txn, job["head"], write)
            self._catalogue.park(txn, write.uuid, write.position)
        if len(positions) == self._batch_max:
            self._save(txn, [*self._jobs(txn), job | {"after": positions[-1]}])
        return parked

    def park_dependents_of_creates(self, writes: list[PendingWrite]) -> list[PendingWrite]:
        """Park and return those of the unsent `writes` whose image's create is parked.

        Such writes were once sent with the create, and the session was reset before any response. Sent alone, they
        could reach another image with the same UUID.
        """
        read = self._store.read()
        dependents = [write for write in writes if self._queue.is_parked(read, write.create_position)]
        if dependents:
            with self._store.transaction() as txn:
                for write in dependents:
                    self._queue.park_behind(txn, write.create_position or 0, write)
                    self._catalogue.park(txn, write.uuid, write.position)
        return dependents

    def park_lost_session(self, txn: Txn, reason: Refusal) -> None:
        """Schedule a job that parks all pending writes, because their session is lost. `step` runs the job."""
        self._save(txn, [*self._jobs(txn), {"upto": self._queue.highest_position(txn), "reason": reason}])

    def step(self) -> list[PendingWrite] | None:
        """Run one transaction of the first parking job. Return the writes that it parked, or None if there is no
        job.
        """
        jobs = self._jobs(self._store.read())
        if not jobs:
            return None
        job = jobs[0]
        with self._store.transaction() as txn:
            self._save(txn, jobs[1:])
            return self._run_session_job(txn, job) if "upto" in job else self._run_image_job(txn, job)

    def _run_session_job(self, txn: Txn, job: SessionJob) -> list[PendingWrite]:
        lost = [write for write in islice(self._queue.pending(txn), self._batch_max) if write.position <= job["upto"]]
        parked: list[PendingWrite] = []
        if lost:
            self._save(txn, [job, *self._jobs(txn)])
        for write in lost:
            self._add_image_number(txn, write)
            self._include_own_changes(txn, write)
            head = self._queue.park_lost(txn, write, self._with_seen_version(txn, write, job["reason"]))
            self._catalogue.park(txn, write.uuid, write.position)
            # Later writes to the image depend on this one.
            newer: ImageJob = {"uuid": write.uuid, "head": head, "after": job["upto"]}
            parked += [write, *self._run_image_job(txn, newer)]
        return parked

    def _with_seen_version(self, txn: Txn, write: PendingWrite, reason: Refusal) -> Refusal:
        """Return `reason` with the image's current registry version added as `seen`, if the image is registered."""
        registered = self._catalogue.registered(txn, write.uuid)
        return reason if registered is None else reason | {"seen": registered["version"]}

    def _add_image_number(self, txn: Txn, write: PendingWrite) -> None:
        """Add the registered image's number to the write, because another image may have the UUID when it is
        retried.
        """
        command = write.command
        if command["op"] == "create_image" or command["image"].get("number") is not None:
            return
        registered = self._catalogue.registered(txn, write.uuid)
        if registered is not None and self._catalogue.pending_create(txn, write.uuid) is None:
            command["image"] = command["image"] | {"number": registered["number"]}

    def _include_own_changes(self, txn: Txn, write: PendingWrite) -> None:
        """Advance an update's base version past this zone's own earlier changes, before the update is parked.

        The zone doesn't remember its own versions for long, and a later retry must not mistake them for another
        client's.
        """
        command = write.command
        if command["op"] != "update_image" or "base_version" not in command:
            return
        if write.sequence is not None and not write.predecessors():
            return  # its base was advanced when it was sent
        if write.epoch == self._catalogue.epoch(txn):
            command["base_version"] = self._catalogue.base_for(
                txn, write.uuid, command["base_version"], overlay.written_attributes(command)
            )

    def _jobs(self, txn: Txn) -> list[Job]:
        return txn.row(schema.PARKING_JOBS) or []

    @staticmethod
    def _save(txn: Txn, jobs: list[Job]) -> None:
        if jobs:
            txn.set_row(schema.PARKING_JOBS, jobs)
        else:
            txn.delete(schema.PARKING_JOBS)
