"""Switches a gateway of a group between the roles of leader and follower.

The subsystems are rebuilt whenever the role changes. So a new leader starts exactly as a single gateway does after a
crash: from the committed state. A follower's subsystems only read the database.
"""

import asyncio
import logging
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, TypeVar
from uuid import UUID, uuid4

from raftreg import errors as engine_errors
from raftreg.service.logs import STATE_CHANGE
from raftreg.service.pacing import is_set_within
from raftreg.service.workers import Workers
from zonegw.config.gateway import Config
from zonegw.config.group import GroupRules
from zonegw.database import checksums, schema, store_identity
from zonegw.errors import BadRequest, Conflict, GatewayError, NotLeader, OutcomeUnknown
from zonegw.gateway.machine import Machine, wall_clock_us
from zonegw.gateway.role import Role
from zonegw.group import state
from zonegw.group.replica import Replica, to_gateway_error
from zonegw.group.store import ReplicatedStore, leadership_lost
from zonegw.sync.uplink import Uplink

logger = logging.getLogger(__name__)

T = TypeVar("T")
_FOLLOWED = frozenset(checksums.CODES[table.name][0] for table in Role.FOLLOWED)


class GroupRole(Role):
    """The subsystems of a group's gateway for one period as leader or follower.

    `term` and `snapshots` are the Raft term and the count of installed snapshots when the period began. `writes` has
    the timeouts of the running writes, through which they are aborted when it ends.
    """

    store: ReplicatedStore

    def __init__(self, replica: Replica, *arguments: Any, leads: bool, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.leads = leads
        self.term = replica.raft.term
        self.snapshots = replica.raft.snapshots.installed
        self.writes: dict[asyncio.Timeout, None] = {}


class Roles:
    """Keeps the gateway's current role in step with its Raft node, admits writes, and transfers leadership.

    Roles change only after `start`. `new_uplink()` creates the link to the registry. `workers(role)` returns a role's
    workers. `fail(error)` ends the process. The other keyword arguments are passed to `Role`.
    """

    def __init__(
        self,
        config: Config,
        rules: GroupRules,
        replica: Replica,
        machine: Machine,
        *,
        new_uplink: Callable[[], Uplink],
        workers: Callable[[Role], Workers],
        fail: Callable[[BaseException], None],
        now_us: Callable[[], int] = wall_clock_us,
        clock: Callable[[], float] = time.monotonic,
        new_uuid: Callable[[], UUID] = uuid4,
    ) -> None:
        self._config = config
        self._rules = rules
        self._replica = replica
        self._machine = machine
        self._new_uplink = new_uplink
        self._workers = workers
        self._fail = fail
        self._now_us = now_us
        self._clock = clock
        self._new_uuid = new_uuid
        self._is_running = False
        self._is_handing_over = False
        # Both are keyed by `is_long`: the number of running writes, and the kinds of new writes that must wait.
        self._busy: Counter[bool] = Counter()
        self._held: set[bool] = set()
        self._changed = asyncio.Event()
        self._ending: set[asyncio.Task[None]] = set()
        self._leaving: asyncio.Task[None] | None = None
        with machine.store.transaction() as txn:
            self._is_copy = not store_identity.unchanged(txn, replica.store.path)
        self.current = self._build_role(leads=False)
        replica.raft.on_take_entries(self._propose)
        replica.leadership.on_change(self._notify)
        replica.on_tick(self._after_tick)
        replica.on_leave(self._hand_over_soon)

    def start(self) -> None:
        self._is_running = True
        self.current.start_workers(self._workers(self.current), self._fail)

    async def stop(self) -> None:
        """End the current role without starting another, and wait until its background tasks have stopped."""
        self._is_running = False
        try:
            if self._leaving is not None:
                self._leaving.cancel()
                await asyncio.wait([self._leaving])
        finally:
            self._end(self.current)
        await asyncio.gather(*self._ending)

    # Changes of the role.

    def _propose(self) -> None:
        if self.current.term == self._replica.raft.term:
            self.current.store.propose()

    def _after_tick(self, changes: state.Changes) -> None:
        if not self._is_running:
            return
        raft = self._replica.raft
        role = self.current
        try:
            if role.leads:
                if not (raft.is_leader and raft.term == role.term and role.store.is_writable):
                    self._change(leads=False)
            elif self._may_lead():
                self._change(leads=True)
            elif raft.snapshots.installed != role.snapshots:
                self._change(leads=False)
            else:
                self._follow(changes)
        except Exception as error:
            self._is_running = False
            self._fail(error)

    def _may_lead(self) -> bool:
        """Return whether this peer is the elected leader, has applied its whole log, and is not transferring
        leadership.
        """
        raft = self._replica.raft
        is_current = raft.status.has_applied_own_term() and raft.applied == raft.journal.last_index
        return is_current and not self._is_handing_over

    def _follow(self, changes: state.Changes) -> None:
        for key, _ in changes:
            if key[0] in _FOLLOWED:
                self.current.row_changed(schema.STORED[key[0] - 1], key[1:])
        raft = self._replica.raft
        if self._is_copy and changes and raft.leader not in (None, raft.name):
            self._record_store_identity()  # another disk issues the numbers

    def _record_store_identity(self) -> None:
        self._is_copy = False
        with self._machine.store.transaction() as txn:
            store_identity.record(txn, self._replica.store.path)

    def _change(self, *, leads: bool) -> None:
        before = self.current
        before.store.end()
        self.current = self._build_role(leads=leads)
        self._end(before)
        self.current.start_workers(self._workers(self.current), self._fail)
        if leads != before.leads:
            what = "leads its zone" if leads else "no longer leads its zone"
            logger.info("%s %s", self._replica.name, what, extra=STATE_CHANGE)
        self._notify()

    def _build_role(self, *, leads: bool) -> GroupRole:
        replica = self._replica
        store = ReplicatedStore(replica, replica.store.path, self._config.limits, leads=leads, is_copy=self._is_copy)
        role = GroupRole(
            replica,
            self._config,
            self._new_uplink(),
            self._machine,
            store,
            leads=leads,
            now_us=self._now_us,
            clock=self._clock,
            new_uuid=self._new_uuid,
        )
        if leads and self._is_copy:
            with store.transaction() as txn:
                txn.after_commit(self._record_store_identity)
        return role

    def _end(self, role: GroupRole) -> None:
        """End a role: abort its writes and background tasks, and close its uplink. Running reads, uploads and imports
        continue.
        """
        role.store.end()
        role.background.cancel()
        for write in role.writes:
            if not write.expired():
                write.reschedule(0)
        ending = asyncio.get_running_loop().create_task(self._close(role))
        self._ending.add(ending)
        ending.add_done_callback(self._ending.discard)

    @staticmethod
    async def _close(role: Role) -> None:
        try:
            await role.background.wait_until_ended()
        finally:
            await role.uplink.close()

    # Waiting for a change.

    def _notify(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()

    async def wait_for_change(self, wait_s: float) -> None:
        """Wait up to `wait_s` for a possible change of the role, the leader, or the admission of writes."""
        await is_set_within(self._changed, wait_s)

    # Writes.

    @property
    def is_holding_writes(self) -> bool:
        """Whether new writes are being held back for a leadership transfer, which takes a bounded time."""
        return bool(self._held)

    def accepts_write(self, *, is_long: bool) -> bool:
        """Return whether this gateway accepts a write now: it leads, and no leadership transfer holds such writes
        back.
        """
        return self.current.store.is_writable and is_long not in self._held

    async def write(self, work: Callable[[Role], Awaitable[T]], *, is_long: bool = False) -> T:
        """Run a use case that may write, as the leader. `is_long` marks one that waits for the registry.

        Raises NotLeader unless this gateway accepts the write (`accepts_write`), OutcomeUnknown if it loses leadership
        meanwhile, and the errors of `work`.
        """
        if not self.accepts_write(is_long=is_long):
            raise NotLeader("this gateway does not lead its zone now, or is transferring leadership; try again")
        role = self.current
        written = self.current.store.written
        self._busy[is_long] += 1
        end = asyncio.timeout(None)
        try:
            async with end:
                role.writes[end] = None
                try:
                    result = await work(role)
                except GatewayError:
                    await self._confirm(role)
                    raise
                if role.store.acknowledged <= written:
                    await self._confirm(role)
                return result
        except TimeoutError:
            if end.expired():
                raise leadership_lost() from None
            raise
        finally:
            role.writes.pop(end, None)
            self._busy[is_long] -= 1
            if self._held:
                self._notify()

    async def _confirm(self, role: GroupRole) -> None:
        """Wait until everything read so far is committed, and raise OutcomeUnknown unless this gateway still leads.

        A request that commits nothing needs this check before it responds, because a deposed leader may have read stale
        rows.
        """
        await role.store.durable()
        with suppress(GatewayError):
            await self._replica.caught_up()
            if role.store.is_writable:
                return
        raise leadership_lost()

    # Leadership transfer.

    async def transfer_leadership(self, to: str | None = None) -> str:
        """Transfer leadership to the gateway `to`, by default the best candidate, and return the new leader's name.

        New writes wait meanwhile, and running writes get time to finish. Raises NotLeader, BadRequest, Conflict or
        Unavailable.
        """
        if to == self._replica.name and self.current.leads:
            return to
        self._check_successor(to)
        if self._held:
            raise Conflict("another leadership transfer is in progress; try again when it has finished")
        try:
            await self._hold(self._rules.drain_max_s, is_long=True)
            await self._hold(self._config.limits.shutdown_grace_s, is_long=False)
            successor = self._check_successor(to)
            await self._resign()
            await self._replica.leadership.transfer(successor)
        except engine_errors.RegistryError as error:
            raise to_gateway_error(error) from None
        finally:
            self._held.clear()
            self._is_handing_over = False
            self._replica.wake()
            self._notify()
        return successor

    def _hand_over_soon(self, to: str | None) -> None:
        async def attempt() -> None:
            try:
                await self.transfer_leadership(to)
            except GatewayError as error:
                logger.warning("leadership was not transferred: %s", error)

        if self._is_running and (self._leaving is None or self._leaving.done()):
            self._leaving = asyncio.get_running_loop().create_task(attempt())

    def _check_successor(self, to: str | None) -> str:
        replica = self._replica
        if not self.current.leads:
            raise NotLeader(f"{replica.name} does not lead its zone now")
        if to is not None and to not in replica.gateways():
            raise BadRequest(f"{to[:80]!r} can't lead; the gateways that vote are {', '.join(replica.gateways())}")
        if to is not None and not replica.can_lead(to):
            raise Conflict(
                f"{to} can't lead now: it is unreachable, is recovering, or has a wrong clock; see `zonegw peer list`"
            )
        successor = to or replica.successor()
        if successor is None:
            raise Conflict("no other gateway is connected and able to lead: see `zonegw peer list`")
        return successor

    async def _hold(self, wait_s: float, *, is_long: bool) -> None:
        """Hold back one kind of new writes for a leadership transfer, and wait up to `wait_s` for the running ones to
        finish.

        `is_long` selects the writes that wait for the registry; otherwise all others are held back.
        """
        self._held.add(is_long)
        with suppress(TimeoutError):
            async with asyncio.timeout(wait_s):
                while self._busy[is_long]:
                    await self._changed.wait()

    async def _resign(self) -> None:
        """Switch to the follower role, after giving the background tasks time to stop and commit their last writes.

        A starved gateway would need seconds for that, in which the zone accepts no write. It switches at once, and its
        successor resumes the tasks as after a crash.
        """
        role = self.current
        self._is_handing_over = True
        try:
            if not self._replica.raft.slowness.is_slow:
                await self._stop_tasks(role)
        finally:
            if self.current is role:
                self._change(leads=False)

    async def _stop_tasks(self, role: GroupRole) -> None:
        with suppress(TimeoutError, OutcomeUnknown):
            async with asyncio.timeout(self._config.limits.shutdown_grace_s):
                await role.background.stop()
                await role.store.durable()
