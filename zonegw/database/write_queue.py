"""Write-ahead queue: writes that this zone has acknowledged and the registry has not yet applied.

- Durable: a write is in the queue once its transaction is committed.
- First in, first out: the registry gets writes in the order in which the zone acknowledged them.
- Reading does not remove. `ack`, `park`, `refuse` and `retract` do, in the transaction that records the registry's
  answer, and `withdraw` does for an image that is deleted before the registry has heard of it.
- Positions only rise. The highest one survives restarts, also that of an empty queue.
- A write gets its session sequence, its final payload and its previous hash in the transaction that marks it as sent.
  They never change afterwards: the registry may have applied the write, so a retry must repeat it byte for byte.
- Writes that the registry refused are parked, that is, kept in a dead-letter queue, with the later writes of the same
  image. None is dropped.
- No project can fill the queue: the last `scarce_part` of its places and bytes is shared (`queue_shares`).
- Applied writes are retained for `queue_retain_h`, so that they can be sent again to a registry that was restored
  (`zonegw.sync.rewind`). Of a refused write only its sequence and hash are retained.
"""

import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from hashlib import blake2b
from typing import Any
from uuid import UUID

import msgspec

from raftreg.listeners.shares import has_share
from zonegw.config.limits import Limits
from zonegw.database import queue_shares
from zonegw.database.store import DamagedRow, Txn, pack, u64, unpack
from zonegw.errors import StorageFull
from zonegw.records import Ack, Command, ParkedRow, PendingWriteRow, Refusal, RetainedOperation, RetainedRow

INITIAL_HASH = bytes(16)
PRUNED = b"retained.pruned"
PARKED_BEHIND: Refusal = {"code": "parked_behind", "message": "an earlier write of the image is parked"}


def chain_hash(previous: bytes, payload: bytes) -> bytes:
    """The session's running hash after `payload`; the registry computes the same."""
    return blake2b(previous + payload, digest_size=16).digest()


@dataclass(slots=True)
class PendingWrite:
    """A queued write: `command` as acknowledged and, once sent, exactly what was sent.

    `create_position` is the position of the image's create while that is pending. `epoch` is the one in which the base
    version was read (the payload's, once sent), 0 before the first bootstrap. `reoffered` writes were sent before, and
    may have been applied in a session or an epoch that was lost.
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
        """Return the sequences of the updates of its image that were unanswered when this write was sent."""
        return [] if self.payload is None else unpack(self.payload).get("follows", [])

    def keep_sent_base(self) -> None:
        """Let the command have the base version that was sent, which includes this zone's own earlier changes.

        A write with predecessors got that base when it was sent, and may have advanced it over their changes since.
        """
        command = self.command
        if self.payload is None or command["op"] != "update_image" or self.predecessors():
            return
        if "base_version" in command:
            command["base_version"] = unpack(self.payload).get("base_version", command["base_version"])

    def row(self) -> PendingWriteRow:
        """The stored form; `PendingWrite(**row)` reads it."""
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
    """The gateway's side of its session with the registry. The epoch is that of the last handshake, 0 before the first
    one; the first one in it was at `entered_revision`. `ordinal` counts the sessions of this store."""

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
    """Operations on the queue, each inside the caller's transaction."""

    def __init__(
        self,
        limits: Limits,
        *,
        now_us: Callable[[], int] = lambda: time.time_ns() // 1000,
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
        self.check_room(txn)
        return self.requeue(txn, uuid, command, create_position, epoch=epoch, reoffered=reoffered)

    def check_room(self, txn: Txn, writes: int = 1) -> None:
        """Raises StorageFull if the queue has no room for this number of writes. An empty queue has, since those that
        are retried together can't be divided."""
        depth = txn.count("queue")
        if depth and depth + writes > self.depth_max:
            raise StorageFull("the write-ahead queue is full (limits.queue_depth_max) until the registry is back")

    def check_share(self, txn: Txn, project: str) -> None:
        """Raises StorageFull if the queue is full, or the project must leave its last places to others. A project
        takes one while more are free than it has, or than `scarce_part` of all."""
        if txn.count("queue") + 1 < (1 - self._limits.scarce_part) * self.depth_max:
            return
        self.check_room(txn)
        own, _ = queue_shares.of(txn, project)
        if not has_share(min(own, int(self._limits.scarce_part * self.depth_max)), self.depth(txn), self.depth_max):
            raise _share_used_up(project)

    def check_bytes_share(self, txn: Txn, project: str, room_bytes: int) -> None:
        """The same for `room_bytes`, which the metadata store has left. Parked writes count too."""
        is_scarce = self._limits.scarce_part * self._limits.store_soft_limit_bytes > room_bytes
        if is_scarce and queue_shares.of(txn, project)[1] > room_bytes:
            raise _share_used_up(project)

    def requeue(
        self, txn: Txn, uuid: str, command: Command, create_position: int | None, *, epoch: int, reoffered: bool
    ) -> int:
        """`append` for a write for which there is room."""
        position = self._next_position(txn)
        write = PendingWrite(position, uuid, command, self._now_us(), create_position, epoch=epoch, reoffered=reoffered)
        self._put(txn, write)
        return position

    def withdraw(self, txn: Txn, positions: list[int]) -> bool:
        """Remove the writes at `positions`, unless one of them is not pending or may have reached the registry."""
        writes = [self.get(txn, position) for position in positions]
        if any(write is None or write.sequence is not None or write.reoffered for write in writes):
            return False
        for write in filter(None, writes):
            _delete_row(txn, "queue", write)
        return True

    def put_back(self, txn: Txn, write: PendingWrite) -> None:
        """Queue a write again, at its old position, that was applied in an epoch that was lost."""
        write.sequence = write.payload = write.previous_hash = None
        write.reoffered = True
        self._put(txn, write)

    @staticmethod
    def _put(txn: Txn, write: PendingWrite) -> None:
        _put_row(txn, "queue", write, write.row())

    def _next_position(self, txn: Txn) -> int:
        position = self.highest_position(txn) + 1
        txn.put("meta", b"queue.highest", u64(position))
        return position

    def highest_position(self, txn: Txn) -> int:
        """The highest position that was ever given."""
        return int.from_bytes(txn.get("meta", b"queue.highest") or b"", "big")

    def depth(self, txn: Txn) -> int:
        return txn.count("queue")

    def get(self, txn: Txn, position: int) -> PendingWrite | None:
        data = txn.get("queue", u64(position))
        return None if data is None else PendingWrite(**unpack(data))

    def pending(self, txn: Txn, after: int = 0) -> Iterator[PendingWrite]:
        """Pending writes after the position `after`, in order."""
        for _, data in txn.scan("queue", u64(after + 1)):
            yield PendingWrite(**unpack(data))

    def oldest_position(self, txn: Txn) -> int | None:
        return next((int.from_bytes(key, "big") for key, _ in txn.scan("queue")), None)

    def oldest_us(self, txn: Txn) -> int | None:
        """When the oldest pending write was acknowledged."""
        return next((write.enqueued_us for write in self.pending(txn)), None)

    # Session.

    def session(self, txn: Txn) -> Session | None:
        row = txn.row("meta", b"session")
        return None if row is None else Session(**row)

    def save_session(self, txn: Txn, session: Session) -> None:
        txn.put_row("meta", b"session", {name: getattr(session, name) for name in Session.__slots__})

    def mark_sent(
        self,
        txn: Txn,
        session: Session,
        write: PendingWrite,
        command: Command,
        count: queue_shares.Add = queue_shares.add,
    ) -> None:
        """Fix sequence, payload and previous hash of `write`; `command` is its final form."""
        write.sequence = session.highest_sequence + 1
        write.payload = pack(command)
        write.previous_hash = session.highest_hash
        write.epoch = session.epoch
        session.highest_sequence = write.sequence
        session.highest_hash = chain_hash(write.previous_hash, write.payload)
        _put_row(txn, "queue", write, write.row(), count)

    def go_back(self, txn: Txn, session: Session, last: int, last_hash: bytes) -> None:
        """The registry's session ends with operation `last`: writes that were sent after it get new sequences."""
        self._unsend(txn, 0)
        session.acked_sequence = session.highest_sequence = last
        session.acked_hash = session.highest_hash = last_hash
        self.save_session(txn, session)

    def _unsend(self, txn: Txn, after: int) -> None:
        """Undo `mark_sent` for all writes after a position. The registry certainly has none of them."""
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

    # Answers of the registry.

    def ack(self, txn: Txn, session: Session, write: PendingWrite, result: Ack) -> None:
        """The registry applied `write`: it leaves the queue and is retained."""
        self.settle(txn, session, [(write, result)])

    def park(self, txn: Txn, session: Session, write: PendingWrite, reason: Refusal, behind: int | None = None) -> None:
        """The registry refused `write`: park it, `behind` the image's create if that is parked too."""
        self.settle(txn, session, [(write, None)])
        self._move_to_parked(txn, write, reason, behind, session.uuid)

    def refuse(self, txn: Txn, session: Session, write: PendingWrite) -> None:
        """The registry refused a write whose client gets the refusal as its answer: it is removed and not parked."""
        self.settle(txn, session, [(write, None)])

    def retract(self, txn: Txn, session: Session, write: PendingWrite, reason: Refusal) -> None:
        """The registry took neither `write` nor those sent after it into the session: park it, and have the others sent
        under new sequences."""
        self._unsend(txn, write.position)
        session.highest_sequence, session.highest_hash = session.acked_sequence, session.acked_hash
        self.save_session(txn, session)
        self._move_to_parked(txn, write, reason, None, session.uuid)

    def settle(self, txn: Txn, session: Session, answered: Iterable[tuple[PendingWrite, Ack | None]]) -> None:
        """Remove sent writes from the queue and retain them; of one without an ack only its sequence and hash."""
        acked_us = self._age_us(txn)
        with queue_shares.summed(txn) as count:
            for write, result in answered:
                if write.payload is None or write.previous_hash is None or write.sequence != session.acked_sequence + 1:
                    raise AssertionError(f"answer for position {write.position} out of order")
                session.acked_sequence += 1
                session.acked_hash = chain_hash(write.previous_hash, write.payload)
                _delete_row(txn, "queue", write, count)
                row: RetainedRow = {
                    "session": session.uuid,
                    "ordinal": session.ordinal,
                    "sequence": session.acked_sequence,
                    "hash": session.acked_hash,
                    "acked_us": acked_us,
                    "result": result,
                    "write": None if result is None else write.row(),
                }
                txn.put_row("retained", u64(write.position), row)
        self.save_session(txn, session)

    # Parked writes.

    def unsent(self, txn: Txn, positions: Iterable[int]) -> list[PendingWrite]:
        """The writes at `positions` that are pending and were not sent."""
        found = (self.get(txn, position) for position in positions)
        return [write for write in found if write is not None and write.sequence is None]

    def park_behind(self, txn: Txn, head: int, write: PendingWrite) -> None:
        """Park an unsent write, which depends on the parked write at `head`."""
        self._move_to_parked(txn, write, PARKED_BEHIND, head, None)

    def park_lost(self, txn: Txn, write: PendingWrite, reason: Refusal) -> int:
        """Park a write whose session, `reason["session"]`, was lost. It depends on its create if that is parked, or
        else on the first write of its image that was parked for the same reason, if there is one. Returns the position
        of that one, or else its own."""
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

    def _move_to_parked(
        self, txn: Txn, write: PendingWrite, reason: Refusal, behind: int | None, session: str | None
    ) -> None:
        _delete_row(txn, "queue", write)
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
        _put_row(txn, "parked", write, row)
        txn.put("parked_images", UUID(write.uuid).bytes + u64(write.position), b"")

    def parked(self, txn: Txn, after: int = 0) -> Iterator[ParkedRow]:
        """Parked writes after the position `after`, in order."""
        for _, data in txn.scan("parked", u64(after + 1)):
            yield unpack(data)

    def parked_at(self, txn: Txn, position: int) -> ParkedRow | None:
        row: ParkedRow | None = txn.row("parked", u64(position))
        return row

    def is_parked(self, txn: Txn, position: int | None) -> bool:
        return position is not None and txn.get("parked", u64(position)) is not None

    def number_given(self, txn: Txn, position: int | None) -> int | None:
        """The number that the registry gave to the image of the create at `position`, while that is retained."""
        if position is None or (data := txn.get("retained", u64(position))) is None:
            return None
        result = read_retained(txn, u64(position), data)["result"]
        return None if result is None else result["number"]

    def chain(self, txn: Txn, head: ParkedRow) -> Iterator[ParkedRow]:
        """The parked write `head` and the later ones of its chain, in order."""
        yield head
        first = head["write"]["position"] if head["behind"] is None else head["behind"]
        for row in self.parked_of(txn, head["write"]["uuid"], head["write"]["position"]):
            if row["behind"] == first:
                yield row

    def parked_of(self, txn: Txn, uuid: str, after: int = 0, *, reverse: bool = False) -> Iterator[ParkedRow]:
        """Parked writes of an image, in order or in reverse."""
        key = UUID(uuid).bytes
        for found, _ in txn.scan("parked_images", key + u64(after + 1), key + u64(2**64 - 1), reverse=reverse):
            if (row := txn.row("parked", found[16:])) is not None:  # it may be in quarantine
                yield row

    def unpark(self, txn: Txn, write: PendingWrite) -> None:
        """Remove `write` from the parked ones."""
        _delete_row(txn, "parked", write)
        txn.delete("parked_images", UUID(write.uuid).bytes + u64(write.position))

    def parked_count(self, txn: Txn) -> int:
        return txn.count("parked")

    def is_parked_indexed(self, txn: Txn) -> bool:
        return txn.count("parked") == txn.count("parked_images")

    def index_parked(self, txn: Txn) -> None:
        """Build the index by image for a store of a release that had none."""
        if not self.is_parked_indexed(txn):
            for row in self.parked(txn):
                write = row["write"]
                txn.put("parked_images", UUID(write["uuid"]).bytes + u64(write["position"]), b"")

    # Retention.

    def _age_us(self, txn: Txn) -> int:
        """The clock by which retained writes age. It continues from the newest of them while the process runs, so that
        a step of the wall clock can't expire writes that a restored registry would lack."""
        if self._age is None:
            self._age = self._newest_acked_us(txn), self._clock()
        began_us, began = self._age
        return began_us + int((self._clock() - began) * 1e6)

    def _newest_acked_us(self, txn: Txn) -> int:
        for key, data in txn.scan("retained", reverse=True):
            with suppress(DamagedRow):
                return read_retained(txn, key, data)["acked_us"]
        return self._now_us()

    def prunable(self, txn: Txn, *, under_pressure: bool = False) -> list[bytes]:
        """Keys of retained writes that are too old or too many, or of any `under_pressure`; at most
        `prune_batch_max`."""
        oldest_us = self._age_us(txn) - int(self._limits.queue_retain_h * 3_600_000_000)
        surplus = txn.count("retained") - self._limits.queue_retain_max_writes
        doomed: list[bytes] = []
        for key, data in txn.scan("retained"):
            due = under_pressure or surplus > len(doomed) or read_retained(txn, key, data)["acked_us"] < oldest_us
            if not due or len(doomed) >= self._limits.prune_batch_max:
                break
            doomed.append(key)
        return doomed

    def prune(self, txn: Txn, *, under_pressure: bool = False) -> int:
        """Delete what is `prunable`; returns how many writes that were."""
        doomed = self.prunable(txn, under_pressure=under_pressure)
        if doomed:
            last = read_retained(txn, doomed[-1], txn.get("retained", doomed[-1]) or b"")
            txn.put_row("meta", PRUNED, msgspec.convert(last, RetainedOperation))
        for key in doomed:
            txn.delete("retained", key)
        return len(doomed)


class _RetainedForm(RetainedOperation):
    """A `RetainedRow` as far as it is checked at every reading."""

    hash: bytes
    acked_us: int
    result: Ack | None
    write: dict[str, Any] | None


def read_retained(txn: Txn, key: bytes, data: bytes) -> RetainedRow:
    """Decode a row of the table `retained`. Raises DamagedRow."""
    row: RetainedRow = txn.decode("retained", key, data)
    try:
        msgspec.convert(row, _RetainedForm)
    except msgspec.ValidationError:
        raise txn.damaged("retained", key, data) from None
    return row


def _put_row(
    txn: Txn,
    table: str,
    write: PendingWrite,
    row: PendingWriteRow | ParkedRow,
    count: queue_shares.Add = queue_shares.add,
) -> None:
    """Store the row of a pending or parked write, and count it for its project."""
    key = u64(write.position)
    data = pack(row)
    old = txn.get(table, key)
    txn.put(table, key, data)
    count(txn, write.command, int(old is None and table == "queue"), len(data) - len(old or b""))


def _delete_row(txn: Txn, table: str, write: PendingWrite, count: queue_shares.Add = queue_shares.add) -> None:
    key = u64(write.position)
    if (old := txn.get(table, key)) is not None:
        txn.delete(table, key)
        count(txn, write.command, -int(table == "queue"), -len(old))


def _share_used_up(project: str) -> StorageFull:
    return StorageFull(
        f"project {project} has used up its share of this zone's write-ahead queue (limits.scarce_part): try again "
        "when the registry has taken its earlier writes"
    )
