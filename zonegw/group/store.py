"""The zone's database at a gateway of a group: a `Store` that commits through the Raft log.

The leader's writes stay in memory, laid over the replicated state, until their log entry is committed and applied. So
the state on disk is never rolled back: when leadership ends, the memory is dropped, like the open transaction of a
single gateway in a crash.
"""

import asyncio
import random
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from operator import itemgetter
from pathlib import Path
from typing import Any, Protocol

import lmdb

from raftreg.raft.clock import now
from raftreg.storage.view import View
from zonegw.config.limits import Limits
from zonegw.database.checksums import CHECKSUM_BYTES, CODES, corrected, is_intact, with_checksum
from zonegw.database.schema import LOCATIONS
from zonegw.database.store import (
    TABLES,
    Callbacks,
    DamagedRow,
    DamagedTable,
    Store,
    Tables,
    Txn,
    Wait,
    merge_rows,
    next_iteration,
    run_callbacks,
)
from zonegw.database.table import AnyStoredTable, AnyTable
from zonegw.errors import NotLeader, OutcomeUnknown
from zonegw.group import state

# A write that arrives while a commit is on its way needn't wait for that one's round trip.
COMMITS_UNDER_WAY_MAX = 2
# Rows in memory above which long work, such as the changefeed, waits for its commits.
PENDING_ROWS_MAX = 20_000

_TABLE_INDEXES = {table: index for index, table in enumerate(TABLES)}
_ENDS = {table: bytes((code[0] + 1,)) for table, code in CODES.items()}


class State(Protocol):
    """The interface through which `Rows` reads the replicated state and reports corruption."""

    def view(self) -> View: ...

    def damaged(self, table: str) -> None:
        """Report that a row of `table` fails its checksum on this disk. Raises, unless no other peer has the
        row.
        """


class Log(State, Protocol):
    """The part of the group's Raft node that `ReplicatedStore` uses."""

    def append(self, payload: bytes, done: Callable[[Any], None]) -> None: ...

    def wake(self) -> None: ...

    def refusal(self) -> str | None: ...

    def free_bytes_of_others(self) -> int: ...


class Rows(Txn):
    """A read-only view of the group's committed state, which verifies the checksum of each row.

    A corrupt key hides rows from a search, so the rows on both sides of a missing row or of a range are verified too.
    """

    __slots__ = ("_log",)

    def __init__(
        self,
        log: State,
        on_damage: Callable[[DamagedRow], None] = lambda _row: None,
        callbacks: Callbacks | None = None,
    ) -> None:
        super().__init__(on_damage, callbacks)
        self._log = log

    def get(self, table: AnyTable, key: bytes = b"") -> bytes | None:
        name, prefix, _ = LOCATIONS[table]
        coded = CODES[name] + prefix + key
        row = self._log.view().get(coded)
        if row is None:
            self._check_around(name, coded)
            return None
        return self._value(name, coded, row)

    def _check_around(self, table: str, coded: bytes) -> None:
        """Verify the last row below the key `coded`, and the row after that."""
        view = self._log.view()
        cursor: Any
        with view.txn.cursor(view.db) as cursor:
            if has_above := cursor.set_range(coded):
                self._check_neighbour(table, *cursor.item(), is_in_order=cursor.key() >= coded)
            if cursor.prev() if has_above else cursor.last():
                self._check_neighbour(table, *cursor.item(), is_in_order=cursor.key() < coded)

    def _check_neighbour(self, table: str, coded: bytes, row: bytes, *, is_in_order: bool = True) -> None:
        """Verify a row at which a search in `table` has ended. A row of another table can mislead the search only
        by its table's code, so its other corruption doesn't fail this read.
        """
        if is_in_order and coded.startswith(CODES[table]):
            self._value(table, coded, row)
        elif not is_in_order or _has_wrong_code(coded, row):
            self._log.damaged(table)
            raise DamagedTable(table, "a key is corrupt")

    def _value(self, table: str, coded: bytes, row: bytes) -> bytes:
        value = row[CHECKSUM_BYTES:]
        if row == with_checksum(coded, value):
            return value
        self._log.damaged(table)
        return self._corrupt_value(table, coded[1:], row, corrected(coded, row))

    def put(self, table: AnyTable, key: bytes, value: bytes) -> None:
        raise AssertionError("a read view can't be written to; open a transaction")

    def delete(self, table: AnyTable, key: bytes = b"") -> bool:
        raise AssertionError("a read view can't be written to; open a transaction")

    def scan(
        self, table: AnyTable, start: bytes = b"", end: bytes | None = None, *, reverse: bool = False
    ) -> Iterator[tuple[Any, bytes]]:
        name, prefix, table_end = LOCATIONS[table]
        base = CODES[name] + prefix
        stored_end = table_end if end is None else prefix + end
        last = _ENDS[name] if stored_end is None else CODES[name] + stored_end
        skipped = len(base)
        first = base + start
        self._check_around(name, last if reverse else first)
        for coded, row in self._log.view().rows_from(last if reverse else first, reverse=reverse):
            if not first <= coded < last:
                self._check_neighbour(name, coded, row)
                return
            yield coded[skipped:], self._value(name, coded, row)

    def count(self, table: AnyStoredTable) -> int:
        return state.read_head(self._log.view()).counts[_TABLE_INDEXES[LOCATIONS[table][0]]]


def _has_wrong_code(coded: bytes, row: bytes) -> bool:
    """Return whether corruption has moved a row to another table, by changing the first byte of its key."""
    if coded == state.HEAD or coded >= state.PARTS or is_intact(coded, row):
        return False
    return any(is_intact(code + coded[1:], row) for code in CODES.values())


class _Pending(Rows):
    """A view of the replicated state with `layers` of uncommitted changes on top, newest first.

    A transaction writes to the first layer.
    """

    __slots__ = ("_counts", "_layers")

    def __init__(
        self,
        log: Log,
        on_damage: Callable[[DamagedRow], None],
        layers: list[Tables],
        counts: list[int],
        callbacks: Callbacks | None = None,
    ) -> None:
        super().__init__(log, on_damage, callbacks)
        self._layers = layers
        self._counts = counts

    def get(self, table: AnyTable, key: bytes = b"") -> bytes | None:
        name, prefix, _ = LOCATIONS[table]
        stored_key = prefix + key
        for layer in self._layers:
            rows = layer.get(name)
            if rows is not None and stored_key in rows:
                return rows[stored_key]
        return super().get(table, key)

    def put(self, table: AnyTable, key: bytes, value: bytes) -> None:
        name, prefix, _ = LOCATIONS[table]
        stored_key = prefix + key
        # Refused now, as LMDB does. In the log, such a key would stop every gateway.
        if not 0 < len(stored_key) <= state.KEY_BYTES_MAX:
            raise lmdb.BadValsizeError(f"a key must have 1 to {state.KEY_BYTES_MAX} bytes, not {len(stored_key)}")
        if self.get(table, key) is None:
            self._counts[_TABLE_INDEXES[name]] += 1
        self._written(name)[stored_key] = bytes(value)

    def delete(self, table: AnyTable, key: bytes = b"") -> bool:
        if self.get(table, key) is None:
            return False
        name, prefix, _ = LOCATIONS[table]
        self._written(name)[prefix + key] = None
        self._counts[_TABLE_INDEXES[name]] -= 1
        return True

    def _written(self, table: str) -> dict[bytes, bytes | None]:
        if self._callbacks is None:
            raise AssertionError("a read view can't be written to; open a transaction")
        return self._layers[0].setdefault(table, {})

    def scan(
        self, table: AnyTable, start: bytes = b"", end: bytes | None = None, *, reverse: bool = False
    ) -> Iterator[tuple[Any, bytes]]:
        name, prefix, table_end = LOCATIONS[table]
        first = prefix + start
        last = table_end if end is None else prefix + end
        skipped = len(prefix)
        changed: dict[bytes, bytes | None] = {}
        for layer in reversed(self._layers):
            changed |= layer.get(name, {})
        newer = [
            (key[skipped:], value) for key, value in changed.items() if first <= key and (last is None or key < last)
        ]
        older = super().scan(table, start, end, reverse=reverse)
        newer.sort(key=itemgetter(0), reverse=reverse)
        yield from merge_rows(newer, older, reverse=reverse) if newer else older

    def count(self, table: AnyStoredTable) -> int:
        return self._counts[_TABLE_INDEXES[LOCATIONS[table][0]]]


@dataclass(slots=True)
class _Commit:
    """A batch of transactions that are replicated and committed together. `last` is its last transaction's serial
    number.
    """

    tables: Tables = field(default_factory=dict)
    callbacks: Callbacks = field(default_factory=dict)
    waiters: list[asyncio.Future[None]] = field(default_factory=list)
    last: int = 0
    rows: int = 0
    began: float = 0.0


class ReplicatedStore(Store):
    """The zone's database at a gateway of a group, for the duration of one role. Commits go through the Raft log.

    It is writable if the gateway `leads`, until `end`. A leader must create it while its whole log is applied.
    `written` counts the transactions that changed rows, and `acknowledged` those that are committed. `is_copy` is the
    result of `was_copied`.
    """

    def __init__(self, log: Log, directory: Path, limits: Limits, *, leads: bool, is_copy: bool = False) -> None:
        super().__init__(directory, limits)
        head = state.read_head(log.view())
        self._log = log
        self._rows = Rows(log, self._report)
        self._leads = leads
        self._has_led = leads
        self._is_copy = is_copy
        self._base = head.commit
        self._counts = head.counts
        self._open: _Commit | None = None
        self._under_way: deque[_Commit] = deque()  # the newest first
        self._used: int | None = None
        self.written = self.acknowledged = 0

    @property
    def is_writable(self) -> bool:
        return self._leads

    def _commits(self) -> list[_Commit]:
        """Return the commits that are not applied yet, newest first."""
        return [*self._under_way] if self._open is None else [self._open, *self._under_way]

    def read(self) -> Txn:
        layers = [commit.tables for commit in self._commits()]
        return _Pending(self._log, self._report, layers, self._counts) if layers else self._rows

    def committed(self) -> Txn:
        return self._rows

    def version(self) -> object:
        return self._log.view().get(state.HEAD) or b""  # it has the applied index

    @contextmanager
    def transaction(self, *, grows: bool = False, reserved: bool = False, refetchable: bool = False) -> Iterator[Txn]:
        if not self._leads:
            advice = "`zonegw leader transfer NAME` chooses the leader"
            raise NotLeader("this gateway does not lead its zone now; try again", cause=advice)
        if grows or reserved:
            self.check_free_space(self.limits.store_reserve_bytes if reserved else 0)
        own: Tables = {}
        callbacks: Callbacks = {}
        counts = self._counts.copy()
        layers = [own, *(commit.tables for commit in self._commits())]
        yield _Pending(self._log, self._report, layers, counts, callbacks)
        if not own and not callbacks:
            return
        self._counts[:] = counts
        self.written += 1
        commit = self._open = self._open or _Commit()
        commit.last = self.written
        commit.callbacks.update(callbacks)
        for table, rows in own.items():
            commit.tables.setdefault(table, {}).update(rows)
            commit.rows += len(rows)
        self._log.wake()

    async def pause(self, wait: Wait = next_iteration) -> None:
        if sum(commit.rows for commit in self._commits()) > PENDING_ROWS_MAX:
            await self.durable()
        await wait()

    def durable(self) -> asyncio.Future[None]:
        """Return a future that resolves once everything written so far is on the disks of a majority.

        It fails with OutcomeUnknown if leadership ends first.
        """
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        if commits := self._commits():
            commits[0].waiters.append(future)
        elif self._has_led and not self._leads:
            future.set_exception(leadership_lost())
        else:
            future.set_result(None)
        return future

    def used_bytes(self) -> int:
        if self._used is None or not self._leads:
            view = self._log.view()
            stat = view.txn.stat(view.db)
            self._used = int(stat["psize"] * (stat["branch_pages"] + stat["leaf_pages"] + stat["overflow_pages"]))
        return self._used

    def was_copied(self, txn: Txn) -> bool:
        return self._is_copy

    def _free_bytes(self) -> int:
        """Return the free disk space for new metadata.

        If this disk is low on space, this is the larger of its free space and that of a majority without this gateway.
        """
        own = super()._free_bytes()
        is_plenty = own >= self._scarce_below_bytes
        return own if is_plenty else max(own, self._log.free_bytes_of_others())

    def _space_problem(self, reserve_bytes: int) -> str | None:
        """Return why there is no space for new metadata, at this gateway or at a majority of the group; None if there
        is enough space.
        """
        return super()._space_problem(reserve_bytes) or (
            self._log.refusal() if self._leads and not reserve_bytes else None
        )

    # The log.

    def propose(self) -> None:
        """Append the transactions since the last proposal to the Raft log, as one commit. The leader calls this in its
        ticks.

        Nothing is appended while COMMITS_UNDER_WAY_MAX commits are in flight.
        """
        if self._open is None or len(self._under_way) >= COMMITS_UNDER_WAY_MAX:
            return
        commit = self._open
        self._open = None
        commit.began = now()
        commit_id = random.randbytes(8)
        self._under_way.appendleft(commit)
        *parts, last = state.entries(self._base, commit_id, commit.tables, self._counts)
        self._base = commit_id
        for part in parts:
            self._log.append(part, lambda _changes: None)
        self._log.append(last, lambda changes: self._applied(commit, is_skipped=changes is None))

    def _applied(self, commit: _Commit, *, is_skipped: bool) -> None:
        if not self._leads:
            return
        if is_skipped or self._under_way[-1] is not commit:
            self.end()
            return
        self._under_way.pop()
        self.acknowledged = commit.last
        self._used = None
        for waiter in commit.waiters:
            if not waiter.done():
                waiter.set_result(None)
        self._note_commit(now() - commit.began)
        if self._open is not None:
            self._log.wake()
        run_callbacks(commit.callbacks)

    def end(self) -> None:
        """Stop accepting writes, and fail the uncommitted ones with OutcomeUnknown: the next leader may still commit
        some.
        """
        commits = self._commits()
        self._open = None
        self._leads = False
        self._under_way.clear()
        for commit in commits:
            for waiter in commit.waiters:
                if not waiter.done():
                    waiter.set_exception(leadership_lost())


def leadership_lost() -> OutcomeUnknown:
    return OutcomeUnknown(
        "the leading gateway of this zone changed during the request, which may or may not have taken effect"
    )
