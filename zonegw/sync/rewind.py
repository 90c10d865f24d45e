"""Rewind: requeues the acknowledged writes that a restored registry has lost, so that they are sent again.

A registry that was restored from a backup knows a session only up to some operation. Later operations, which it had
acknowledged, are retained here. `begin` resets the session to what the registry has, in the transaction that enters the
epoch. `step` moves retained writes back into the queue, the newest first, a bounded number per transaction. Nothing is
sent before the last one is moved, and the catalogue stays in the old epoch until then. So readers see the same images
before, during and after a rewind, and a crash at any point does not change the result.

A write returns as it was acknowledged, with the number that its image got, but under a new sequence. Writes that were
refused since the backup have sequences as well and must not be sent again, so the old sequences can't be kept.
"""

import logging

from raftreg.model.feature_levels import WITHDRAWALS_LEVEL
from zonegw.config.limits import Limits
from zonegw.database import level, overlay, quarantine, schema
from zonegw.database.catalogue import Catalogue
from zonegw.database.store import Store, Txn, unpack
from zonegw.database.table import NumberKey
from zonegw.database.write_queue import PendingWrite, Session, WriteQueue, last_pruned, read_retained
from zonegw.records import (
    Ack,
    EarlierSession,
    HandshakeAnswer,
    PendingWriteRow,
    Reoffer,
    RetainedOperation,
    RetainedRow,
    RewindState,
    UpdateImage,
)

logger = logging.getLogger(__name__)

# Rewinds that the status lists.
REOFFERS_MAX = 100


class Contradiction(Exception):
    """The registry's last operation of the session differs from the operation that this gateway has retained."""


class Rewind:
    """The procedure that requeues this gateway's acked writes which a restored registry has lost."""

    def __init__(self, store: Store, queue: WriteQueue, catalogue: Catalogue, limits: Limits) -> None:
        self._store = store
        self._queue = queue
        self._catalogue = catalogue
        self._limits = limits

    def is_under_way(self, txn: Txn) -> bool:
        return txn.get(schema.REWIND) is not None

    def begin(self, txn: Txn, session: Session, response: HandshakeAnswer) -> None:
        """Start to requeue this zone's writes if the handshake's response shows that a restored registry has lost them.

        `session` is then reset to the registry's last operation.
        """
        last = response["last_sequence"]
        follows = response["follows"]
        unfinished = txn.row(schema.REWIND)
        state: RewindState = {
            "epoch": response["epoch"],
            "session": session.uuid,
            "ordinal": session.ordinal,
            "last": last,
            "last_hash": response["last_hash"],
            "follows": follows,
            "known_from": self._known_from(txn, session, follows),
            "writes": unfinished["writes"] if unfinished else 0,
            "missing": 0,
        }
        state["missing"] = self._missing(txn, state)
        newest = next(txn.scan(schema.RETAINED, reverse=True), None)
        if last >= session.acked_sequence and (newest is None or not _lacks(state, read_retained(txn, *newest))):
            return
        self._queue.reset_session(txn, session, last, response["last_hash"])
        txn.set_row(schema.REWIND, state)

    def _known_from(self, txn: Txn, session: Session, follows: EarlierSession | None) -> int:
        """Return the ordinal of the oldest session of which the restored registry may lack writes.

        This is the session `follows`: the backup has everything before it. If this database doesn't know that session,
        nothing is known about older sessions, and they are not rewound.
        """
        if follows is None:
            return 0
        losses = txn.row(schema.SESSION_LOSSES) or []
        return next((loss["ordinal"] for loss in losses if loss["session"] == follows["session"]), session.ordinal)

    def _missing(self, txn: Txn, state: RewindState) -> int:
        """Estimate how many operations the restored registry lacks that are no longer retained here."""
        lost = (pruned for pruned in last_pruned(txn) if _lacks(state, pruned))
        return sum(pruned["sequence"] - _known_up_to(state, pruned) for pruned in lost)

    def step(self) -> bool:
        """Move one batch of lost writes from `retained` back into the queue, and return whether there may be more.

        Raises Contradiction, which ends the rewind, or DamagedRow, which changes nothing.
        """
        read = self._store.read()
        state = read.row(schema.REWIND)
        if state is None:
            return False
        lacking: list[tuple[NumberKey, RetainedRow]] = []
        previous: RetainedRow | None = None
        for key, data in read.scan(schema.RETAINED, reverse=True):
            row = read_retained(read, key, data)
            if not _lacks(state, row):
                previous = row
                break
            lacking.append((key, row))
            if len(lacking) == self._limits.rewind_batch_max:
                break
        more = len(lacking) == self._limits.rewind_batch_max
        contradicts = previous is not None and _contradicts(state, previous)
        with self._store.transaction() as txn:
            for key, row in lacking:
                if row["write"] is not None and row["result"] is not None:
                    try:
                        # The access caps decide again which withdrawals the registry lacks.
                        if "withdraws_from" not in row["write"]["command"]:
                            self._put_back(txn, row["write"], row["result"])
                            state["writes"] += 1
                    except Exception as error:
                        if quarantine.is_caused_by_record(error):
                            raise txn.report_corrupt(
                                schema.RETAINED, key, txn.get(schema.RETAINED, key) or b""
                            ) from error
                        raise
                txn.delete(schema.RETAINED, key)
            if more:
                txn.set_row(schema.REWIND, state)
            else:
                self._end(txn, state, report=not contradicts)
        if contradicts:
            raise Contradiction(f"operation {state['last']} of the session is another one in the registry")
        return more

    def _put_back(self, txn: Txn, row: PendingWriteRow, ack: Ack) -> None:
        write = PendingWrite(**row)
        number = ack["number"]
        command = write.command
        if command["op"] != "create_image":
            command["image"] = {"number": number, "uuid": write.uuid}
        else:
            if number is not None:
                command["number"] = number
            if (registered := self._catalogue.registered(txn, write.uuid)) is not None:
                command["created_at"] = registered["created_at"]  # earlier than ours, if this clock was ahead
        # the registry must not conclude that the server is gone
        if command["op"] == "delete_image" and ack.get("rotated"):
            command["rotated"] = True
        sent = unpack(write.payload or b"")
        if command["op"] == "update_image" and "base_version" in sent:  # it includes this zone's own earlier changes
            command["base_version"] = sent["base_version"]
            if "follows" in sent and ack["version"] is not None:  # the restored registry may have its predecessors
                command["base_version"] = ack["version"] - 1
        if command["op"] == "update_image":
            first_revision = command.pop("resent", ack["revision"])
            if first_revision and _may_grant_access(command) and level.in_force(txn) >= WITHDRAWALS_LEVEL:
                command["resent"] = first_revision
        self._queue.put_back(txn, write)
        self._catalogue.restore_patch(
            txn, write.uuid, overlay.patch_of(write.position, write.enqueued_us, write.command)
        )

    def _end(self, txn: Txn, state: RewindState, *, report: bool) -> None:
        txn.delete(schema.REWIND)
        if not report:
            return
        state["missing"] += quarantine.count_of(txn, schema.RETAINED)
        reoffer: Reoffer = {
            "epoch": state["epoch"],
            "session": state["session"],
            "writes": state["writes"],
            "missing": state["missing"],
            "at_us": self._catalogue.now_us(),
        }
        listed = [*self.reoffers(txn), reoffer]
        txn.set_row(schema.REOFFERS, listed[-REOFFERS_MAX:])
        logger.warning(
            "the restored registry (epoch %(epoch)d) lacks %(writes)d writes that it had acknowledged: they are sent "
            "again",
            state,
        )
        if state["missing"]:
            logger.error(
                "the restored registry (epoch %(epoch)d) lacks about %(missing)d more operations, which can't be "
                "resent because they have expired (limits.queue_retain_h) or are quarantined: compare the registry's "
                "images with this zone's data",
                state,
            )

    @staticmethod
    def reoffers(txn: Txn) -> list[Reoffer]:
        """Return summaries of the last REOFFERS_MAX times that writes were requeued for a restored registry."""
        return txn.row(schema.REOFFERS) or []


def _may_grant_access(update: UpdateImage) -> bool:
    return bool(update["set"].keys() & {"owner", "visibility", "status"} or update.get("set_members"))


def _lacks(state: RewindState, row: RetainedOperation) -> bool:
    """Return whether the restored registry lacks the operation of a retained row."""
    return row["ordinal"] >= state["known_from"] and row["sequence"] > _known_up_to(state, row)


def _contradicts(state: RewindState, row: RetainedRow) -> bool:
    """Return whether a retained row has the sequence of the registry's last operation in the session, but another
    hash.
    """
    return (row["session"], row["sequence"]) == (state["session"], state["last"]) and row["hash"] != state["last_hash"]


def _known_up_to(state: RewindState, row: RetainedOperation) -> int:
    """Return the last sequence that the registry has reported for a retained row's session; 0 if it reported none."""
    own: EarlierSession = {"session": state["session"], "last_sequence": state["last"]}
    for known in (state["follows"], own):
        if known is not None and known["session"] == row["session"]:
            return known["last_sequence"]
    return 0
