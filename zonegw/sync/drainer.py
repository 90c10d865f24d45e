"""Drainer: sends pending writes to the registry, in order and exactly once, and keeps the session and ID pool ready.

Writes are durably marked as sent before they leave, and are resent unchanged until the registry has responded. Several
batches of a long queue are in flight; if one fails, all are resent. A write is parked if its responses can't be parsed.
So is a refused write, unless it needs no operator, as when its client gets the refusal. If the session is lost, the ID
blocks are sealed, all pending writes are parked, and a new session starts. A registry in a new epoch first gets the
writes that it lacks (`rewind`), once the catalogue is in that epoch too.
"""

import asyncio
import logging
import math
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import takewhile, zip_longest
from typing import NoReturn, Protocol, cast

from raftreg.service.backoff import Backoff
from raftreg.service.pacing import is_set_within
from raftreg.service.problems import Problem
from raftreg.wan.paths import Paths
from zonegw.database import schema
from zonegw.database.quarantine import is_caused_by_record
from zonegw.database.subsystem import Database
from zonegw.database.write_queue import PendingWrite, Session
from zonegw.errors import (
    AnswerUnreadable,
    RegistryAway,
    RegistryFull,
    RegistryRefused,
)
from zonegw.metrics import GatewayMetrics
from zonegw.records import (
    Applied,
    OperationResult,
    Position,
    Refusal,
    Refused,
    SessionOperation,
)
from zonegw.sync import outlined_results, registry_images
from zonegw.sync.batches import Batch, Batches
from zonegw.sync.in_flight import InFlight, operations_of
from zonegw.sync.intake import DataLifecycle
from zonegw.sync.own_changes import OwnChanges
from zonegw.sync.pauses import Pauses
from zonegw.sync.sessions import SESSION_LOST_CODES, SessionLost, Sessions, detect_session_loss
from zonegw.sync.waiting_clients import WaitingClients
from zonegw.sync.write_results import WriteResults, only_adds_copy

logger = logging.getLogger(__name__)

# A batch costs a request and three local commits, however few writes it has. So a continuously busy zone starts one
# round of batches per ROUND_S, unless a client waits for the registry. As in a token bucket, a quiet zone saves up to
# ROUNDS_SAVED_MAX rounds, and each write uses one.
ROUND_S = 0.1
ROUNDS_SAVED_MAX = 50
# How long the first batches wait for their connections after the handshake: three round trips.
_CONNECT_WAIT_STALLS = 0.5


class Link(Protocol):
    """The part of the uplink that the drainer uses."""

    paths: Paths

    @property
    def up(self) -> bool: ...

    def on_link_change(self, listener: Callable[[bool], None]) -> None: ...

    async def prepare_connections(self, count: int) -> None: ...

    async def session_operations(self, session: str, operations: list[SessionOperation]) -> list[OperationResult]: ...

    async def repeat_operations(self, session: str, operations: list[SessionOperation]) -> list[OperationResult]: ...


class Drainer:
    """The background task that sends this zone's pending writes to the registry.

    `caught_up` is whether all writes are drained that were pending when the link last came up.
    """

    def __init__(
        self,
        db: Database,
        link: Link,
        sessions: Sessions,
        data: DataLifecycle,
        metrics: GatewayMetrics,
        own: OwnChanges,
        pauses: Pauses,
    ) -> None:
        self._db = db
        self._store = db.store
        self._queue = db.queue
        self._catalogue = db.catalogue
        self._quarantine = db.quarantine
        self._limits = db.config.limits
        self._link = link
        self._sessions = sessions
        self._pauses = pauses
        self._batches = Batches(db, self._may_be_followed)
        self._in_flight = InFlight(self._limits, link.paths)
        self._wake = asyncio.Event()
        self._waiting = WaitingClients(db, self._wake.set)
        self._results = WriteResults(db, sessions.parking, self._waiting, data, metrics, own, pauses)
        self._catch_up_to = 0
        self._has_returned = False  # the link has come up, and no handshake was tried since
        self._round_to = 0  # the last queue position of the current round
        self._round_at = -math.inf  # when that round was due
        self._unreadable = 0, 0  # a write's position, and how many of its responses could not be parsed
        self.caught_up = False
        # It also ends when the link goes down, which would mislead in the log.
        self.problem = Problem("drain", logger, level=logging.DEBUG, of_leader=True)
        link.on_link_change(self._link_changed)

    # For the use cases.

    def available(self) -> bool:
        """Return whether the registry link is up, so that writes which need the registry's response can be tried."""
        return self._link.up

    def wake(self) -> None:
        """Wake the drain loop, for example because a write was queued."""
        self._wake.set()

    def may_enter(self, epoch: int) -> bool:
        """Return whether the catalogue may switch to the registry's `epoch`, which the session must do first.

        If the session has not switched yet, this triggers a new handshake.
        """
        if self._sessions.has_entered(epoch):
            return True
        self._sessions.reopen()
        self._wake.set()
        return False

    def entered_at(self) -> Position | None:
        """Return the registry's position at the session's first handshake in its epoch; None before any handshake.

        A bootstrap must reach at least this position, because the writes up to it are not sent again.
        """
        return self._sessions.entered_at()

    async def wait_for_result(self, position: int, wait_s: float) -> None:
        """Wait until the registry has applied the queued write at `position`, or raise its refusal.

        A write that is refused during the wait is normally dropped instead of parked, unless later writes depend on it.
        Raises OutcomeUnknown after `wait_s`, or if the write is parked meanwhile without a refusal of its own. Returns
        at once if the write is neither pending nor parked, even if it was refused and dropped before the call.
        """
        await self._waiting.wait(position, wait_s)

    # The loop.

    def _link_changed(self, up: bool) -> None:
        """Require a new handshake and reset `caught_up` when the registry link comes up or goes down."""
        self._catch_up_to = self._queue.highest_position(self._store.committed())
        self.caught_up = False
        self._has_returned = up
        self._sessions.reopen()
        self._wake.set()

    async def run(self) -> None:
        """Drain the queue whenever it has writes, with backoff after failures. Runs until cancelled."""
        backoff = Backoff(self._limits.retry_delay_min_s, self._limits.retry_delay_max_s)
        while True:
            await self._wait_for_round()
            self._wake.clear()
            try:
                has_sent = await self._step()
                # After every step: the queue of a busy zone may never be empty.
                self.problem.clear()
                await self._check_caught_up()
                if has_sent:
                    backoff.reset()
                    continue
                await self._idle()
            except SessionLost as lost:
                self._lose_session(str(lost))
                # Two gateways with one certificate fence each other again and again: slow them down.
                await asyncio.sleep(backoff.next_s())
            except (RegistryAway, RegistryRefused) as error:
                self.problem.set(str(error))
                self._sessions.reopen()
                await asyncio.sleep(backoff.next_s())
            except Exception as error:
                if not is_caused_by_record(error) or not self._quarantine.quarantine_invalid_rows(
                    schema.QUEUE, self._batches.check_sendable
                ):
                    raise

    async def _wait_for_round(self) -> None:
        """Delay new writes until the next round of sending is due, so that they share batches (see ROUND_S).

        There is no delay while writes of the current round are pending, or a client waits for the registry.
        """
        if not self._link.up:
            return
        oldest = self._queue.oldest_position(self._store.read()) or 0
        if oldest <= self._round_to:
            return
        clock = asyncio.get_running_loop().time
        due = max(self._round_at + ROUND_S, clock() - ROUNDS_SAVED_MAX * ROUND_S)
        if due > clock():
            with suppress(TimeoutError):
                async with asyncio.timeout_at(due):
                    while not self._waiting.verdicts:
                        self._wake.clear()
                        await self._wake.wait()
        newest = self._queue.highest_position(self._store.read())
        further = max(0, newest - oldest)
        self._round_to = newest
        self._round_at = min(due + further * ROUND_S, clock())

    async def _check_caught_up(self) -> None:
        if not self.caught_up and self._has_caught_up():
            await self._store.durable()  # the state must not be ahead of the queue that the status shows
            self.caught_up = self._has_caught_up()

    def _has_caught_up(self) -> bool:
        oldest = next(self._queue.pending(self._store.read()), None)
        return oldest is None or oldest.position > self._catch_up_to

    async def _idle(self) -> None:
        await is_set_within(self._wake, self._limits.retry_delay_max_s)

    async def _step(self) -> bool:
        """Open the session and send batches until none is in flight. Return whether there may be more to send.

        Base versions are compared with the catalogue's, so nothing is sent before the catalogue has entered the epoch.
        """
        await self._park()
        if not self._link.up:
            return False
        session = await self._open_session()
        await self._park()  # a new epoch may have left dependents of a parked write unsent
        if self._catalogue.epoch(self._store.read()) not in (0, session.epoch):
            return False
        try:
            await self._send(session)
            await self._sessions.fill_pool(session)
            has_sent = bool(self._in_flight.batches)
            while self._in_flight.batches:
                await self._process_response(session)
                if self._in_flight.batches:
                    await self._refill_pipeline(session)
        finally:
            self._in_flight.abandon()
        self._prune()  # last, so that it shares the commit of the results, and its failure keeps no write back
        return has_sent

    async def _open_session(self) -> Session:
        """Return the session, ready for sending. Raises SessionLost.

        After an outage, the connections for a long queue's batches are opened during the handshake.
        """
        has_returned = self._has_returned
        self._has_returned = False
        batches = self._in_flight.batches_at_once(self._queue.depth(self._store.read())) if has_returned else 0
        if batches <= 1:
            return await self._sessions.open()
        connecting = asyncio.create_task(self._link.prepare_connections(batches - 1))
        try:
            session = await self._sessions.open()
            # A batch that left earlier would open yet another connection.
            await asyncio.wait([connecting], timeout=_CONNECT_WAIT_STALLS * self._link.paths.stall_s)
        finally:
            connecting.cancel()
        return session

    async def _refill_pipeline(self, session: Session) -> None:
        """Do the work between two responses: prune old drained writes, finish parking writes, refill the ID pool, and
        send more batches.
        """
        self.problem.clear()
        self._prune()
        await self._park()
        if await self._sessions.keep_open(session):
            await self._send(session)
        await self._check_caught_up()

    async def _park(self) -> None:
        """Park the writes that are scheduled for parking, as after a lost session, and notify the clients that wait for
        them.
        """
        while (parked := self._sessions.parking.step()) is not None:
            self._waiting.notify_parked(parked)
            await self._store.durable()

    def _lose_session(self, reason: str) -> None:
        """Replace the lost session by a new one, and schedule all pending writes for parking."""
        self._sessions.replace_lost(reason)
        self.problem.set(reason)

    # Batches.

    async def _send(self, session: Session) -> None:
        """Send as many batches as may be in flight."""
        while self._in_flight.can_send(self._sessions.window):
            batch = await self._next_batch(session)
            if not batch.writes:
                break
            self._in_flight.add(self._link.session_operations, session.uuid, batch)
            await asyncio.sleep(0)

    async def _next_batch(self, session: Session) -> Batch:
        """Return the next batch to send, durably marked as sent. Writes that must be resent come before new writes."""
        batch = self._batches.pick(self._store.read(), session, self._in_flight.batches, self._in_flight.size.rows)
        if not batch.writes:
            return batch
        if batch.writes[0].sequence is None:
            if parked := self._sessions.parking.park_dependents_of_creates(batch.writes):
                self._waiting.notify_parked(parked)
                return await self._next_batch(session)
            self._batches.mark_sent(session, batch)
        await self._store.durable()
        return batch

    def _may_be_followed(self, write: PendingWrite) -> bool:
        """Return whether later writes to the same image may be sent before the response to `write` arrives.

        That requires an update whose refusal would park those later writes anyway.
        """
        command = write.command
        if command["op"] != "update_image" or "withdraws_from" in command:
            return False
        return not (write.position in self._waiting.verdicts or command.get("late_hashes") or only_adds_copy(write))

    async def _process_response(self, session: Session) -> None:
        """Wait for the response to the oldest batch in flight, and apply it."""
        batch = self._in_flight.batches[0]
        writes = batch.writes
        try:
            results = await detect_session_loss(self._in_flight.take())
            await outlined_results.complete(self._db, writes, results, partial(self._repeat, session))
        except RegistryFull:  # deletes free space, so they must not wait for the writes after them
            deletes = list(takewhile(lambda write: write.command["op"] == "delete_image", writes))
            if not 0 < len(deletes) < len(writes):
                raise
            await self._send_alone(session, deletes)
        except (RegistryRefused, AnswerUnreadable) as problem:
            if isinstance(problem, RegistryRefused) and not problem.malformed:
                raise
            if len(writes) > 1 or batch.is_ahead:  # find the write that is at fault
                await self._send_alone(session, writes[:1])
            else:
                await self._park_malformed(session, writes[0], problem)
        else:
            if batch.is_ahead and _arrived_out_of_order(results):
                self._in_flight.abandon()
            else:
                await self._settle(session, writes, results)

    async def _repeat(self, session: Session, writes: list[PendingWrite]) -> list[OperationResult]:
        """Send applied writes again, to get their results with whole images."""
        try:
            results = await detect_session_loss(self._link.repeat_operations(session.uuid, operations_of(writes)))
        except RegistryAway:
            # Batches are sized by their short responses. The link may never stay up for that many whole images.
            self._in_flight.restart_small()
            raise
        return cast("list[OperationResult]", results)

    async def _send_alone(self, session: Session, writes: list[PendingWrite]) -> None:
        self._in_flight.abandon()
        await self._store.durable()
        self._in_flight.add(self._link.session_operations, session.uuid, Batch(writes))
        await self._process_response(session)

    async def _park_malformed(
        self, session: Session, write: PendingWrite, problem: RegistryRefused | AnswerUnreadable
    ) -> None:
        """Park a write that the registry rejects as malformed, or whose responses can't be parsed.

        An earlier attempt may have been applied and its response lost, so a handshake determines the outcome, not the
        refusal. To get its result, the write is sent up to `unreadable_answers_max` times. If it was not applied, later
        writes get new sequences.
        """
        self._in_flight.abandon()
        epoch = session.epoch
        applied = await self._sessions.perform_handshake(session) > session.acked_sequence
        if session.epoch != epoch:
            raise RegistryAway(
                f"the registry began epoch {session.epoch} while the write at queue position {write.position} was in "
                "flight"
            )
        if applied or isinstance(problem, AnswerUnreadable):
            self._count_unreadable(write, problem)
        self._results.park_malformed(session, write, problem, applied=applied)

    def _count_unreadable(self, write: PendingWrite, problem: Exception) -> None:
        """Count an unparsable response to the write. Below `unreadable_answers_max`, raise RegistryAway to have it
        resent.
        """
        position, tries = self._unreadable
        tries = tries + 1 if position == write.position else 1
        self._unreadable = write.position, tries
        if tries < self._limits.unreadable_answers_max:
            raise RegistryAway(
                f"the registry's response to the write at queue position {write.position} can't be parsed: {problem}"
            )

    async def _settle(self, session: Session, batch: list[PendingWrite], results: list[OperationResult]) -> None:
        """Apply the registry's results for a batch to the queue and the overlay, in order.

        Clients are served between the transactions. If the process ends midway, the remaining writes are sent again and
        get the same results.
        """
        applied: list[tuple[PendingWrite, Applied]] = []
        for write, result in zip_longest(batch, results[: len(batch)]):
            is_result = registry_images.is_result(result)
            if is_result and "ok" in result and "ok" in result["ok"]["result"]:
                applied.append((write, result["ok"]["result"]["ok"]))
                continue
            await self._results.acknowledge(session, applied)
            applied = []
            if not is_result:
                got = f"{len(results)} of {len(batch)} results" if result is None else f"the result {result!r:.200}"
                await self._park_malformed(session, write, AnswerUnreadable(f"the registry sent {got}"))
                return
            if "error" in result:
                _raise_session_error(result["error"])
            self._results.refuse(session, write, cast("Refused", result["ok"]["result"])["error"])
            await self._pauses.pause()
        await self._results.acknowledge(session, applied)

    def _prune(self) -> None:
        """Delete a batch of drained writes that exceed their age or count limit, or any if over 70 % of the metadata
        quota is used. So they never cause the warning about that limit.
        """
        pressed = self._store.used_bytes() > self._limits.store_soft_limit_bytes * 7 // 10
        read = self._store.read()
        if not self._queue.prunable(read, under_pressure=pressed):
            return
        with self._store.transaction() as txn:
            self._queue.prune(txn, under_pressure=pressed)
        self._wake.set()


def _arrived_out_of_order(results: list[OperationResult]) -> bool:
    """Return whether the registry rejected a batch with `sequence_gap`, because it overtook the previous batch."""
    if not results:
        return False
    first = results[0]
    return registry_images.is_result(first) and "error" in first and first["error"]["code"] == "sequence_gap"


def _raise_session_error(error: Refusal) -> NoReturn:
    if error["code"] in SESSION_LOST_CODES:
        raise SessionLost(f"{error['code']}: {error['message']}")
    if error["code"] == "sequence_gap":
        raise RegistryAway(f"sequence_gap: {error['message']}")
    raise RegistryRefused(error["code"], error["message"])
