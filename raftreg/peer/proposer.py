"""Puts concurrent commands into few Raft entries, and returns to every caller its own outcome.

Commands wait in a bounded queue. In every tick of the leader as many as fit become one entry, and at most
`inflight_entries_max` entries are under way. On a follower `propose` raises NotLeader, and the API forwards the request
to the leader. Without a leader, commands wait for the next one. Commands that wait during a leadership transfer go to
the successor.

An entry is applied within one tick, so its size follows the time that commands have recently taken to apply. A request
that has waited for QUEUE_WAIT_S and still doesn't fit is refused.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any

import msgpack

from raftreg import errors
from raftreg.config import Limits
from raftreg.listeners.request_log import note_effect
from raftreg.peer.leadership import NO_WAIT, Leadership
from raftreg.peer.submissions import MergedAllocations, Submission, in_fair_order, merge_allocations
from raftreg.raft.node import RaftNode
from raftreg.state.context import has_changed
from raftreg.state.encoding.tables import pack
from raftreg.state.schema import Command, Result

ENTRY_VERSION = 1
_HEADER_BYTES = 32
# A tick may apply both entries that are in flight. Together they should take less than the shortest election timeout.
ENTRY_APPLY_S = 0.1
# Smaller entries would spend their time on commits. One request is never split, and may have more commands.
ENTRY_COMMANDS_MIN = 256
QUEUE_WAIT_S = 2.0
"""How long a request may wait behind other requests before it is refused. A client's default deadline then still has
time for a retry.
"""
# These commands are accepted while the database is full: they free space, or are needed before space can be freed.
_SHRINKING = frozenset(
    {
        "add_archive_file",
        "archive_images",
        "expire_archive",
        "expire_keys",
        "delete_image",
        "confirm_deletions",
        "compact_changes",
        "seal_blocks",
        "set_zone_lease",
        "withdraw_import",
        "register_zone",
        "register_gateway",
        "open_session",  # a gateway sends its deletes after these
    }
)


def weight_of(command: Command) -> int:
    """Return how much a command counts towards the limit of commands in one log entry (`entry_commands_max`): the
    number of its operations or image numbers, and at least 1.
    """
    fields: Mapping[str, Any] = command
    return len(fields.get("operations") or fields.get("numbers") or ()) or 1


def _shrinks(command: Command) -> bool:
    """Return whether a command is accepted while the database is full. For a gateway's queued write
    (`session_operation`), the wrapped command decides.
    """
    op: str = command["op"]
    if command["op"] == "session_operation":
        with suppress(ValueError, TypeError, LookupError):
            op = msgpack.unpackb(command["payload"])["op"]
    return op in _SHRINKING


class _NotProposed(Exception):
    """Leadership was lost before the commands were in an entry: the next leader may propose them."""


def overloaded(waited_s: float = 0.0) -> errors.Overloaded:
    """Return the refusal of a request that has waited behind other requests. After a long wait it asks for a long
    pause.
    """
    message = "the registry is overloaded, and has not applied the request; try again later"
    return errors.Overloaded(message, retry_after_s=max(errors.RETRY_AFTER_S, math.ceil(waited_s / 2)))


class Proposer:
    """Batches concurrent commands into Raft entries, and returns each caller's results.

    `full()` returns why commands that need space are refused, or None. `admit` raises for commands that may not enter
    the log yet. `wake` is called when a tick is due. `now_us` gives an entry's timestamp, and no entry is appended
    while `may_date()` is false.
    """

    def __init__(
        self,
        raft: RaftNode,
        limits: Limits,
        leadership: Leadership,
        *,
        wake: Callable[[], None],
        full: Callable[[], str | None] = lambda: None,
        admit: Callable[[Sequence[Command]], None] = lambda _commands: None,
        now_us: Callable[[], int] = lambda: time.time_ns() // 1000,
        may_date: Callable[[], bool] = lambda: True,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._raft = raft
        self._limits = limits
        self._leadership = leadership
        self._wake = wake
        self._full = full
        self._admit = admit
        self._now_us = now_us
        self._clock = clock
        self._may_date = may_date
        self._waiting: deque[Submission] = deque()
        self._in_flight: dict[int, list[Submission]] = {}
        self._queue_shrank = asyncio.Event()
        self._entry_counter = 0
        self._commands_waiting = 0
        self._entry_commands = limits.entry_commands_max
        self._packer = msgpack.Packer(autoreset=False)
        self.proposed = 0
        raft.on_take_entries(self._form_entries)
        raft.on_leadership(self._leadership_changed)
        leadership.delay_transfer_while(lambda: bool(self._in_flight))

    @property
    def pending(self) -> int:
        """The number of accepted commands that have no outcome yet."""
        return self._commands_waiting

    @property
    def has_backlog(self) -> bool:
        """Whether the queued bulk requests already fill the next log entry."""
        bulk = [submission for submission in self._waiting if submission.is_bulk]
        if sum(submission.weight for submission in bulk) >= self._entry_commands:
            return True
        return sum(submission.size for submission in bulk) >= self._limits.entry_bytes_max

    async def wait_for_capacity(self) -> None:
        """Wait until `has_backlog` is false."""
        while self.has_backlog:
            self._queue_shrank.clear()
            await self._queue_shrank.wait()

    async def propose(
        self,
        commands: Sequence[Command],
        *,
        deadline_s: float = 10.0,
        patience: float | None = None,
        is_abandoned: Callable[[], bool] = lambda: False,
    ) -> list[Result]:
        """Replicate the commands in this order, with no other command in between, and return one result for each.

        `patience` is the deadline for finding a leader, by default `Leadership.wait_deadline`. Commands that are still
        queued are skipped once `is_abandoned()` is true.

        Definite failures are NotLeader when another peer leads, NoQuorum, Overloaded, StorageFull, TooLarge and the
        errors of `admit`. After OutcomeUnknown the commands may have been applied, or may still be: repeat them only
        with the same idempotency key or session sequence.
        """
        if self._commands_waiting + len(commands) > self._limits.propose_queue_max:
            raise errors.Overloaded(f"{self._commands_waiting} commands are already waiting; try again later")
        deadline = self._clock() + deadline_s
        self._commands_waiting += len(commands)
        try:
            leader_deadline = self._leadership.wait_deadline() if patience is None else patience
            results = await self._propose(commands, deadline, min(deadline, leader_deadline), is_abandoned)
        finally:
            self._commands_waiting -= len(commands)
        note_effect(has_changed=any(map(has_changed, results)))
        return results

    async def _propose(
        self, commands: Sequence[Command], deadline: float, until: float, is_abandoned: Callable[[], bool]
    ) -> list[Result]:
        latest = NO_WAIT if until == NO_WAIT else deadline
        while True:
            if not self._raft.is_leader:
                await self._until_leader(until, latest)
            submission = self._accept(commands, deadline, is_abandoned)
            self._waiting.append(submission)
            self._wake()
            try:
                return await submission.future
            except _NotProposed:
                until = max(until, self._clock() + self._limits.successor_wait_s)

    async def _until_leader(self, until: float, latest: float) -> None:
        """Return when this peer leads. Raises NotLeader as soon as another peer does."""
        while not self._raft.is_leader:
            leader = await self._leadership.wait_for_leader(until, latest)
            if leader != self._raft.name:
                raise errors.NotLeader(leader)

    def _accept(self, commands: Sequence[Command], deadline: float, is_abandoned: Callable[[], bool]) -> Submission:
        refusal = self._full()
        if refusal is not None and not all(map(_shrinks, commands)):
            raise errors.StorageFull(refusal)
        self._admit(commands)
        packed = list(map(pack, commands))
        size = sum(map(len, packed)) + _HEADER_BYTES
        weight = sum(map(weight_of, commands))
        if size > self._limits.entry_bytes_max or weight > self._limits.entry_commands_max:
            raise errors.TooLarge(
                f"the request has {weight} commands and {size} bytes; one request holds at most "
                f"{self._limits.entry_commands_max} commands and {self._limits.entry_bytes_max} bytes"
            )
        first = commands[0]
        allocation = None
        if first["op"] == "allocate_ids" and weight == 1 and first.get("key") is None:
            allocation = first
        return Submission(
            packed,
            weight,
            size,
            caller=(first.get("actor") or {}).get("certificate") or "",
            queued_at=self._clock(),
            deadline=deadline,
            future=asyncio.get_running_loop().create_future(),
            is_abandoned=is_abandoned,
            is_bulk=weight != 1 or first["op"] == "session_operation",
            allocation=allocation,
        )

    def _form_entries(self) -> None:
        """Append the waiting commands to the log, in a leader's tick. Nothing is appended in the last stages of a
        leadership transfer, since the successor must have the whole log.
        """
        while self._waiting and len(self._in_flight) < self._limits.inflight_entries_max:
            if self._leadership.holding or not self._may_date():
                return
            self._append(self._gather())

    def record_apply(self, commands: int, seconds: float) -> None:
        """Adapt the size of future entries, given that an entry with `commands` commands took `seconds` to apply."""
        fitting = commands * ENTRY_APPLY_S / seconds if seconds > 0 else math.inf
        self._entry_commands = int(min(max(fitting, ENTRY_COMMANDS_MIN), self._limits.entry_commands_max))

    def _gather(self) -> list[Submission]:
        """Take the requests for the next log entry from the queue, and refuse those that have waited too long."""
        now = self._clock()
        self._skip_unwanted(now)
        batch = self._choose(self._waiting)
        passed_over = [submission for submission in self._waiting if not submission.proposed]
        self._waiting = deque()
        for submission in passed_over:
            if now - submission.queued_at > QUEUE_WAIT_S:
                self._fail(submission, overloaded())
            else:
                self._waiting.append(submission)
        return batch

    def _choose(self, waiting: deque[Submission]) -> list[Submission]:
        """Mark as many requests as fit into one log entry as proposed, and return them."""
        limits = self._limits
        batch: list[Submission] = []
        size = 0
        commands = 0
        to_apply = 0  # merged allocations take no time to apply
        for submission in in_fair_order(list(waiting)):
            size += submission.size
            commands += submission.weight
            to_apply += submission.weight if submission.allocation is None else 0
            allowed = self._entry_commands
            if waiting[0].is_bulk and not submission.is_bulk:
                allowed += waiting[0].weight
            if batch and (size > limits.entry_bytes_max or commands > limits.entry_commands_max or to_apply > allowed):
                break
            submission.proposed = True
            batch.append(submission)
        return batch

    def _skip_unwanted(self, now: float) -> None:
        """Remove the queued requests whose results no caller would get any more."""
        wanted: deque[Submission] = deque()
        for submission in self._waiting:
            if submission.deadline < now or submission.is_abandoned():
                self._fail(submission, errors.Overloaded("the deadline passed before the command was proposed"))
            elif not submission.future.done():
                wanted.append(submission)
        self._waiting = wanted
        self._queue_shrank.set()

    def _append(self, batch: list[Submission]) -> None:
        if not batch:
            return
        self._entry_counter += 1
        number = self._entry_counter
        self._in_flight[number] = batch
        self.proposed += 1
        parts = merge_allocations(batch)
        self._raft.append(self._payload(parts), lambda results: self._applied(number, parts, results))

    def _payload(self, parts: list[Submission | MergedAllocations]) -> bytes:
        packer = self._packer
        packer.reset()
        packer.pack_array_header(3)
        packer.pack(ENTRY_VERSION)
        packer.pack(self._now_us())
        commands = [command for part in parts for command in part.commands]
        packer.pack_array_header(len(commands))
        return b"".join([packer.bytes(), *commands])

    def _applied(self, number: int, parts: list[Submission | MergedAllocations], results: list[Result]) -> None:
        if self._in_flight.pop(number, None) is None:
            return
        start = 0
        for part in parts:
            if isinstance(part, MergedAllocations):
                self._finish_merged(part, results[start])
                start += 1
            else:
                self._finish(part, results[start : start + len(part.commands)])
                start += len(part.commands)
        if self._waiting:
            self._wake()

    def _finish_merged(self, merged: MergedAllocations, result: Result) -> None:
        if "ok" in result:
            merged.divide(result["ok"])
            return
        # The last IDs of an epoch may suffice for some of the allocations, so each is proposed again alone.
        for member in merged.members:
            member.allocation = None
            member.proposed = False
            self._waiting.append(member)

    def _leadership_changed(self, leading: bool) -> None:
        """Fail all submissions when leadership is lost. Those in flight get OutcomeUnknown, since the next leader may
        still commit them. Queued submissions were never proposed and can be retried.
        """
        if leading:
            return
        in_flight = self._in_flight
        self._in_flight = {}
        for batch in in_flight.values():
            for submission in batch:
                self._fail(submission, errors.OutcomeUnknown("leadership was lost before the commit was known"))
        waiting = self._waiting
        self._waiting = deque()
        self._queue_shrank.set()
        for submission in waiting:
            self._fail(submission, _NotProposed())

    def expire(self) -> None:
        """Fail the submissions whose deadline has passed. Call it once per `tick_s`."""
        now = self._clock()
        if any(submission.deadline < now for submission in self._waiting):
            self._skip_unwanted(now)
        for batch in self._in_flight.values():
            for submission in batch:
                if submission.deadline < now:
                    self._fail(submission, errors.OutcomeUnknown("the deadline passed before the commit was known"))

    @staticmethod
    def _finish(submission: Submission, results: list[Result]) -> None:
        if not submission.future.done():
            submission.future.set_result(results)

    @staticmethod
    def _fail(submission: Submission, error: Exception) -> None:
        if not submission.future.done():
            submission.future.set_exception(error)
