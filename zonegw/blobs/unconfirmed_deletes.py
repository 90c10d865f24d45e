"""Frees the data of deleted images that a partitioned zone still holds because the registry can't confirm the delete.

The registry may refuse a delete, if another zone has protected the image meanwhile; or it may be restored from a backup
that has the image. When a data store runs low on space, data are released if neither case can cost an image its only
copy. Other data are released by command, or with `[deletion] release_unconfirmed`.
"""

import asyncio
import logging
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from typing import Any

from raftreg.service.pacing import Pace
from raftreg.service.problems import Problem
from raftreg.service.workers import Worker
from zonegw.blobs import keys, retention
from zonegw.blobs.deletions import DeletionLink, Deletions
from zonegw.blobs.ledger import Ledger, owners
from zonegw.blobs.retention import Evidence, Reason
from zonegw.blobs.steps import Handlers, SendStep, Step
from zonegw.blobs.stores import OwnStores
from zonegw.database import overlay, prefetched, replicas, rotation, schema
from zonegw.database.quarantine import skip_bad_record
from zonegw.database.store import Txn, uuid_text
from zonegw.database.subsystem import Database
from zonegw.database.table import StoredTable, UuidKey
from zonegw.errors import GatewayError
from zonegw.records import Image, Location

logger = logging.getLogger(__name__)

POLL_S = 1.0
_SEARCH_PACE = Pace(busy_share=0.05)
_GROUND = "the image was deleted, and its space was released during a partition"


class MakeRoom(Step[None]):
    """A step that reports to the leader that a gateway's data store is low on space."""


@dataclass(frozen=True, slots=True)
class Held:
    """A deleted image whose data this zone holds until the registry confirms the delete.

    `is_safe` means that the data can be released without risk: the registry has never known them, or another zone has a
    copy.
    """

    image: Image
    locations: list[Location]
    is_safe: bool
    is_in_trash: bool
    deleted_us: int
    evidence: Evidence

    @property
    def size(self) -> int:
        return sum(location["size"] or 0 for location in self.locations)


class UnconfirmedDeletes:
    """Finds the data of deleted images that wait for the registry during a partition, and frees them if space is low.

    `size` is the bytes that were still held after the last search, or 0 while the registry is reachable.
    """

    def __init__(
        self, db: Database, ledger: Ledger, deletions: Deletions, own: OwnStores, link: DeletionLink, ask: SendStep
    ) -> None:
        self._store = db.store
        self._catalogue = db.catalogue
        self._queue = db.queue
        self._deletions = deletions
        self._trash = ledger.trash
        self._garbage = ledger.garbage
        self._own = own
        self._link = link
        self._ask = ask
        self._rules = db.config.deletion
        self._wake = asyncio.Event()
        # Whether a gateway has reported low space since the last search began.
        self._lacks_room = False
        self._size = 0
        self._is_needed = False
        self.problem = Problem("held data", logger, self._describe_problem, of_leader=True)

    @property
    def size(self) -> int:
        return 0 if self._link.up else self._size

    def _describe_problem(self) -> str | None:
        if not (self.size and self._is_needed):
            return None
        return (
            f"free space is low, and {self.size / 2**20:,.0f} MiB of deleted images wait for the registry: "
            "`zonegw data deleted release` removes them"
        )

    def handlers(self) -> Handlers:
        return {MakeRoom: self._make_room}

    async def _make_room(self, _step: MakeRoom) -> None:
        self._lacks_room = True
        self._wake.set()

    def space_worker(self) -> Worker:
        """Return the worker that notifies the leader while one of this gateway's file stores is low on space."""
        return Worker(self._report_low_space, POLL_S, waits_first=True, retry_on=(GatewayError,))

    async def _report_low_space(self) -> None:
        if self._own.is_low_on_space():
            await self._ask(MakeRoom())

    def worker(self) -> Worker:
        """Return the leader's worker, which searches for held data periodically and when space is low."""
        period_s = self._store.limits.deletions_look_s
        return Worker(self._search, period_s, self._wake, waits_first=True, pace=_SEARCH_PACE)

    async def _search(self) -> None:
        """Total the data of deleted images that wait for the unreachable registry. If space is low, list those that are
        safe to delete as garbage; `release_unconfirmed` permits more.
        """
        self._is_needed = self._lacks_room
        self._lacks_room = False
        waived = (Reason.UNCONFIRMED, Reason.RETENTION_PERIOD) if self._rules.release_unconfirmed else ()
        await self.release(waived if self._is_needed else None)

    async def release(self, waived: Collection[Reason] | None) -> tuple[list[Held], list[Held]]:
        """List the data of deleted images as garbage during a partition, if no reasons but the `waived` ones retain
        them.

        If `waived` is None, release nothing. Return the released images, and the images whose data are still held.
        """
        released: list[Held] = []
        kept: list[Held] = []
        for table, examine in ((schema.OVERLAY, self._pending), (schema.GRAVES, self._overdue)):
            for chunk in self._chunks(table):
                for key in chunk:
                    with skip_bad_record(f"a row of {table}"):
                        if (held := examine(self._store.read(), key)) is None:
                            continue
                        known = held.evidence._replace(is_confirmed=held.is_safe)
                        if waived is not None and not retention.reasons(known, waived):
                            self._release(held)
                            released.append(held)
                        else:
                            kept.append(held)
                await self._store.pause()
        self._size = sum(held.size for held in kept)
        return released, kept

    def _chunks(self, table: StoredTable[UuidKey, Any]) -> Iterator[list[UuidKey]]:
        """Yield the table's keys in batches, as long as the registry link is down."""
        after: bytes | None = b""
        while after is not None and not self._link.up:
            rows, after = self._store.read().page(table, after, self._store.limits.prune_batch_max)
            if rows:
                yield [key for key, _ in rows]

    def _pending(self, txn: Txn, key: UuidKey) -> Held | None:
        """Return the data held for the image with this row key, if its delete waits in the write queue; otherwise
        None.
        """
        row = txn.required_row(schema.OVERLAY, key)
        patches = row["patches"]
        uuid = uuid_text(key)
        if not patches or (patches[-1]["kind"], patches[-1]["state"]) != ("delete", "pending"):
            return None
        registered = self._catalogue.registered(txn, uuid)
        create = overlay.pending_create(row)
        image = overlay.effective(registered, row | {"patches": patches[:-1]})
        if image is None or self._catalogue.has_uuid_collision(txn, uuid):
            return None
        write = self._queue.get(txn, create["position"]) if create else None
        is_unsent = registered is None and write is not None and write.sequence is None
        return self._held(txn, image, image["locations"], patches[-1]["time"], is_unsent=is_unsent, is_in_trash=False)

    def _overdue(self, txn: Txn, key: UuidKey) -> Held | None:
        """Return the data held for the image with this row key, if its time in the trash is over; otherwise None."""
        trashed = self._trash.get(txn, uuid_text(key))
        if trashed is None or retention.reasons(self._trash.evidence(trashed)):
            return None
        if self._catalogue.get(txn, uuid_text(key)) is not None:
            return None
        is_unsent = all(self._garbage.is_unsent(location["key"]) for location in trashed["locations"])
        return self._held(
            txn, trashed["image"], trashed["locations"], trashed["since_us"], is_unsent=is_unsent, is_in_trash=True
        )

    def _held(
        self, txn: Txn, image: Image, locations: list[Location], deleted_us: int, *, is_unsent: bool, is_in_trash: bool
    ) -> Held | None:
        zone = self._own.zone
        here = [location for location in locations if location["zone"] == zone and keys.is_valid(location["key"])]
        own = [location for location in here if self._is_kept_for(txn, image, location["key"])]
        has_copy = any(
            location["zone"] not in (None, zone) and prefetched.is_permanent(image, location) for location in locations
        )
        is_safe = has_copy or (is_unsent and not any(owners.had_another(txn, location["key"]) for location in own))
        is_protected = replicas.is_protected(image, zone) and not is_in_trash
        left_s = 0 if is_in_trash else max(self._rules.delay_h * 3600, replicas.retention_s(image, zone))
        if not is_in_trash and not rotation.has_newer(txn, self._catalogue, image):  # rotation needs the space
            left_s = max(left_s, self._trash.uncopied_ms(image, own) / 1000)
        evidence = Evidence("undecided" if is_protected else "deleted", left_s, is_confirmed=False)
        return Held(image, own, is_safe, is_in_trash, deleted_us, evidence) if own else None

    def _is_kept_for(self, txn: Txn, image: Image, key: str) -> bool:
        """Return whether the key's data still take space for the deleted `image`, and this zone could delete them.

        That includes garbage that waits for the registry, as released data do if the process restarted before their
        removal.
        """
        is_left = txn.get(schema.GARBAGE, key.encode()) is not None and not self._garbage.is_unsent(key)
        return not keys.is_borrowed(key) and (is_left or owners.owner(txn, key) == image["uuid"])

    def _release(self, held: Held) -> None:
        with self._store.transaction() as txn:
            if held.is_in_trash and (trashed := self._trash.get(txn, held.image["uuid"])):
                self._deletions.purge(txn, trashed, _GROUND)
            else:
                self._garbage.discard(txn, held.locations, _GROUND)
        self._garbage.note_withdrawn(location["key"] for location in held.locations)
        logger.warning("removing the data of deleted image %s without the registry's confirmation", held.image["uuid"])
