"""Write-ahead queue: writes that this zone has acknowledged and the registry has not yet applied.

- Durable: a write is in the queue once its transaction is committed.
- First in, first out: the registry gets writes in the order in which the zone acknowledged them.
- Reading does not remove. A write leaves in the transaction that records the registry's response, or that parks or
  quarantines it. `withdraw` removes the writes of an image that is deleted before its create was sent.
- Positions only rise. The highest one survives restarts, also that of an empty queue.
- A write gets its session sequence, its final payload and its previous hash in the transaction that marks it as sent.
  They don't change while the registry may have applied the write, because a retry must repeat it byte for byte.
- Writes that the registry refused are parked, that is, kept in a dead-letter queue, with the later writes of the same
  image. `refuse` drops a write that needs no operator, for example because its client gets the refusal.
- No project can fill the queue: the last `scarce_part` of its slots and bytes is shared fairly (`queue_shares`).
- Applied writes are retained for `queue_retain_h`, so that they can be sent again to a registry that was restored
  (`zonegw.sync.rewind`). They are pruned earlier above `queue_retain_max_writes`, or when the metadata quota runs low.
  Of a refused write only its sequence and hash are retained.
"""

import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from hashlib import blake2b
from itertools import islice
from typing import Any
from uuid import UUID

import msgspec

from raftreg.listeners.shares import has_share
from raftreg.service.known_time import known_time
from zonegw.config.limits import Limits
from zonegw.database import queue_shares, schema
from zonegw.database.store import DamagedRow, Txn, pack, u64, unpack
from zonegw.database.table import NumberKey, Row, StoredTable
from zonegw.errors import StorageFull
from zonegw.records import Ack, Command, ParkedRow, PendingWriteRow, Refusal, RetainedOperation, RetainedRow, SessionRow

INITIAL_HASH = bytes(16)
# Earlier sessions whose last pruned operation is remembered. A session ends only when a gateway loses it.
_PRUNED_SESSIONS_MAX = 100
PARKED_BEHIND: Refusal = {"code": "parked_behind", "message": "an earlier write of the image is parked"}


def chain_hash(previous: bytes, payload: bytes) -> bytes:
    """Return the session's running hash, extended by `payload`. The registry computes the same hash."""
    return blake2b(previous + payload, digest_size=16).digest()


@dataclass(slots=True)
class PendingWrite:
    """A queued write: the `command` that this zone acknowledged and, once it is sent, the exact payload.

    `create_position` is the position of the image's create while that is pending. `epoch` is the registry's epoch to
    which the base version refers; 0 before the first bootstrap. `reoffered` writes were queued again, and may already
    have been applied in a session or an epoch that was lost.
    """

    position: int
    uuid: str
    command: Command
    enqueued_us: int
    create_position: int | None = None
    sequence: int | None = None
    payload: bytes | None = None
    previous_hash: bytes | None = None
    epoch: int = 0
    reoffered: bool = False

    def predecessors(self) -> list[int]:
        """Return the session sequences of the updates to the same image that were in flight when this write was
        sent.
        """
        return [] if self.payload is None else unpack(self.payload).get("follows", [])

    def keep_sent_base(self) -> None:
        """Copy the sent payload's base version into `command`, so that a retry doesn't conflict with this zone's own
        changes.

        A write with predecessors is left alone: its command got that base when it was sent, and the base may have been
        advanced over their changes since.
        """
        command = self.command
        if self.payload is None or command["op"] != "update_image" or self.predecessors():
            return
        if "base_version" in command:
            command["base_version"] = unpack(self.payload).get("base_version", command["base_version"])

    def row(self) -> PendingWriteRow:
        """Return the write as a row for storage. `PendingWrite(**row)` restores it."""
        return {
            "position": self.position,
            "uuid": self.uuid,
            "command": self.command,
            "enqueued_us": self.enqueued_us,
            "create_position": self.create_position,
            "sequence": self.sequence,
            "payload": self.payload,
            "previous_hash": self.previous_hash,
            "epoch": self.epoch,
            "reoffered": self.reoffered,
        }


@dataclass(slots=True)
class Session:
    """The gateway's state of its session with the registry, which orders and deduplicates its writes.

    `epoch` is the registry's epoch at the last handshake, or 0 before the first. `entered_revision` is the registry's
    revision at the first handshake in that epoch. `ordinal` numbers the sessions of this database.
    """

    uuid: str
    ordinal: int
    highest_sequence: int = 0
    highest_hash: bytes = INITIAL_HASH
    acked_sequence: int = 0
    acked_hash: bytes = INITIAL_HASH
    token: int | None = None
    epoch: int = 0
    epoch_revision: int = 0
    epoch_began: int = 0
    entered_revision: int = 0


class WriteQueue:
    """The durable queue of this zone's writes to the registry. It also keeps the parked writes, and retains applied
    writes in case a restored registry has lost them.

    Methods run in the caller's transaction.
    """

    def __init__(
        self,
        limits: Limits,
        *,
        now_us: Callable[[], int] = known_time.now_us,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._limits = limits
        self._now_us = now_us
        self._clock = clock
        self._age: tuple[int, float] | None = None
        self.depth_max = limits.queue_depth_max

    # Enqueue and read.

    def append(
        self,
        txn: Txn,
        uuid: str,
        command: Command,
        create_position: int | None = None,
        *,
        epoch: int = 0,
        reoffered: bool = False,
    ) -> int:
        """Queue `command` on image `uuid` and return its position. Raises StorageFull if the queue is full."""
        self.check_capacity(txn)
        return self.requeue(txn, uuid, command, create_position, epoch=epoch, reoffered=reoffered)

    def check_capacity(self, txn: Txn, writes: int = 1) -> None:
        """Raise StorageFull if `writes` more writes would exceed the queue's maximum depth.

        An empty queue accepts any number, since writes that are retried together can't be split.
        """
        depth = txn.count(schema.QUEUE)
        if depth and depth + writes > self.depth_max:
            raise StorageFull(
                "the write-ahead queue is full (limits.queue_depth_max); try again when the registry has applied the "
                "queued writes"
            )

    def check_share(self, txn: Txn, project: str) -> None:
        """Raise StorageFull if the queue is full, or is nearly full and the project has used up its fair share.

        Once at most `scarce_part` of the slots are free, a project gets a slot only if it occupies fewer than are free.
        """
        if txn.count(schema.QUEUE) + 1 < (1 - self._limits.scarce_part) * self.depth_max:
            return
        self.check_capacity(txn)
        own, _ = queue_shares.of(txn, project)
        if not has_share(min(own, int(self._limits.scarce_part * self.depth_max)), self.depth(txn), self.depth_max):
            raise _share_used_up(project)

    def check_bytes_share(self, txn: Txn, project: str, room_bytes: int) -> None:
        """Raise StorageFull if database space is scarce and the project's pending and parked writes exceed what is
        free.

        `room_bytes` is the free space of the database.
        """
        is_scarce = self._limits.scarce_part * self._limits.store_soft_limit_bytes > room_bytes
        if is_scarce and queue_shares.of(txn, project)[1] > room_bytes:
            raise _share_used_up(project)

    def requeue(
        self, txn: Txn, uuid: str, command: Command, create_position: int | None, *, epoch: int, reoffered: bool
    ) -> int:
        """Queue `command` without checking the depth limit, and return its position. The caller runs `check_capacity`
        first.
        """
        position = self._next_position(txn)
        write = PendingWrite(position, uuid, command, self._now_us(), create_position, epoch=epoch, reoffered=reoffered)
        self._put(txn, write)
        return position

    def withdraw(self, txn: Txn, positions: list[int]) -> bool:
        """Remove the writes at `positions` from the queue, and return whether that was possible.

        Nothing is removed if any of them is not pending or may have reached the registry.
        """
        writes = [self.get(txn, position) for position in positions]
        if any(write is None or write.sequence is not None or write.reoffered for write in writes):
            return False
        for write in filter(None, writes):
            _delete_row(txn, schema.QUEUE, write)
        return True

    def put_back(self, txn: Txn, write: PendingWrite) -> None:
        """Queue an applied write again at its old position, because a restored registry has lost it."""
        write.sequence = write.payload = write.previous_hash = None
        write.reoffered = True
        self._put(txn, write)

    @staticmethod
    def _put(txn: Txn, write: PendingWrite) -> None:
        _put_row(txn, schema.QUEUE, write, write.row())

    def _next_position(self, txn: Txn) -> int:
        position = self.highest_position(txn) + 1
        txn.put(schema.HIGHEST_POSITION, b"", u64(position))
        return position

    def highest_position(self, txn: Txn) -> int:
        """Return the highest queue position that was ever assigned; 0 before the first write."""
        return int.from_bytes(txn.get(schema.HIGHEST_POSITION) or b"", "big")

    def depth(self, txn: Txn) -> int:
        return txn.count(schema.QUEUE)

    def get(self, txn: Txn, position: int) -> PendingWrite | None:
        data = txn.get(schema.QUEUE, u64(position))
        if data is None:
            return None
        row: PendingWriteRow = unpack(data)
        return PendingWrite(**row)

    def pending(self, txn: Txn, after: int = 0) -> Iterator[PendingWrite]:
        """Yield the pending writes after the queue position `after`, in order."""
        for _, data in txn.scan(schema.QUEUE, u64(after + 1)):
            row: PendingWriteRow = unpack(data)
            yield PendingWrite(**row)

    def oldest_position(self, txn: Txn) -> int | None:
        return next((int.from_bytes(key, "big") for key, _ in txn.scan(schema.QUEUE)), None)

    def oldest_us(self, txn: Txn) -> int | None:
        """Return when the oldest pending write was queued, in Unix microseconds; None if the queue is empty."""
        return next((write.enqueued_us for write in self.pending(txn)), None)

    # Session.

    def session(self, txn: Txn) -> Session | None:
        row = txn.row(schema.SESSION)
        return None if row is None else Session(**row)

    def save_session(self, txn: Txn, session: Session) -> None:
        row: SessionRow = {
            "uuid": session.uuid,
            "ordinal": session.ordinal,
            "highest_sequence": session.highest_sequence,
            "highest_hash": session.highest_hash,
            "acked_sequence": session.acked_sequence,
            "acked_hash": session.acked_hash,
            "token": session.token,
            "epoch": session.epoch,
            "epoch_revision": session.epoch_revision,
            "epoch_began": session.epoch_began,
            "entered_revision": session.entered_revision,
        }
        txn.set_row(schema.SESSION, row)

    def mark_sent(
        self,
        txn: Txn,
        session: Session,
        write: PendingWrite,
        command: Command,
        count: queue_shares.Add = queue_shares.add,
    ) -> None:
        """Assign `write` its session sequence, payload and previous hash, and store it. `command` is the form to
        send.
        """
        write.sequence = session.highest_sequence + 1
        write.payload = pack(command)
        write.previous_hash = session.highest_hash
        write.epoch = session.epoch
        session.highest_sequence = write.sequence
        session.highest_hash = chain_hash(write.previous_hash, write.payload)
        _put_row(txn, schema.QUEUE, write, write.row(), count)

    def reset_session(self, txn: Txn, session: Session, last: int, last_hash: bytes) -> None:
        """Reset the session to the sequence `last`, which is the last operation that the registry has.

        Pending writes that were already sent become unsent, and later get new sequences.
        """
        self._unsend(txn, 0)
        session.acked_sequence = session.highest_sequence = last
        session.acked_hash = session.highest_hash = last_hash
        self.save_session(txn, session)

    def _unsend(self, txn: Txn, after: int) -> None:
        """Undo `mark_sent` for all writes after the queue position `after`. The registry must have applied none of
        them.
        """
        sent = []
        for write in self.pending(txn, after):
            if write.sequence is None:
                break
            sent.append(write)
        for write in sent:
            write.keep_sent_base()
            write.sequence = write.payload = write.previous_hash = None
            write.reoffered = True
            self._put(txn, write)

    # Responses of the registry.

    def ack(self, txn: Txn, session: Session, write: PendingWrite, result: Ack) -> None:
        """Remove a write that the registry has applied from the queue, and retain it in case a restored registry loses
        it.
        """
        self.settle(txn, session, [(write, result)])

    def park(self, txn: Txn, session: Session, write: PendingWrite, reason: Refusal, behind: int | None = None) -> None:
        """Park a write that the registry has refused. `behind` is the position of a parked write that it depends on."""
        self.settle(txn, session, [(write, None)])
        self._move_to_parked(txn, write, reason, behind, session.uuid)

    def refuse(self, txn: Txn, session: Session, write: PendingWrite) -> None:
        """Remove a refused write from the queue without parking it, for example because its client receives the
        refusal.
        """
        self.settle(txn, session, [(write, None)])

    def retract(self, txn: Txn, session: Session, write: PendingWrite, reason: Refusal) -> None:
        """Park a sent write that the registry rejected without using up its session sequence, such as a malformed
        write.

        The registry accepted no later write either, so these are sent again under new sequences.
        """
        self._unsend(txn, write.position)
        session.highest_sequence = session.acked_sequence
        session.highest_hash = session.acked_hash
        self.save_session(txn, session)
        self._move_to_parked(txn, write, reason, None, session.uuid)

    def settle(self, txn: Txn, session: Session, answered: Iterable[tuple[PendingWrite, Ack | None]]) -> None:
        """Move writes that the registry has responded to from the queue to the table `retained`, and advance the
        session.

        For a refused write, whose ack is None, only the sequence and hash are retained.
        """
        acked_us = self._retention_clock_us(txn)
        with queue_shares.summed(txn) as count:
            for write, result in answered:
                if write.payload is None or write.previous_hash is None or write.sequence != session.acked_sequence + 1:
                    raise AssertionError(f"the registry's response for queue position {write.position} is out of order")
                session.acked_sequence += 1
                session.acked_hash = chain_hash(write.previous_hash, write.payload)
                _delete_row(txn, schema.QUEUE, write, count)
                row: RetainedRow = {
                    "session": session.uuid,
                    "ordinal": session.ordinal,
                    "sequence": session.acked_sequence,
                    "hash": session.acked_hash,
                    "acked_us": acked_us,
                    "result": result,
                    "write": None if result is None else write.row(),
                }
                txn.put_row(schema.RETAINED, u64(write.position), row)
        self.save_session(txn, session)

    # Parked writes.

    def unsent(self, txn: Txn, positions: Iterable[int]) -> list[PendingWrite]:
        """Return the writes at `positions` that are pending and were not sent yet."""
        writes = (self.get(txn, position) for position in positions)
        return [write for write in writes if write is not None and write.sequence is None]

    def park_behind(self, txn: Txn, head: int, write: PendingWrite) -> None:
        """Park an unsent write, which depends on the parked write at `head`."""
        self._move_to_parked(txn, write, PARKED_BEHIND, head, None)

    def park_lost(self, txn: Txn, write: PendingWrite, reason: Refusal) -> int:
        """Park a write whose session, `reason["session"]`, was lost.

        The write depends on its image's create if that is parked, or else on the image's first write that was parked
        for the same loss. Returns the position of the write that it depends on, or its own position if there is none.
        """
        if write.create_position is not None and self.is_parked(txn, write.create_position):
            self._move_to_parked(txn, write, reason, write.create_position, reason["session"])
            return write.create_position
        last = next(self.parked_of(txn, write.uuid, reverse=True), None)
        first = None if last is None else self.parked_at(txn, last["behind"] or last["write"]["position"])
        same = first is not None and first["reason"].get("session") == reason["session"]
        head = first["write"]["position"] if first is not None and same else None
        self._move_to_parked(txn, write, reason, head, reason["session"])
        return head or write.position

    def park_new(self, txn: Txn, uuid: str, command: Command, behind: int) -> int:
        """Park a new write on an image whose create, at position `behind`, is parked."""
        position = self._next_position(txn)
        self._put_parked(txn, PendingWrite(position, uuid, command, self._now_us()), PARKED_BEHIND, behind, None)
        return position

    def park_again(self, txn: Txn, rows: list[ParkedRow], reason: Refusal) -> None:
        """Make parked writes of one image a chain of their own, whose first write is parked for `reason`."""
        head, *later = rows
        _put_row(txn, schema.PARKED, PendingWrite(**head["write"]), head | {"reason": reason, "behind": None})
        for row in later:
            _put_row(txn, schema.PARKED, PendingWrite(**row["write"]), row | {"behind": head["write"]["position"]})

    def _move_to_parked(
        self, txn: Txn, write: PendingWrite, reason: Refusal, behind: int | None, session: str | None
    ) -> None:
        _delete_row(txn, schema.QUEUE, write)
        write.keep_sent_base()
        self._put_parked(txn, write, reason, behind, session)

    def _put_parked(
        self, txn: Txn, write: PendingWrite, reason: Refusal, behind: int | None, session: str | None
    ) -> None:
        row: ParkedRow = {
            "write": write.row(),
            "reason": reason,
            "behind": behind,
            "parked_us": self._now_us(),
            "session": session,
        }
        _put_row(txn, schema.PARKED, write, row)
        txn.put(schema.PARKED_IMAGES, UUID(write.uuid).bytes + u64(write.position), b"")

    def parked(self, txn: Txn, after: int = 0) -> Iterator[ParkedRow]:
        """Yield the parked writes after the queue position `after`, in order."""
        for key, data in txn.scan(schema.PARKED, u64(after + 1)):
            yield txn.decode(schema.PARKED, key, data)

    def parked_at(self, txn: Txn, position: int) -> ParkedRow | None:
        return txn.row(schema.PARKED, u64(position))

    def is_parked(self, txn: Txn, position: int | None) -> bool:
        return position is not None and txn.get(schema.PARKED, u64(position)) is not None

    def number_given(self, txn: Txn, position: int | None) -> int | None:
        """Return the image number that the registry returned for the create at `position`; None if no ack is
        retained.
        """
        if position is None or (data := txn.get(schema.RETAINED, u64(position))) is None:
            return None
        result = read_retained(txn, u64(position), data)["result"]
        return None if result is None else result["number"]

    def count_refused(self, txn: Txn, first: int, last: int) -> int:
        """Count the writes at the positions `first` to `last` that were refused, but are not parked."""
        retained = islice(txn.scan(schema.RETAINED, u64(first), u64(last + 1)), self._limits.image_writes_max)
        refused = (key for key, data in retained if read_retained(txn, key, data)["result"] is None)
        return sum(txn.get(schema.PARKED, key) is None for key in refused)

    def chain(self, txn: Txn, head: ParkedRow) -> Iterator[ParkedRow]:
        """Yield the parked write `head`, then the later parked writes of the same dependency chain, in order."""
        yield head
        first = head["write"]["position"] if head["behind"] is None else head["behind"]
        for row in self.parked_of(txn, head["write"]["uuid"], head["write"]["position"]):
            if row["behind"] == first:
                yield row

    def parked_of(self, txn: Txn, uuid: str, after: int = 0, *, reverse: bool = False) -> Iterator[ParkedRow]:
        """Yield the parked writes of an image after the queue position `after`, in order or in reverse."""
        key = UUID(uuid).bytes
        for index_key, _ in txn.scan(schema.PARKED_IMAGES, key + u64(after + 1), key + u64(2**64 - 1), reverse=reverse):
            if (row := txn.row(schema.PARKED, NumberKey(index_key[16:]))) is not None:  # it may be in quarantine
                yield row

    def unpark(self, txn: Txn, write: PendingWrite) -> None:
        """Delete `write` from the parked writes and from their index by image."""
        _delete_row(txn, schema.PARKED, write)
        txn.delete(schema.PARKED_IMAGES, UUID(write.uuid).bytes + u64(write.position))

    def parked_count(self, txn: Txn) -> int:
        return txn.count(schema.PARKED)

    # Retention.

    def _retention_clock_us(self, txn: Txn) -> int:
        """Return the current time, in microseconds, on the clock by which the applied writes in the table `retained`
        expire.

        The clock starts at the newest retained write and advances only while the process runs. So a jump of the wall
        clock can't expire writes that a restored registry would lack.
        """
        if self._age is None:
            self._age = self._newest_acked_us(txn), self._clock()
        began_us, began = self._age
        return began_us + int((self._clock() - began) * 1e6)

    def _newest_acked_us(self, txn: Txn) -> int:
        for key, data in txn.scan(schema.RETAINED, reverse=True):
            with suppress(DamagedRow):
                return read_retained(txn, key, data)["acked_us"]
        return self._now_us()

    def prunable(self, txn: Txn, *, under_pressure: bool = False) -> list[NumberKey]:
        """Return the keys of the oldest completed writes in the table `retained` that exceed its age or count limit; at
        most `prune_batch_max`.

        With `under_pressure`, every retained write qualifies.
        """
        oldest_us = self._retention_clock_us(txn) - int(self._limits.queue_retain_h * 3_600_000_000)
        surplus = txn.count(schema.RETAINED) - self._limits.queue_retain_max_writes
        keys: list[NumberKey] = []
        for key, data in txn.scan(schema.RETAINED):
            due = under_pressure or surplus > len(keys) or read_retained(txn, key, data)["acked_us"] < oldest_us
            if not due or len(keys) >= self._limits.prune_batch_max:
                break
            keys.append(key)
        return keys

    def prune(self, txn: Txn, *, under_pressure: bool = False) -> int:
        """Delete one batch of completed writes from the table `retained`, as selected by `prunable`, and return their
        number.
        """
        keys = self.prunable(txn, under_pressure=under_pressure)
        if keys:
            _record_pruned(txn, keys)
        for key in keys:
            txn.delete(schema.RETAINED, key)
        return len(keys)


class _RetainedForm(RetainedOperation):
    """The schema against which a `RetainedRow` is validated on each read. It doesn't check the contents of the
    write.
    """

    hash: bytes
    acked_us: int
    result: Ack | None
    write: dict[str, Any] | None


def read_retained(txn: Txn, key: NumberKey, data: bytes) -> RetainedRow:
    """Decode a row of the table `retained`. Raises DamagedRow."""
    row = txn.decode(schema.RETAINED, key, data)
    try:
        msgspec.convert(row, _RetainedForm)
    except msgspec.ValidationError:
        raise txn.report_corrupt(schema.RETAINED, key, data) from None
    return row


def last_pruned(txn: Txn) -> list[RetainedOperation]:
    """Return the last operation of each session that was pruned from the table `retained`, oldest session first."""
    latest = txn.row(schema.PRUNED)
    earlier = txn.row(schema.PRUNED_EARLIER) or []
    return [] if latest is None else [*earlier, latest]


def _record_pruned(txn: Txn, keys: list[NumberKey]) -> None:
    """Update `last_pruned` for the retained rows at `keys`, which are about to be deleted. Raises DamagedRow."""

    def read_operation(key: NumberKey) -> RetainedOperation:
        return msgspec.convert(read_retained(txn, key, txn.get(schema.RETAINED, key) or b""), RetainedOperation)

    latest = read_operation(keys[-1])
    known = last_pruned(txn)
    if not known or known[-1]["session"] != latest["session"]:
        by_session = {operation["session"]: operation for operation in [*known, *map(read_operation, keys)]}
        del by_session[latest["session"]]
        txn.set_row(schema.PRUNED_EARLIER, list(by_session.values())[-_PRUNED_SESSIONS_MAX:])
    txn.set_row(schema.PRUNED, latest)


def _put_row(
    txn: Txn,
    table: StoredTable[NumberKey, Row],
    write: PendingWrite,
    row: Row,
    count: queue_shares.Add = queue_shares.add,
) -> None:
    """Store the row of a pending or parked write, and count it for its project."""
    key = u64(write.position)
    data = pack(row)
    old = txn.get(table, key)
    txn.put(table, key, data)
    count(txn, write.command, int(old is None and table is schema.QUEUE), len(data) - len(old or b""))


def _delete_row(
    txn: Txn, table: StoredTable[NumberKey, Any], write: PendingWrite, count: queue_shares.Add = queue_shares.add
) -> None:
    key = u64(write.position)
    if (old := txn.get(table, key)) is not None:
        txn.delete(table, key)
        count(txn, write.command, -int(table is schema.QUEUE), -len(old))


def _share_used_up(project: str) -> StorageFull:
    return StorageFull(
        f"project {project} has used up its share of this zone's write-ahead queue (limits.scarce_part): try again "
        "when the registry has applied its earlier writes"
    )
