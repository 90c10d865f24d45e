"""Batches: which pending writes can be sent now, and their final form."""

from collections.abc import Sequence
from dataclasses import dataclass, field

from zonegw.config.limits import SESSION_WINDOW_MAX, Limits
from zonegw.database import overlay, queue_shares
from zonegw.database.catalogue import Catalogue
from zonegw.database.id_pool import IdPool
from zonegw.database.store import Store, Txn, pack
from zonegw.database.write_queue import PendingWrite, Session, WriteQueue
from zonegw.records import Command, ImageReference, PendingWriteRow

# A recovery of the registry begins two epochs: one for its uncertain entries.
_EPOCH_STEP = 2
# Of the images that all batches in flight change. The registry writes each twice and returns it, however small the
# change.
BATCH_IMAGES_MAX_BYTES = 8 << 20


@dataclass(slots=True)
class Batch:
    """The writes of one request. `changed` are the images that they update or delete. `is_full`: the next write had no
    room in it. `is_ahead`: it is sent before earlier batches are answered."""

    writes: list[PendingWrite]
    is_ahead: bool = False
    is_full: bool = False
    changed: set[str] = field(default_factory=set)
    images_bytes: int = 0


class Batches:
    """Makes batches of the queue."""

    def __init__(self, store: Store, queue: WriteQueue, ids: IdPool, catalogue: Catalogue, limits: Limits) -> None:
        self._store = store
        self._queue = queue
        self._ids = ids
        self._catalogue = catalogue
        self._limits = limits

    def pick(self, txn: Txn, in_flight: Sequence[Batch] = ()) -> Batch:
        """The writes after those in flight, until the batch is full or the next write depends on an answer that is not
        there yet. Either all or none of them were sent before.

        A create may be followed by one write to its image: that names the create, so the registry refuses both or none.
        """
        batch, size = Batch([], is_ahead=bool(in_flight)), 0
        picked, limits = batch.writes, self._limits
        changed = {uuid for earlier in in_flight for uuid in earlier.changed}
        room_bytes = BATCH_IMAGES_MAX_BYTES - sum(earlier.images_bytes for earlier in in_flight)
        for write in self._queue.pending(txn, in_flight[-1].writes[-1].position if in_flight else 0):
            size += len(write.payload or pack(write.command))
            if picked and (len(picked) >= limits.session_window or size > limits.drain_batch_max_bytes):
                batch.is_full = True
                break
            if picked and (write.sequence is None) != (picked[0].sequence is None):
                break
            image_bytes = self._catalogue.stored_bytes(txn, write.uuid)
            if (picked or in_flight) and batch.images_bytes + image_bytes > room_bytes:
                break
            if write.uuid in changed or write.uuid in batch.changed:
                break
            if write.command["op"] != "create_image":
                if in_flight and self._is_far_from_create(txn, write):
                    break
                batch.changed.add(write.uuid)
            batch.images_bytes += image_bytes
            picked.append(write)
        return batch

    def _is_far_from_create(self, txn: Txn, write: PendingWrite) -> bool:
        """Whether the write would name its create by a sequence whose result the registry may have dropped by then."""
        create = write.create_position or write.position
        return write.position - create > SESSION_WINDOW_MAX and self._queue.get(txn, create) is not None

    def mark_sent(self, session: Session, writes: list[PendingWrite]) -> None:
        """Give new writes their sequences and payloads. They may leave once that is durable."""
        with self._store.transaction() as txn, queue_shares.summed(txn) as count:
            for write in writes:
                self._number(txn, write)
                command = self._final(txn, session, write)
                # The session names the gateway, which may have got another name since.
                command["actor"] = command["actor"].copy()
                command["actor"].pop("gateway", None)
                self._queue.mark_sent(txn, session, write, command, count)
            self._queue.save_session(txn, session)

    def check_sendable(self, row: PendingWriteRow) -> None:
        """Raises anything for a pending write that can't be read or sent."""
        write, read = PendingWrite(**row), self._store.read()
        if write.sequence is None:
            pack(self._final(read, self._queue.session(read) or Session("", 0), write))

    def _number(self, txn: Txn, write: PendingWrite) -> None:
        """Give a number to an image that was created while the zone had none. It identifies the image from now on."""
        command = write.command
        if command["op"] == "create_image" and command.get("number") is None and not write.reoffered:
            number = self._ids.take(txn, again=True)
            if number is not None:
                write.command = command | {"number": number}
                self._catalogue.number_create(txn, write.uuid, number)

    def _final(self, txn: Txn, session: Session, write: PendingWrite) -> Command:
        """The command as it is sent: with the safest reference to its image and an up-to-date base version."""
        if write.command["op"] == "create_image":
            return write.command
        create = self._queue.get(txn, write.create_position) if write.create_position is not None else None
        if write.command["op"] == "delete_image":
            return write.command | {"image": self._reference(txn, write, write.command["image"], create)}
        command = write.command | {"image": self._reference(txn, write, write.command["image"], create)}
        if create is not None and "base_version" in command:
            command["base_version"] = 1  # another client's change may come between two batches
        elif "base_version" in command:
            older = write.epoch not in (0, session.epoch)
            if older and write.epoch < session.epoch - _EPOCH_STEP:
                # Nothing tells what others have changed between two recoveries.
                base = self._catalogue.base_for(txn, write.uuid, 1, overlay.written(command))
                return command | {"base_version": base}
            base = self._catalogue.base_for(
                txn, write.uuid, command["base_version"], overlay.written(command),
                older_than_revision=session.epoch_revision if older else None,
            )  # fmt: skip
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
