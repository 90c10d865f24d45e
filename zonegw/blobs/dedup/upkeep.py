"""Upkeep of deduplicated data: every gateway reports damage, and the leader sweeps each store when it is due."""

import asyncio
import logging
import time
from collections.abc import Callable
from contextlib import aclosing, closing, suppress

from raftreg.service.backoff import Backoff
from zonegw.blobs.checks import Findings
from zonegw.blobs.dedup.census import Census
from zonegw.blobs.dedup.steps import NoteSuspects
from zonegw.blobs.dedup.sweep import Sweep
from zonegw.blobs.ledger import manifests
from zonegw.blobs.steps import Ask
from zonegw.blobs.stores import OwnStores
from zonegw.database.store import Store
from zonegw.errors import DataUnavailable, GatewayError
from zonegw.stores.interface import is_container

logger = logging.getLogger(__name__)

LOOK_S = 1.0
# A sweep reads all manifests. The next one waits so many times as long as it took.
_REST, _REST_MAX_S = 4, 3600.0
_RETRY_S, _RETRY_MAX_S, _PERIOD_S = 2.0, 300.0, 86_400.0
# After this time a leader looks once whether a store without the setting has manifests that the database has lost.
_DISCOVER_S = 600.0


class Upkeep:
    """`has_rivals()`: whether the zone has gateways with another database, whose uploads are unknown here."""

    def __init__(
        self, database: Store, own: OwnStores, findings: Findings, ask: Ask, has_rivals: Callable[[], bool]
    ) -> None:
        self._database, self._own, self._findings = database, own, findings
        self._ask, self._has_rivals = ask, has_rivals
        self._problems: dict[str, str | None] = {}
        # By store, its `chores` when the last complete sweep began.
        self._done: dict[str, int] = {}

    @property
    def problem(self) -> str | None:
        return next((f"store {name} frees no space: {text}" for name, text in self._problems.items() if text), None)

    def document(self) -> dict[str, int]:
        usage = manifests.usage(self._database.committed())
        due = [name for name in self._own.pack_stores if name in usage and self._done.get(name) != usage[name].chores]
        return {
            "dedup_images": sum(one.images for one in usage.values()),
            "dedup_uploaded_bytes": sum(one.uploaded_bytes for one in usage.values()),
            "dedup_stored_bytes": sum(one.stored_bytes for one in usage.values()),
            "dedup_sweeps_due": len(due) if self._database.is_writable else 0,
        }

    async def run(self) -> None:
        """Never returns."""
        async with asyncio.TaskGroup() as group:
            for name in self._own.pack_stores if self._database.is_writable else ():
                group.create_task(self._database.writer(self._keep, name))
            while True:
                await asyncio.sleep(LOOK_S)
                await self._report()

    async def _report(self) -> None:
        for name, pack_store in self._own.pack_stores.items():
            if pack_store.suspects:
                pack_store.suspects.difference_update(manifests.suspects(self._database.committed(), name))
            if found := sorted(pack_store.suspects):
                with suppress(GatewayError):
                    await self._ask(NoteSuspects(name, found))
                    logger.warning(
                        "%d objects of store %s are unreadable, such as %s", len(found), name, found[0].hex()
                    )
                    pack_store.suspects.difference_update(found)

    async def _keep(self, name: str) -> None:
        await self._until_used(name)
        backoff = Backoff(_RETRY_S, _RETRY_MAX_S)
        while True:
            try:
                with closing(Census(self._own.scratch)) as census:
                    await self._sweeps(name, census, backoff)
            except (GatewayError, OSError) as error:
                logger.warning("the sweep of store %s is put off: %s", name, error)
                self._problems[name] = str(error)
                await asyncio.sleep(backoff.next_s())

    async def _until_used(self, name: str) -> None:
        look_at = time.monotonic() + _DISCOVER_S
        while not self._own.may_have_manifests(name):
            await asyncio.sleep(LOOK_S)
            if time.monotonic() > look_at:
                look_at += _DISCOVER_S
                with suppress(GatewayError, OSError):
                    async with aclosing(self._own.pack_stores[name].places()[0].names()) as objects:
                        async for found, _, _ in objects:
                            if is_container(found):
                                return
                    look_at = float("inf")

    async def _sweeps(self, name: str, census: Census, backoff: Backoff) -> None:
        own, due_at, seen, waiting = self._own, 0.0, 0, 0
        while True:
            await asyncio.sleep(LOOK_S)
            chores = manifests.usage(self._database.read()).get(name, manifests.Usage()).chores
            began = time.monotonic()
            is_due = chores != seen or began >= due_at
            if not is_due and not waiting:
                continue
            self._check(name)
            suspects = set(manifests.suspects(self._database.read(), name))
            sweep = Sweep(self._database, own.pack_stores[name], census, own.scratch, own.zone, name)
            removed, waiting = await sweep.remove_deleted()
            if is_due or removed:
                await sweep.run(doubts_listing=name not in self._done and own.get(name).kind == "swift")
                own.rechecks += sweep.has_news
                self._findings.damaged += sweep.damaged_copies
                self._problems[name], self._done[name], seen = sweep.problem, -1 if waiting else chores, chores
                has_trouble = sweep.problem or manifests.suspects(self._database.read(), name)
                due_at = began + (self._database.limits.lost_data_check_s if has_trouble else _PERIOD_S)
            backoff.reset()
            await self._rest(name, min(_REST * (time.monotonic() - began), _REST_MAX_S), suspects)

    async def _rest(self, name: str, seconds: float, suspects: set[bytes]) -> None:
        """Further damage ends it: downloads break off until a sweep has withheld their images."""
        end = time.monotonic() + seconds
        while (left_s := end - time.monotonic()) > 0:
            if not suspects.issuperset(manifests.suspects(self._database.read(), name)):
                return
            await asyncio.sleep(min(left_s, LOOK_S))

    def _check(self, name: str) -> None:
        files = next((store for store in self._own.files() if store.name == name), None)
        if files is not None and files.is_absent:
            raise DataUnavailable("its disk is not mounted")
        if self._has_rivals() and (files is None or files.is_shared):
            raise DataUnavailable("gateways of this zone that are no group may share it: revoke all but one")
