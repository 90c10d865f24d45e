"""Repair: the leader makes the copies that are missing, and deletes those that a gateway kept while it was away.

It compares all gateways' files with the database when it begins to lead, whenever a gateway comes or is removed, when
one has been away for `repair_after_s`, and every `lost_data_check_s`. Copies are made one at a time, at
`repair_bytes_per_s`, and checked against their sha512 on the way.
"""

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import aclosing, suppress
from itertools import islice

from raftreg.backoff import Backoff
from raftreg.raft.clock import now
from zonegw.cache.bandwidth import Bandwidth
from zonegw.config.group import GroupRules
from zonegw.database import owners
from zonegw.database.garbage import COPIES_TABLE, copy_of
from zonegw.database.quarantine import skipped
from zonegw.database.store import Store, unpack
from zonegw.errors import DataUnavailable, GatewayError
from zonegw.group.copies import ReplicatedStores, spread
from zonegw.group.peers import Peers
from zonegw.stores.interface import Digests, is_key

logger = logging.getLogger(__name__)

# Between two looks at which gateways are connected.
_LOOK_S = 0.25
# Between two questions for `list_chunk_rows` files, which takes each disk some milliseconds.
_PAUSE_S = 0.05

Wanted = dict[str, str | None]
"""The sha512 of data by key, where it is known."""


class Repair:
    """The task `run` of a leader. `missing` counts the files that the last comparison left with too few copies."""

    def __init__(self, stores: ReplicatedStores, peers: Peers, rules: GroupRules) -> None:
        self._stores, self._peers, self._rules = stores, peers, rules
        self._bandwidth = Bandwidth(rules.repair_bytes_per_s)
        self._linked_at: dict[str, float] = {}
        self._present: set[str] = set()
        self._due_at = 0.0
        self._problem: str | None = None
        self.missing = 0

    @property
    def problem(self) -> str | None:
        return f"{self.missing} files have too few copies: {self._problem}" if self.missing else None

    async def run(self, store: Store) -> None:
        """Never returns."""
        self._linked_at, self._due_at, self.missing = {}, 0.0, 0
        async with asyncio.TaskGroup() as group:
            group.create_task(self._look())
            group.create_task(self._delete_left(store))
            for shared in (files for files in self._stores.files() if files.is_shared):
                with suppress(DataUnavailable, OSError):  # its quota counts what earlier leaders wrote
                    await shared.measure()
            await self._compare_when_due(store)

    async def _look(self) -> None:
        """Make a comparison due when the gateways are others than before."""
        while True:
            others, linked = self._peers.others(), self._peers.linked()
            if set(linked) != self._present or self._linked_at.keys() != set(others):
                self._due_at = 0.0
            self._present = set(linked)
            self._linked_at = {name: now() if name in linked else self._linked_at.get(name, now()) for name in others}
            await asyncio.sleep(_LOOK_S)

    def _is_back_soon(self) -> bool:
        """Whether a gateway is away that may be restarting: its copies don't count as missing yet."""
        away = self._linked_at.keys() - self._present
        return any(now() - self._linked_at[name] < self._rules.repair_after_s for name in away)

    async def _compare_when_due(self, store: Store) -> None:
        limits = store.limits
        backoff = Backoff(limits.retry_delay_max_s, limits.lost_data_check_s)
        while True:
            await asyncio.sleep(_LOOK_S)
            if now() < self._due_at or self._is_back_soon():
                continue
            self._due_at = now() + limits.lost_data_check_s
            if await self.compare(store):
                backoff.reset()
            else:
                self._due_at = min(self._due_at, now() + backoff.next_s())

    async def compare(self, store: Store) -> bool:
        """Make all missing copies that can be made now; returns whether nothing is left to do."""
        missing, is_complete = 0, True
        async for wanted in self._wanted(store):
            if self._is_back_soon():
                return False
            for name in self._stores.replicated:
                gateways = [self._peers.name, *self._peers.linked()]
                sizes = {}
                for gateway in gateways:
                    try:
                        sizes[gateway] = await self._stores.sizes_at(gateway, name, list(wanted))
                    except DataUnavailable as error:
                        self._problem, is_complete = str(error), False
                for place, (key, sha512) in enumerate(wanted.items()):
                    there = {gateway: found[place] for gateway, found in sizes.items()}
                    missing += not await self._complete(store, name, key, sha512, there)
            self.missing = max(self.missing, missing)
        self.missing = missing
        return is_complete and not missing

    async def has_only_copies(self, store: Store, gateway: str) -> bool:
        """Whether a gateway has a file that no other connected one has. Raises DataUnavailable."""
        others = [name for name in (self._peers.name, *self._peers.linked()) if name != gateway]
        async for wanted in self._wanted(store):
            for name in self._stores.replicated:
                own, *rest = [await self._stores.sizes_at(at, name, list(wanted)) for at in (gateway, *others)]
                if any(size is not None and size not in copies for size, *copies in zip(own, *rest, strict=True)):
                    return True
        return False

    async def _wanted(self, store: Store) -> AsyncIterator[Wanted]:
        """All data that this zone keeps, some at a time. Staged data come first, since they become an image's."""
        for table in ("staged", owners.TABLE):
            after = b""
            while rows := list(islice(store.committed().scan(table, after), store.limits.list_chunk_rows)):
                after, wanted = rows[-1][0] + b"\x00", {}
                for key, packed in rows:
                    with skipped(f"a row of {table}"):
                        row = unpack(packed)
                        wanted[row["key"] if table == "staged" else key.decode()] = row["sha512"]
                yield {key: sha512 for key, sha512 in wanted.items() if is_key(key)}
                await asyncio.sleep(_PAUSE_S)

    async def _complete(
        self, store: Store, name: str, key: str, sha512: str | None, there: dict[str, int | None]
    ) -> bool:
        """Bring one file to its number of copies; returns whether it has them. `there` is its size by gateway."""
        size = max((found for found in there.values() if found is not None), default=None)
        if size is None:
            return True  # it is in another store, or lost (`zonegw.data.lost_data`)
        holders = [gateway for gateway, found in there.items() if found == size]
        # Copies that were cut short are replaced in any case.
        for target in sorted(spread(key, [*there.keys() - holders]), key=lambda gateway: there[gateway] is None):
            is_needed = there[target] is not None or len(holders) < self._stores.copies
            if is_needed and await self._copy(store, name, key, sha512, size, holders, target):
                holders.append(target)
        if len(there) < self._stores.copies:
            self._problem = "too few gateways can take them"
        return len(holders) >= self._stores.copies or _is_gone(store, key)

    async def _copy(
        self, store: Store, name: str, key: str, sha512: str | None, size: int, holders: list[str], target: str
    ) -> bool:
        for source in holders:
            try:
                await self._stores.send(target, name, key, self._checked(source, name, key, sha512, size), size)
            except GatewayError as error:
                self._problem = str(error)
                logger.warning("data %s can't be copied from %s to %s now: %s", key, source, target, error)
                continue
            if _is_gone(store, key):
                await self._stores.delete_at(target, name, key)
            return True
        return False

    async def _checked(self, source: str, name: str, key: str, sha512: str | None, size: int) -> AsyncIterator[bytes]:
        digests = Digests()
        async with (
            aclosing(self._stores.read_at(source, name, key, size)) as body,
            aclosing(digests.passing(body)) as pieces,
        ):
            async for piece in pieces:
                await self._bandwidth.take(len(piece), urgent=lambda: True)
                yield piece
        if digests.size != size or sha512 not in (None, digests.stored(key, name).sha512):
            raise DataUnavailable(f"the copy of data {key} at {source} is damaged")

    async def _delete_left(self, store: Store) -> None:
        """Delete the copies that gateways kept because they were away; forget those of removed ones."""
        while True:
            await asyncio.sleep(store.limits.retry_delay_max_s)
            after = b""
            while row := next(store.committed().scan(COPIES_TABLE, after), None):
                gateway, name, key = copy_of(row[0])
                after = row[0] + b"\x00"
                is_here = gateway in (self._peers.name, *self._peers.linked())
                is_removed = not is_here and gateway not in self._peers.others()
                if is_removed or (is_here and await self._stores.delete_at(gateway, name, key)):
                    with store.transaction() as txn:
                        txn.delete(COPIES_TABLE, row[0])
                    await store.pause()
                else:
                    after = gateway.encode() + b"\x01"  # its other copies wait too


def _is_gone(store: Store, key: str) -> bool:
    """Whether the data have become garbage, or were deleted."""
    read = store.read()
    if read.get(owners.TABLE, key.encode()) is not None:
        return False
    return not any(key.encode() in packed for table in ("staged", "imports") for _, packed in read.scan(table))
