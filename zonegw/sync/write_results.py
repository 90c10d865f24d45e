"""Records the registry's decisions on pending writes in the queue and the overlay, and notifies waiting clients.

A refused write is parked, unless it needs no operator, as when its client gets the refusal.
"""

from collections.abc import Mapping
from contextlib import nullcontext
from typing import cast

from raftreg.model import holds
from raftreg.service.logs import log_request
from zonegw.database import authors, overlay
from zonegw.database.catalogue import key_of
from zonegw.database.quarantine import is_caused_by_record
from zonegw.database.store import Txn
from zonegw.database.subsystem import Database
from zonegw.database.write_queue import PendingWrite, Session
from zonegw.errors import AnswerUnreadable, RegistryRefused
from zonegw.metrics import GatewayMetrics
from zonegw.records import Ack, Applied, Image, Refusal
from zonegw.sync import registry_images
from zonegw.sync.intake import DataLifecycle
from zonegw.sync.own_changes import SHARED_ROWS_FACTOR, OwnChanges
from zonegw.sync.parking import PREDECESSOR_REFUSED, Parking, has_sent_dependent
from zonegw.sync.pauses import Pauses
from zonegw.sync.waiting_clients import WaitingClients, client_error

# The codes with which a restored registry refuses a copy that arrives before its image or rule, or after the delete.
_LOST_IMAGE_CODES = ("image_not_found", "image_mismatch", "image_deleted", "home_zone_away")


class WriteResults:
    """The recorder of the registry's results for pending writes. Call its methods in the order of the session."""

    def __init__(
        self,
        db: Database,
        parking: Parking,
        waiting: WaitingClients,
        data: DataLifecycle,
        metrics: GatewayMetrics,
        own: OwnChanges,
        pauses: Pauses,
    ) -> None:
        self._store = db.store
        self._queue = db.queue
        self._ids = db.ids
        self._catalogue = db.catalogue
        self._limits = db.config.limits
        self._parking = parking
        self._waiting = waiting
        self._data = data
        self._metrics = metrics
        self._acks = metrics.drained.labels("acked")
        self._own = own
        self._pauses = pauses

    async def acknowledge(self, session: Session, applied: list[tuple[PendingWrite, Applied]]) -> None:
        """Record that the registry has applied these writes, in several transactions if they are many."""
        rows = SHARED_ROWS_FACTOR * self._limits.turn_rows_max
        for first in range(0, len(applied), rows):
            if first:
                await self._pauses.pause()
            chunk = applied[first : first + rows]
            before = (session.acked_sequence, session.acked_hash)
            try:
                with self._store.transaction() as txn:
                    self._record_acks(txn, session, chunk, self._own)
            except Exception as error:
                if not is_caused_by_record(error):
                    raise
                session.acked_sequence, session.acked_hash = before
                for write_and_result in chunk:  # the feed delivers their images, and quarantines the faulty image
                    with self._store.transaction() as txn:
                        self._record_acks(txn, session, [write_and_result])
            for write, _ in chunk:
                self._waiting.notify(write, None)

    def refuse(self, session: Session, write: PendingWrite, error: Refusal) -> None:
        """Record that the registry has refused the command of a write: park the write, or drop it."""
        with self._store.transaction() as txn:
            dependents = self._handle_refusal(txn, session, write, error)
        if error["code"] == PREDECESSOR_REFUSED:
            self._waiting.notify_parked([write])
        self._waiting.notify(write, None if dependents is None else client_error(error))
        self._waiting.notify_parked(dependents or [])

    def park_malformed(
        self, session: Session, write: PendingWrite, problem: RegistryRefused | AnswerUnreadable, *, applied: bool
    ) -> None:
        """Park a write that has no usable result. `applied` is whether the registry has used up its sequence number."""
        outcome = "was applied or refused" if applied else "was not applied"
        reason: Refusal = {"code": "answer_unreadable", "message": f"the write {outcome}: {problem}"}
        if isinstance(problem, RegistryRefused) and not applied:
            reason = {"code": problem.code, "message": problem.message}
        park = self._parking.refuse if applied else self._parking.retract
        with self._store.transaction() as txn:
            _, *dependents = park(txn, session, write, reason)
        _log_parked(write, reason)
        self._metrics.drained.labels("refused").inc()
        if applied:
            self._waiting.notify_parked([write])
        else:
            self._waiting.notify(write, client_error(reason))
        self._waiting.notify_parked(dependents)

    def _record_acks(
        self, txn: Txn, session: Session, applied: list[tuple[PendingWrite, Applied]], own: OwnChanges | None = None
    ) -> None:
        self._queue.settle(txn, session, [(write, _ack(ok)) for write, ok in applied])
        with own.apply_responses(txn, session.epoch) if own else nullcontext() as take:
            for write, ok in applied:
                deleted = None
                if write.command["op"] == "delete_image":
                    deleted = self._catalogue.acknowledged(txn, write.uuid)
                image = ok.get("image")
                if image is not None and not registry_images.is_valid(image):
                    image = None  # the feed brings it too, and what is wrong with it is reported there
                if image is not None and image["version"] == ok.get("version"):
                    self._record_author(txn, session, write, image)
                is_in_catalogue = take(write, ok, image) if take else False
                if not is_in_catalogue:
                    self._catalogue.acknowledge(
                        txn, write.uuid, write.position, ok["revision"], ok.get("version"), image
                    )
                if deleted is not None:
                    self._data.own_delete_done(txn, deleted)
        self._acks.inc(len(applied))

    def _record_author(self, txn: Txn, session: Session, write: PendingWrite, image: Image) -> None:
        """Remember the author of an applied write if its image has parked writes. The changefeed omits own changes."""
        key = key_of(write.uuid)
        if authors.has_parked(txn, key):
            authors.record(txn, key, session.epoch, image, write.command["actor"], write.enqueued_us)

    def _handle_refusal(
        self, txn: Txn, session: Session, write: PendingWrite, error: Refusal
    ) -> list[PendingWrite] | None:
        """Park or drop a write that the registry refused, and return the dependent writes that were parked with it.

        Returns None if the refusal shows that the write has already taken effect.
        """
        reason = cast("Refusal", {name: value for name, value in error.items() if name != "image"})
        if write.command["op"] == "delete_image" and error["code"] == "image_deleted":
            self._queue.refuse(txn, session, write)
            self._catalogue.acknowledge_redundant_delete(txn, write.uuid, write.position, error.get("revision"))
            return None
        if (ours := self._image_created_by(txn, write, error)) is not None:
            ok: Applied = {
                "number": ours["number"],
                "uuid": ours["uuid"],
                "revision": ours["revision"],
                "version": 1,
                "image": ours,
            }
            self._record_acks(txn, session, [(write, ok)])
            return None
        number = error.get("number")
        if error["code"] == "block_not_held" and number is not None and self._ids.covers(txn, number):
            self._ids.seal(txn, "the registry does not know the block")  # it would refuse all later creates too
        waiting = self._waiting.verdicts.get(write.position)
        is_awaited = waiting is not None and not waiting.done()
        is_obsolete_copy = error["code"] == "image_deleted" and only_adds_copy(write) and not write.reoffered
        parked: list[PendingWrite] = []
        if error["code"] == PREDECESSOR_REFUSED:
            _, *parked = self._parking.refuse(txn, session, write, reason)
        # No client needs these writes to be parked. Hashes and withdrawals are sent again if they are still missing,
        # and a hold is placed or released again by the next run.
        elif (
            write.command.get("late_hashes")
            or "withdraws_from" in write.command
            or holds.changes_only_holds(write.command)
            or self._is_retained_copy(txn, write, error)
        ):
            self._queue.refuse(txn, session, write)
            self._catalogue.remove_patches(txn, write.uuid, [write.position])
        # Drop the write only if its client still waits: after a timeout, the client was promised that it would be
        # parked. The gateway's own copy of a deleted image has no client, and leaves an operator nothing to decide.
        elif (is_awaited or is_obsolete_copy) and not self._has_dependents(txn, write):
            self._queue.refuse(txn, session, write)
            self._catalogue.remove_patches(txn, write.uuid, [write.position])
            if write.command["op"] == "create_image":
                self._data.delete_acknowledged(txn, write.uuid)  # what was staged meanwhile
            elif write.command["op"] == "update_image":
                # A change of status names data that the image has already.
                owned = self._catalogue.data_keys(txn, write.uuid)
                new = [location for location in write.command["add_locations"] if location["key"] not in owned]
                self._data.write_refused(txn, new)
        else:
            _, *parked = self._parking.refuse(txn, session, write, reason)
            _log_parked(write, reason)
        self._metrics.drained.labels("refused").inc()
        return parked

    def _is_retained_copy(self, txn: Txn, write: PendingWrite, error: Refusal) -> bool:
        """Return whether a refused write that only adds a copy can be dropped, because the data are retained or gone.

        This may hand the copy over to the ledger, which registers it again later.
        """
        command = write.command
        if command["op"] != "update_image" or not only_adds_copy(write) or error["code"] not in _LOST_IMAGE_CODES:
            return False
        return self._data.copy_refused(txn, write.uuid, command["add_locations"])

    def _image_created_by(self, txn: Txn, write: PendingWrite, error: Refusal) -> Image | None:
        """Return the registered image if a create was refused with `uuid_taken` because that same create had produced
        it.

        This happens if the response to an earlier attempt was lost with the session. Otherwise return None.
        """
        registered = self._catalogue.registered(txn, write.uuid)
        if error["code"] != "uuid_taken" or registered is None or write.command["op"] != "create_image":
            return None
        return registered if overlay.same_create(overlay.initial(write.command), registered) else None

    def _has_dependents(self, txn: Txn, write: PendingWrite) -> bool:
        """Return whether later writes depend on `write`: they need the image that it creates, or were sent as its
        dependents.
        """
        if write.command["op"] == "create_image":
            return bool(self._catalogue.pending_positions(txn, write.uuid, write.position, 1))
        return has_sent_dependent(txn, self._queue, self._catalogue, write)


def only_adds_copy(write: PendingWrite) -> bool:
    """Return whether the write only registers a copy: an update that adds locations and sets no attribute.

    A user's write qualifies only when it is being resent, as after a restore or a lost session.
    """
    command = write.command
    is_own = (command["actor"].get("user"), command["actor"].get("project")) == ("zonegw", "")
    if command["op"] != "update_image" or not (is_own or write.reoffered):
        return False
    return bool(command["add_locations"]) and not command["set"]


def _ack(ok: Applied) -> Ack:
    ack: Ack = {"number": ok.get("number"), "version": ok.get("version"), "revision": ok["revision"]}
    return ack | {"rotated": True} if ok.get("rotated") else ack


def _log_parked(write: PendingWrite, reason: Refusal) -> None:
    """Log that a write was parked, with its request ID, so that the outcome of the acknowledged request can be
    traced.
    """
    actor: Mapping[str, object] = write.command["actor"]
    fields = {name: actor.get(name) for name in ("request_id", "user", "project")}
    fields |= {"image": write.uuid, "position": write.position, "code": reason["code"], "reason": reason["message"]}
    log_request("failed", "write parked", fields, is_error=True)
