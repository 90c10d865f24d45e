"""The gateway's session with the registry: its handshake, its epoch, its ID blocks, and its loss.

The handshake compares the operations that both sides have. If in the same epoch the registry has fewer than it
acknowledged, or more than were sent, the session is lost; usually this gateway's database was rolled back or cloned. In
a new epoch the registry may have fewer because it was restored from a backup; the missing writes are sent again
(`rewind`).

Without a new epoch, a registry whose own disks were rolled back would end every session. So there is no handshake with
a registry that lacks what this zone has seen (`history`); this zone treats such a registry as unreachable.
"""

import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Protocol, cast
from uuid import UUID

from raftreg.service.problems import Problem
from zonegw.database import level, origin, schema, zone_end
from zonegw.database.subsystem import Database
from zonegw.database.write_queue import Session
from zonegw.errors import RegistryAway, RegistryFull, RegistryRefused
from zonegw.records import BlockGrant, Handshake, HandshakeAnswer, Position
from zonegw.sync import capping
from zonegw.sync.history import History
from zonegw.sync.parking import Parking
from zonegw.sync.rewind import Contradiction, Rewind

logger = logging.getLogger(__name__)

# Lost sessions that the status lists.
LOSSES_MAX = 100
SESSION_LOST_CODES = ("session_diverged", "session_fenced")


class SessionLost(Exception):
    """The session with the registry can't continue: it was fenced, is unknown there, or the two sides have diverged."""


class Link(Protocol):
    """The part of the uplink that `Sessions` uses."""

    level: int

    def on_return(self, listener: Callable[[Position | None], None]) -> None: ...

    async def position(self) -> Position | None: ...

    async def open_session(self, handshake: Handshake) -> HandshakeAnswer: ...

    async def grant_block(self, *, gateway: str, session: str, size: int, token: int) -> BlockGrant: ...


class Sessions:
    """Manages the gateway's session with the registry: handshakes, ID block requests, and replacing a lost session."""

    def __init__(self, db: Database, history: History, link: Link, new_uuid: Callable[[], UUID]) -> None:
        self._db = db
        self._store = db.store
        self._queue = db.queue
        self._ids = db.ids
        self._config = db.config
        self._clock = db.clock
        self._now_us = db.now_us
        self._history = history
        self._link = link
        self._new_uuid = new_uuid
        self._opened = False
        self._is_leader_checked = False  # by the heartbeat with which the link has just returned
        self._grant_at = 0.0
        # How many operations may await their response; 0 before the first handshake.
        self.window = 0
        self.problem = Problem("ids", logger, level=logging.ERROR, of_leader=True)
        self.rewind = Rewind(db.store, db.queue, db.catalogue, db.config.limits)
        self.parking = Parking(db.store, db.queue, db.catalogue, db.config.limits)
        link.on_return(self._check_returned_leader)

    def reopen(self) -> None:
        """Require a new handshake before any more writes are sent."""
        self._opened = False
        self._is_leader_checked = False

    def _check_returned_leader(self, position: Position | None) -> None:
        """Spare the next handshake its own heartbeat, if the leader's `position` includes what this zone has seen."""
        with suppress(RegistryAway):  # the changefeed may only have overtaken the heartbeat
            self._history.check_leader(self._history.position(), position)
            self._is_leader_checked = True

    def has_entered(self, epoch: int) -> bool:
        """Return whether the session has had its handshake in `epoch` and has requeued the writes that the epoch lacks.

        Before the first handshake, this is True for every epoch.
        """
        read = self._store.read()
        session = self._queue.session(read)
        is_entering = capping.is_due(read) or self.rewind.is_under_way(read)
        return session is None or (session.epoch in (0, epoch) and not is_entering)

    def entered_at(self) -> Position | None:
        """Return the registry's position at the first handshake in the session's epoch; None before any handshake."""
        session = self._queue.session(self._store.read())
        return None if session is None or session.epoch == 0 else (session.epoch, session.entered_revision)

    async def open(self) -> Session:
        """Return the current session, ready for sending. Raises SessionLost.

        As far as needed, this first performs the handshake, requeues the writes that a restored registry has lost, and
        refills an empty ID pool, whose numbers the first writes may need.
        """
        await self._history.verify()
        session = self._session()
        if not self._opened:
            await self.perform_handshake(session)
            self._opened = True
        await capping.run(self._db)
        try:
            while self.rewind.step():
                await self._store.durable()
        except Contradiction as error:
            raise SessionLost(f"session_diverged: {error}") from error
        if not self._ids.on_hand(self._store.read()):
            await self.fill_pool(session)
        return session

    async def keep_open(self, session: Session) -> bool:
        """Refill the ID pool while batches are in flight, and return whether more batches may be sent.

        False means that a handshake or a check for a rolled-back registry is due, which must wait for the outstanding
        responses.
        """
        if self._opened and not self._history.is_suspect:
            await self.fill_pool(session)
        return self._opened and not self._history.is_suspect

    async def perform_handshake(self, session: Session) -> int:
        """Perform the session handshake, and return the last sequence that the registry has applied.

        In a new epoch, this seals the ID blocks and begins to requeue any writes that the registry has lost. Raises
        SessionLost if the session was fenced or has diverged.
        """
        await self._store.durable()
        if not self._is_leader_checked:
            seen = self._history.position()
            position = await self._link.position()
            self._history.check_cluster()
            self._history.check_leader(seen, position)
        self._is_leader_checked = False
        await self._history.verify()
        response = await self._handshake(
            {
                "gateway": self._config.gateway,
                "zone": self._config.zone,
                "session": session.uuid,
                "highest_sequence": session.highest_sequence,
                "acked_sequence": session.acked_sequence,
                "acked_hash": session.acked_hash,
                "epoch": session.epoch,
                "epoch_began": session.epoch_began,
                "highest_number": self._ids.highest(self._store.read()),
            }
        )
        last: int = response["last_sequence"]
        left = session.epoch, session.epoch_revision
        is_new_epoch = session.epoch not in (0, response["epoch"])
        lost = response["diverged"] or last > session.highest_sequence
        lost = lost or (last < session.acked_sequence and not is_new_epoch)
        if session.epoch != response["epoch"]:
            session.entered_revision = response["revision"]
        session.token = response["token"]
        self.window = response["window"]
        session.epoch, session.epoch_revision = response["epoch"], response["epoch_revision"]
        session.epoch_began = response["epoch_began"]
        with self._store.transaction() as txn:
            self._queue.save_session(txn, session)
            if session.ordinal == 1 and response["follows"] is not None:
                zone_end.note_empty_start(txn, response["follows"], self._now_us())
            if is_new_epoch:
                level.record(txn, self._link.level)  # the backup may have a lower one
                capping.schedule(txn, left, response)
            if is_new_epoch and not lost:
                # The new epoch may not know the blocks, so that their numbers could be issued twice.
                sealed = self._ids.seal(txn, "the registry began a new epoch")
                self.parking.hold_dependents(txn)
                self.rewind.begin(txn, session, response)
                logger.warning(
                    "the registry is in epoch %d now: %d unused image numbers from the previous epoch are discarded",
                    session.epoch,
                    sealed,
                )
        if lost:
            raise SessionLost(
                f"session_diverged: the registry has applied operation {last} of the session, this gateway's store has "
                f"{session.acked_sequence} to {session.highest_sequence}: the store was rolled back or copied"
            )
        return last

    async def _handshake(self, handshake: Handshake) -> HandshakeAnswer:
        try:
            return cast("HandshakeAnswer", await detect_session_loss(self._link.open_session(handshake)))
        except RegistryRefused as refused:
            if refused.code == "writes_lost":
                self._history.record_loss()
                self._history.check()
            if refused.code == "session_unknown":  # this gateway's name was changed
                raise SessionLost(str(refused)) from refused
            raise

    def _session(self) -> Session:
        session = self._queue.session(self._store.read())
        if session is None:
            session = Session(str(self._new_uuid()), 1)
            with self._store.transaction() as txn:
                self._queue.save_session(txn, session)
                origin.note_new(txn)
        return session

    async def fill_pool(self, session: Session) -> None:
        """Request ID blocks until the pool has enough free image numbers.

        A refusal is logged and retried later. It doesn't stop the draining of writes.
        """
        wanted = self._wanted_block_size()
        while wanted is not None and self._clock() >= self._grant_at:
            try:
                await self._request_block(session, wanted)
                self.problem.clear()
            except (RegistryRefused, RegistryFull, ValueError) as error:
                self.problem.set(f"no image numbers are granted: {error}")
                self._grant_at = self._clock() + self._config.limits.retry_delay_max_s
            wanted = self._wanted_block_size()

    def _wanted_block_size(self) -> int | None:
        read = self._store.read()
        return self._ids.wanted_block_size(read, waiting=self._queue.depth(read))

    async def _request_block(self, session: Session, size: int) -> None:
        """Request one ID block from the registry and add it to the pool. Raises ValueError if the block is unusable."""
        grant = await detect_session_loss(
            self._link.grant_block(
                gateway=self._config.gateway, session=session.uuid, size=size, token=session.token or 0
            )
        )
        with self._store.transaction() as txn:
            self._ids.add(txn, grant["first"], grant["last"], grant["token"])

    def replace_lost(self, reason: str) -> None:
        """Give up the lost session: seal the ID blocks, schedule all pending writes for parking, and start a new
        session.

        This is one transaction, whose size does not depend on the length of the queue.
        """
        session = self._session()
        with self._store.transaction() as txn:
            lost_ids = self._ids.seal(txn, reason)
            pending = self._queue.depth(txn)
            self.parking.park_lost_session(txn, {"code": "session_lost", "message": reason, "session": session.uuid})
            losses = txn.row(schema.SESSION_LOSSES) or []
            losses.append(
                {
                    "session": session.uuid,
                    "ordinal": session.ordinal,
                    "reason": reason,
                    "at_us": self._now_us(),
                    "parked": pending,
                    "ids_given_up": lost_ids,
                }
            )
            txn.set_row(schema.SESSION_LOSSES, losses[-LOSSES_MAX:])
            new = Session(str(self._new_uuid()), session.ordinal + 1)
            new.epoch = session.epoch
            new.epoch_revision = session.epoch_revision
            new.epoch_began = session.epoch_began
            new.entered_revision = session.entered_revision
            self._queue.save_session(txn, new)
        self._opened = False
        logger.error(
            "the session with the registry is lost (%s): %d pending writes will be parked, and %d unused image "
            "numbers are discarded",
            reason,
            pending,
            lost_ids,
        )
        if reason.startswith("session_fenced"):
            logger.warning(
                "unless an operator has fenced this gateway, another one runs as %s: give each its own name, or make "
                "them a group",
                self._config.gateway,
            )


async def detect_session_loss(call: Awaitable[Any]) -> Any:
    """Await a registry call, and convert a refusal for a fenced or diverged session into SessionLost."""
    try:
        return await call
    except RegistryRefused as refused:
        if refused.code in SESSION_LOST_CODES:
            raise SessionLost(str(refused)) from refused
        raise
