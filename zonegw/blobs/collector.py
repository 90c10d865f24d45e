"""Garbage collection: deletes the image data that the ledger lists as garbage, in this zone and in others.

Just before a deletion, the registry is asked whether an image uses the data, under this key or another (`other_users`),
or whether they are a retained copy. Such data are kept. `Garbage.is_unsent` and `Garbage.is_spare` select the data that
are deleted without the registry's consent.

A row is deleted after its data, so that a crash repeats a removal and never forgets one. An unreachable store or zone
is retried after `far_garbage_retry_s`. Data that a store refuses to delete get their own growing backoff, and delay no
other data.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import AsyncIterator
from dataclasses import dataclass
from uuid import UUID

from raftreg.service.logs import STATE_CHANGE
from raftreg.service.problems import Problem
from raftreg.service.workers import WHEN_WOKEN, Due, Worker, Workers
from zonegw.blobs import retention
from zonegw.blobs.deletions import DeletionLink, Deletions
from zonegw.blobs.keys import is_adopted, is_borrowed, is_valid
from zonegw.blobs.ledger import manifests
from zonegw.blobs.ledger.garbage import Garbage, GarbageTable
from zonegw.blobs.other_users import OtherUsers
from zonegw.blobs.places import Places
from zonegw.blobs.remote.client import InterzoneClient
from zonegw.blobs.retention import Evidence, Reason
from zonegw.blobs.stores import OwnStores
from zonegw.database import schema, zone_end
from zonegw.database.store import Txn
from zonegw.database.subsystem import Database
from zonegw.errors import DataUnavailable, GatewayError, RegistryAway, RegistryRefused
from zonegw.records import CopyStanding, DataOwner, GarbageRow, Standing
from zonegw.stores.interface import DEFAULT_STORE, is_key

logger = logging.getLogger(__name__)

_REGISTRY = "the registry"  # the registry's key in the counter of unreachable stores and zones
_FAILURES_MAX = 3  # then the store or zone counts as unreachable; one failure may be due to the data
_RETRY_MAX_S = 3600
_SHARING_ADVICE = "Zones detect shared storage if they run and may write to these stores"


@dataclass(frozen=True, slots=True)
class _Refused:
    """The retry state of a data key whose removal has failed `count` times."""

    count: int
    retry_at: float
    reason: str


class Collector:
    """The garbage collector for image data, in this zone's stores and in other zones."""

    def __init__(
        self,
        db: Database,
        garbage: Garbage,
        own: OwnStores,
        others: InterzoneClient,
        registry: DeletionLink,
        deletions: Deletions,
        places: Places,
        users: OtherUsers,
    ) -> None:
        self._store = db.store
        self._quarantine = db.quarantine
        self._limits = db.config.limits
        self._garbage = garbage
        self._own = own
        self._others = others
        self._registry = registry
        self._deletions = deletions
        self._places = places
        self._users = users
        self._catalogue = db.catalogue
        self._abandoned = {name for name in db.config.abandoned_stores if not own.has(name)}
        self._refused: dict[GarbageTable, dict[str, _Refused]] = {schema.GARBAGE: {}, schema.FAR_GARBAGE: {}}
        self.problem = Problem("removal", logger, self._describe_problem, level=logging.DEBUG, of_leader=True)

    @property
    def refused(self) -> int:
        """The number of data keys in this zone whose deletion has failed or was postponed, and will be retried."""
        return len(self._refused[schema.GARBAGE])

    def _describe_problem(self) -> str | None:
        first = next(iter(self._refused[schema.GARBAGE].values()), None)
        return None if first is None else f"{self.refused} data keys can't be deleted, such as {first.reason}"

    def workers(self) -> Workers:
        """Return the leader's workers, which delete data whenever the ledger lists new garbage."""
        return {
            "garbage": Worker(self._remove_all, wake=self._garbage.listed),
            "far garbage": Worker(self._withdraw_all, wake=self._garbage.far_listed),
        }

    async def _remove_all(self) -> Due:
        """Free the space of unneeded image data in this zone's data stores, and return when to retry what is left."""
        unreachable: Counter[str] = Counter()
        async for key in self._removable(schema.GARBAGE, unreachable):
            with self._quarantine.guard_row(schema.GARBAGE, key):
                await self._remove(key.decode(), unreachable)
        return self._next_pass(schema.GARBAGE, unreachable)

    async def _withdraw_all(self) -> Due:
        """Request that other zones delete the garbage that this zone has uploaded to them."""
        unreachable: Counter[str] = Counter()
        async for key in self._removable(schema.FAR_GARBAGE, unreachable):
            with self._quarantine.guard_row(schema.FAR_GARBAGE, key):
                await self._withdraw(key.decode(), unreachable)
        return self._next_pass(schema.FAR_GARBAGE, unreachable)

    def _next_pass(self, table: GarbageTable, unreachable: Counter[str]) -> Due:
        """Return when to retry the deletions that a pass over the garbage `table` has left."""
        if set(unreachable) == {_REGISTRY}:
            return Due(self._limits.retry_delay_max_s)
        return Due(self._limits.far_garbage_retry_s) if unreachable or self._refused[table] else WHEN_WOKEN

    async def _removable(self, table: GarbageTable, unreachable: Counter[str]) -> AsyncIterator[bytes]:
        """Yield the keys in the garbage `table` whose data may be deleted now, because nothing uses or retains them."""
        listed = {key.decode(errors="replace"): key for key, _ in self._store.read().scan(table)}
        refused = self._refused[table] = {key: retry for key, retry in self._refused[table].items() if key in listed}
        now = asyncio.get_running_loop().time()
        keys = [key for text, key in listed.items() if text not in refused]
        keys += [listed[text] for text, retry in refused.items() if retry.retry_at <= now]
        # A crash could roll back an uncommitted row, and with it the reason to delete the data.
        await self._store.durable()
        for start in range(0, len(keys), self._limits.deletions_batch_max):
            batch = keys[start : start + self._limits.deletions_batch_max]
            facts = await self._collect_evidence(table, batch, unreachable)
            unused = [key for key in batch if not retention.reasons(facts[key])]
            if table is schema.GARBAGE:
                unshared = await self._unshared(unused, unreachable)
                for key in {*unused} - {*unshared}:
                    facts[key] = facts[key]._replace(is_shared=True)
            for key in batch:
                if not (reasons := retention.reasons(facts[key])):
                    yield key
                elif Reason.UNREGISTERED in reasons:
                    self._skip(key.decode(), "a restore may have lost its record; see `zonegw data orphan list`")

    async def _collect_evidence(
        self, table: GarbageTable, keys: list[bytes], unreachable: Counter[str]
    ) -> dict[bytes, Evidence]:
        """Query the registry about these garbage keys, and return the facts for each key's retention decision.

        Keys that turn out to belong to an image are removed from the garbage `table`.
        """
        texts = {key: key.decode(errors="replace") for key in keys}
        unsent = {text for text in texts.values() if self._garbage.is_unsent(text)}
        unsent |= {text for key, text in texts.items() if self._garbage.is_spare(self._store.read(), key)}
        asked = [text for text in texts.values() if text not in unsent and is_valid(text)]
        standings: dict[str, Standing] = {}
        if _REGISTRY in unreachable:
            await self._store.pause()
        elif asked:
            try:
                if not self._registry.up:
                    raise RegistryAway("the link to the registry is down")
                owners = await self._registry.images_with_data(asked)
                for text, image in owners.items():
                    if self._keep_if_owned(table, text, image):
                        standings[text] = "live"
                if table is schema.GARBAGE:
                    standings |= await self._query_standings(asked)
            except (RegistryAway, RegistryRefused) as error:
                if isinstance(error, RegistryRefused):
                    logger.warning("the registry has refused garbage collection's query, will retry: %s", error)
                unreachable[_REGISTRY] += 1
        return {
            key: Evidence(standings.get(text, "deleted"), is_confirmed=text in unsent or _REGISTRY not in unreachable)
            for key, text in texts.items()
        }

    async def _query_standings(self, keys: list[str]) -> dict[str, Standing]:
        """Return the retention status of the garbage keys that might be retained copies, after asking the registry.

        A rolled-back database may list copies as garbage that have been completed since, or whose newer backups have
        been lost since.
        """
        rows: dict[str, GarbageRow] = {}
        for key in keys:
            with self._quarantine.guard_row(schema.GARBAGE, key.encode()):
                row = self._store.read().row(schema.GARBAGE, key.encode())
                if row and "image" in row and ("keys" not in row or retention.is_revocable(row)):
                    rows[key] = row | {"image": str(UUID(row["image"]))}
        responses = await self._registry.standings([{"uuid": row["image"]} for row in rows.values()]) if rows else []
        return {
            key: await self._standing(key, rows[key], response) for key, response in zip(rows, responses, strict=True)
        }

    async def _standing(self, key: str, row: GarbageRow, response: CopyStanding) -> Standing:
        if "keys" in row and response["standing"] != "last":
            return "deleted"
        retained = [
            location["key"] for location in self._catalogue.retained_locations(self._store.read(), row["image"])
        ]
        if key in retained or (key in response["keys"] and response["standing"] != "live"):
            with self._store.transaction() as txn:
                self._deletions.keep(txn, key, row)
            logger.warning("garbage collection skips data key %s: it is a retained copy of image %s", key, row["image"])
            return "last"
        if "epoch" not in row or row["epoch"] == response.get("epoch", row["epoch"]):
            return "deleted"
        try:  # only complete data can have had a record
            return "unknown" if await self._own.find_in(row.get("store", DEFAULT_STORE), key) else "deleted"
        except (OSError, GatewayError) as error:
            self._postpone(schema.GARBAGE, key, f"{key}: {error}")
            return "undecided"

    async def _unshared(self, keys: list[bytes], unreachable: Counter[str]) -> list[bytes]:
        """Return the garbage keys whose objects no other image or zone uses.

        A shared object is left for its last user to delete; if sharing is uncertain, its deletion is postponed. An
        orphan is kept if another zone uses the same store, because it may belong to that zone.
        """
        adopted: dict[str, str] = {}
        orphans: dict[str, str] = {}
        for key in keys:
            with self._quarantine.guard_row(schema.GARBAGE, key):
                text = key.decode()
                row = self._store.read().row(schema.GARBAGE, key)
                store = row.get("store", DEFAULT_STORE) if row else DEFAULT_STORE
                if is_adopted(text) and not is_borrowed(text):
                    adopted[text] = store
                elif row and row.get("is_orphan"):
                    orphans[text] = store
        try:
            users = await self._users.find(adopted)
            if orphans:
                await self._places.exchange()
        except (RegistryAway, RegistryRefused):
            unreachable[_REGISTRY] += 1
            staying = {*adopted, *orphans}
        else:
            rivals = {
                key: other_store[0]
                for key, store in orphans.items()
                if (other_store := self._places.shared_with(store))
            }
            staying = {*users, *rivals}
            for text, zone in rivals.items():
                self._skip(text, f"it may belong to zone {zone}, which has the same store")
            for text, user in users.items():
                conflict = f"image {user.uuid} has an object of that name in store {user.store} of zone {user.zone}"
                if user.is_certain:
                    self._skip(text, f"{conflict}, which is the same storage")
                else:
                    self._postpone(
                        schema.GARBAGE, text, f"{text}: {conflict}, which may be the same storage. {_SHARING_ADVICE}"
                    )
        read = self._store.read()  # rows may have been quarantined
        return [key for key in keys if key.decode(errors="replace") not in staying and read.get(schema.GARBAGE, key)]

    def _skip(self, key: str, why: str) -> None:
        """Remove the key from the garbage list without deleting its data, and log the reason."""
        with self._store.transaction() as txn:
            if (row := txn.row(schema.GARBAGE, key.encode())) is not None:
                self._garbage.note_removed(txn, schema.GARBAGE, key)
                self._deletions.data_removed(txn, key, row)
        self._refused[schema.GARBAGE].pop(key, None)
        logger.warning("garbage collection skips data key %s: %s", key, why)

    def _keep_if_owned(self, table: GarbageTable, key: str, image: DataOwner) -> bool:
        """Remove the key from the garbage `table` if `image` really owns the data; return whether it does.

        The registry's claim is checked, because another zone may register only the data that it has uploaded here.
        """
        keep = self._keep_own if table is schema.GARBAGE else self._keep_far
        with self._store.transaction() as txn:
            if not keep(txn, key, image):
                return False
        logger.warning(
            "garbage collection skips data key %s: the registry reports that image %s uses it", key, image["uuid"]
        )
        return True

    def _keep_own(self, txn: Txn, key: str, image: DataOwner) -> bool:
        """Remove the key from this zone's garbage if `image` owns the data; return whether it does."""
        row = txn.row(schema.GARBAGE, key.encode())
        if row is None or not self._is_owner(image, row):
            return False
        if image["zone"] != self._own.zone:  # two zones use one container
            self._garbage.note_removed(txn, schema.GARBAGE, key)
        else:
            self._garbage.keep(txn, schema.GARBAGE, key, image["uuid"])
        if row.get("number") != image["number"]:
            self._deletions.data_removed(txn, key, row)  # the deleted image no longer has these data
        return True

    def _keep_far(self, txn: Txn, key: str, image: DataOwner) -> bool:
        """Remove the key from the garbage in other zones if `image` owns the data; return whether it does."""
        row = txn.row(schema.FAR_GARBAGE, key.encode())
        if row is None or (image["zone"], image["placed_by"]) != (row["zone"], self._own.zone):
            return False
        self._garbage.keep(txn, schema.FAR_GARBAGE, key, image["uuid"])
        return True

    def _is_owner(self, image: DataOwner, row: GarbageRow) -> bool:
        """Return whether to accept the registry's claim that `image` owns the data of this garbage row."""
        is_ours = image["zone"] == self._own.zone and image["placed_by"] in (None, row.get("placed_by"))
        return is_ours or row.get("is_orphan", False)

    def _postpone(self, table: GarbageTable, key: str, reason: str) -> None:
        """Record a failed deletion, and schedule its retry: in the next pass at first, then with a growing delay.

        The key moves to the end of the retry order.
        """
        last = self._refused[table].pop(key, None)
        count = last.count if last else 0
        delay_s = min(_RETRY_MAX_S, self._limits.far_garbage_retry_s * count**2)
        self._refused[table][key] = _Refused(count + 1, asyncio.get_running_loop().time() + delay_s, reason)

    async def _remove(self, key: str, unreachable: Counter[str]) -> None:
        row = self._store.read().required_row(schema.GARBAGE, key.encode())
        name = row.get("store", DEFAULT_STORE)
        if name in self._abandoned:
            self._skip(key, f"the operator has abandoned its store {name}")
            return
        if unreachable[name] >= _FAILURES_MAX:
            return
        left_at: list[str] = []
        slow_at = asyncio.get_running_loop().time() + self._limits.store_probe_max_s
        try:
            if is_valid(key):
                left_at = await self._own.delete(name, key)
            else:  # such a row must not stop the gateway
                logger.error("%r is listed as garbage but is not a data key: no store holds data under it", key)
        except (OSError, GatewayError) as error:
            logger.error("data key %s can't be removed from store %s now, will retry: %s", key, name, error)
            advice = "" if self._own.has(name) else ". Put the store back, or add its name to abandoned_stores"
            self._postpone(schema.GARBAGE, key, f"{key} in store {name}: {error}{advice}")
            was_slow = asyncio.get_running_loop().time() > slow_at
            is_unreachable = was_slow or not await self._own.reaches(name)
            unreachable[name] += 1 if is_unreachable else 0  # `_next_pass` counts an entry of 0 too
            return
        with self._store.transaction() as txn:
            row = txn.row(schema.GARBAGE, key.encode()) or row
            self._garbage.note_removed(txn, schema.GARBAGE, key)
            self._garbage.add_copies(txn, key, name, left_at)
            if is_key(key) and self._own.may_have_manifests(name):
                manifests.delete(txn, name, key, row.get("image", "") if retention.is_revocable(row) else "")
            self._deletions.data_removed(txn, key, row)
        self._refused[schema.GARBAGE].pop(key, None)
        if "ground" in row:
            what = f"the copy of image {row['image']}" if "image" in row else "an object"
            logger.info("removed %s (key %s in store %s): %s", what, key, name, row["ground"], extra=STATE_CHANGE)

    async def _withdraw(self, key: str, unreachable: Counter[str]) -> None:
        zone = self._store.read().required_row(schema.FAR_GARBAGE, key.encode())["zone"]
        if unreachable[zone] >= _FAILURES_MAX:
            return
        try:
            if zone not in zone_end.retired_zones(self._store.read()):  # a retired zone would never respond
                await self._others.withdraw(zone, key)
        except DataUnavailable as error:
            logger.warning("data key %s can't be removed from zone %s now, will retry: %s", key, zone, error)
            self._postpone(schema.FAR_GARBAGE, key, str(error))
            unreachable[zone] += 1
            return
        with self._store.transaction() as txn:
            self._garbage.note_removed(txn, schema.FAR_GARBAGE, key)
