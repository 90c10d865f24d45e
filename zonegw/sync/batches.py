"""Selects the pending writes that can be sent to the registry in one request, and builds their payloads."""

from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from raftreg.model.commands import NONCE_LEVEL
from raftreg.state.limits import FOLLOWS_MAX
from zonegw.config.limits import SESSION_WINDOW_MAX
from zonegw.database import level, overlay, queue_shares
from zonegw.database.store import Txn, pack
from zonegw.database.subsystem import Database
from zonegw.database.write_queue import PendingWrite, Session
from zonegw.records import Command, ImageReference, PendingWriteRow

# A recovery of the registry raises its epoch by at least this much: its uncertain log entries get an epoch too.
_EPOCH_STEP = 2
# The total metadata size of the images that all batches in flight change. The registry writes each image twice,
# however small the change.
BATCH_IMAGES_MAX_BYTES = 8 << 20


@dataclass(slots=True)
class Batch:
    """The pending writes that are sent to the registry in one request.

    `is_full` means that the next write did not fit. `is_ahead` means that earlier batches were still in flight.
    `predecessors` maps a write's queue position to the updates of the same image that still await their response.
    """

    writes: list[PendingWrite]
    is_ahead: bool = False
    is_full: bool = False
    predecessors: dict[int, list[PendingWrite]] = field(default_factory=dict)
    images_bytes: int = 0


class Batches:
    """The builder of the batches in which the write queue is sent to the registry.

    `may_be_followed(write)` returns whether later writes to the same image may be sent before that write's response
    arrives.
    """

    def __init__(self, db: Database, may_be_followed: Callable[[PendingWrite], bool]) -> None:
        self._store = db.store
        self._queue = db.queue
        self._ids = db.ids
        self._catalogue = db.catalogue
        self._limits = db.config.limits
        self._zone = db.config.zone
        self._may_be_followed = may_be_followed

    def pick(self, txn: Txn, session: Session, in_flight: Sequence[Batch], writes_max: int) -> Batch:
        """Return the next batch: the writes after those in flight, until it is full or a write must wait for a
        response.

        Either all or none of its writes were sent before. A write refers to the create and updates of its image that
        still await a response, so that the registry refuses it if it has refused one of them.
        """
        batch = Batch([], is_ahead=bool(in_flight))
        picked = batch.writes
        size = 0
        unanswered = _changes_by_image(in_flight)
        room_bytes = BATCH_IMAGES_MAX_BYTES - sum(earlier.images_bytes for earlier in in_flight)
        for write in self._queue.pending(txn, in_flight[-1].writes[-1].position if in_flight else 0):
            predecessors = unanswered[write.uuid]
            size += len(write.payload or pack(write.command))
            if picked and (len(picked) >= writes_max or size > self._limits.drain_batch_max_bytes):
                batch.is_full = True
                break
            if picked and (write.sequence is None) != (picked[0].sequence is None):
                break
            image_bytes = self._catalogue.stored_bytes(txn, write.uuid)
            if (picked or in_flight) and batch.images_bytes + image_bytes > room_bytes:
                break
            if predecessors and write.sequence is None:
                if not self._can_follow(txn, session, write, predecessors):
                    break
                batch.predecessors[write.position] = predecessors.copy()
            if write.command["op"] != "create_image":
                if in_flight and self._is_far_from_create(txn, write):
                    break
                predecessors.append(write)
            batch.images_bytes += image_bytes
            picked.append(write)
        return batch

    def _can_follow(self, txn: Txn, session: Session, write: PendingWrite, predecessors: list[PendingWrite]) -> bool:
        """Return whether the write can be sent while earlier writes to its image (`predecessors`) await their
        responses.

        That requires the same outcome as waiting for them.
        """
        if write.command["op"] == "create_image" or not self._may_be_followed(predecessors[-1]):
            return False
        if len(predecessors) > FOLLOWS_MAX or write.position - predecessors[0].position > SESSION_WINDOW_MAX:
            return False  # the registry may have dropped the first result by then
        if self._queue.is_parked(txn, write.create_position):
            return False
        if write.create_position is not None and self._queue.get(txn, write.create_position) is not None:
            return True
        registered = self._catalogue.registered(txn, write.uuid)
        if registered is None or registered["home_zone"] != self._zone:
            return False  # each client of another zone's image gets a decision of its own
        # An older base means that another client has changed the same attribute, which a predecessor may override.
        return self._final_command(txn, session, write).get("base_version") in (None, registered["version"])

    def _is_far_from_create(self, txn: Txn, write: PendingWrite) -> bool:
        """Return whether the write is over SESSION_WINDOW_MAX queue positions after its image's pending create.

        The write refers to that create by its sequence, whose result the registry may have dropped by then.
        """
        create = write.create_position or write.position
        return write.position - create > SESSION_WINDOW_MAX and self._queue.get(txn, create) is not None

    def mark_sent(self, session: Session, batch: Batch) -> None:
        """Assign session sequences and payloads to the batch's writes. They may be sent once this is durable."""
        with self._store.transaction() as txn, queue_shares.summed(txn) as count:
            for write in batch.writes:
                self._assign_number(txn, write)
                command = self._final_command(txn, session, write)
                if predecessors := batch.predecessors.get(write.position):
                    _name_predecessors(write, command, predecessors)
                # The session names the gateway, which may have got another name since.
                command["actor"] = command["actor"].copy()
                command["actor"].pop("gateway", None)
                self._queue.mark_sent(txn, session, write, command, count)
            self._queue.save_session(txn, session)

    def check_sendable(self, row: PendingWriteRow) -> None:
        """Check that a queue row can be read and turned into a payload. A bad row may raise any exception."""
        write = PendingWrite(**row)
        read = self._store.read()
        if write.sequence is None:
            pack(self._final_command(read, self._queue.session(read) or Session("", 0), write))

    def _assign_number(self, txn: Txn, write: PendingWrite) -> None:
        """Give a number to an image that was created while the zone had no free image numbers, if one is free now."""
        command = write.command
        if command["op"] == "create_image" and command.get("number") is None and not write.reoffered:
            number = self._ids.take(txn, again=True)
            if number is not None:
                write.command = command | {"number": number}
                self._catalogue.assign_number(txn, write.uuid, number)

    def _final_command(self, txn: Txn, session: Session, write: PendingWrite) -> Command:
        """Return the write's command as it will be sent, with an updated image reference and base version.

        Where possible, the reference has the image's number or its create's sequence, since a UUID can be reused.
        """
        if write.command["op"] == "create_image":
            new = write.command.copy()
            if level.in_force(txn) < NONCE_LEVEL:  # a restore has lowered the level since the create
                new.pop("nonce", None)
            return new
        create = self._queue.get(txn, write.create_position) if write.create_position is not None else None
        if write.command["op"] == "delete_image":
            return write.command | {"image": self._reference(txn, write, write.command["image"], create)}
        command = write.command | {"image": self._reference(txn, write, write.command["image"], create)}
        if create is not None and "base_version" in command:
            command["base_version"] = 1  # another client's change may come between two batches
        elif "base_version" in command:
            older = write.epoch not in (0, session.epoch)
            if older and write.epoch < session.epoch - _EPOCH_STEP:
                # It is unknown what other clients changed between two recoveries.
                base = self._catalogue.base_for(txn, write.uuid, 1, overlay.written_attributes(command))
                return command | {"base_version": base}
            base = self._catalogue.base_for(
                txn,
                write.uuid,
                command["base_version"],
                overlay.written_attributes(command),
                older_than_revision=session.epoch_revision if older else None,
            )
            command["base_version"] = max(1, base)
        return command

    def _reference(
        self, txn: Txn, write: PendingWrite, image: ImageReference, create: PendingWrite | None
    ) -> ImageReference:
        if create is not None:
            return {"sequence": create.sequence}
        if image.get("number") is not None:
            return image  # never replace a known number: after a restore the UUID may name another zone's image
        number = self._queue.number_given(txn, write.create_position)
        registered = self._catalogue.registered(txn, write.uuid)
        if number is None and registered is not None:
            number = registered["number"]
        return {"uuid": image["uuid"]} if number is None else {"uuid": image["uuid"], "number": number}


def _changes_by_image(batches: Sequence[Batch]) -> defaultdict[str, list[PendingWrite]]:
    """Return the updates and deletes of the batches, in order, by the UUID of their image."""
    changes = defaultdict(list)
    for batch in batches:
        for write in batch.writes:
            if write.command["op"] != "create_image":
                changes[write.uuid].append(write)
    return changes


def _name_predecessors(write: PendingWrite, final: Command, predecessors: list[PendingWrite]) -> None:
    """Make the outgoing command `final` depend on its image's updates in flight, by listing their sequences as
    `follows`.

    Also copy its base version to the stored command (see `PendingWrite.keep_sent_base`).
    """
    assert final["op"] != "create_image"
    final["follows"] = [predecessor.sequence or 0 for predecessor in predecessors]
    if final["op"] == "update_image" and write.command["op"] == "update_image" and "base_version" in final:
        write.command["base_version"] = final["base_version"]
