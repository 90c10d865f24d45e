"""Collects the evidence on this zone's copies: what the registry says of them, and what the data stores really have.

A copy that the registry should know, and doesn't, is offered to it again (`raftreg.state.offers`).
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from typing import Protocol, TypeVar

from raftreg.service import recovery_points
from zonegw.blobs.dedup.chunks import Damaged
from zonegw.blobs.keys import is_valid
from zonegw.blobs.ledger import owners
from zonegw.blobs.stores import OwnStores
from zonegw.database import level, replicas, zone_end
from zonegw.database.store import DamagedRow, Txn
from zonegw.database.subsystem import Database
from zonegw.errors import GatewayError, RegistryRefused
from zonegw.records import CopyRef, CopyStanding, Image, Location, Position, Standing

logger = logging.getLogger(__name__)

OFFERS_LEVEL = 6
"""The feature level from which the registry takes offers."""
MISSING = "data are missing or damaged"
_ANSWER_MAX_S = 20.0
# Copies that are examined at once. Each waits for a data store or for the registry.
_AT_ONCE = 16

Found = TypeVar("Found")


class Registry(Protocol):
    @property
    def up(self) -> bool: ...

    def on_link_change(self, listener: Callable[[bool], None]) -> None: ...

    def on_position(self, listener: Callable[[Position, float], None]) -> None: ...

    async def standings(self, copies: list[CopyRef]) -> list[CopyStanding]: ...

    async def offer_copy(self, image: Image, *, is_deleted: bool) -> None: ...


async def fault_of(own: OwnStores, read: Txn, at: Location, silent: dict[str, str]) -> str | None:
    """Why the data at this location can't be read, as far as a few requests can tell. `silent` has the stores that have
    not answered lately, with the reason."""
    if (store := at["store"]) in silent:
        return silent[store]
    if not (own.has(store) and is_valid(at["key"])) or owners.is_damaged(read, at["key"]):
        return MISSING
    try:
        async with asyncio.timeout(_ANSWER_MAX_S):
            data = await own.find_in(store, at["key"], at["size"])
            return None if data is not None and (not data.chunked or await data.chunked.has_a_pack()) else MISSING
    except Damaged:
        return MISSING
    except (GatewayError, OSError) as error:
        return silent.setdefault(store, str(error) or f"it has not answered for {_ANSWER_MAX_S:g} s")


def on_news(db: Database, own: OwnStores, registry: Registry, listener: Callable[[], None]) -> None:
    """Call `listener` when an inquiry may have another result, although no image has changed."""
    known: object = None

    def heard(_position: Position, _age_s: float) -> None:
        nonlocal known
        read = db.store.committed()
        with suppress(DamagedRow):  # heartbeats must go on
            session = db.queue.session(read)
            if known != (
                known := (session and session.uuid, level.in_force(read), zone_end.retired_zones(read), own.rechecks)
            ):
                listener()

    registry.on_position(heard)
    registry.on_link_change(lambda _is_up: listener())


class Inquiry:
    """Examines one batch of copies. Its methods raise RegistryAway and RegistryRefused.

    The images that it takes have only this zone's own locations.
    """

    def __init__(self, db: Database, own: OwnStores, registry: Registry) -> None:
        self._store = db.store
        self._own = own
        self._registry = registry
        self._silent: dict[str, str] = {}

    async def each(
        self, images: list[Image], examine: Callable[[Image, CopyStanding], Awaitable[Found]]
    ) -> list[Found]:
        """Ask the registry about all images, and `examine` each with its answer."""
        answers = await self._registry.standings([_reference(image) for image in images]) if images else []
        pairs = list(zip(images, answers, strict=True))
        found = []
        for first in range(0, len(pairs), _AT_ONCE):
            begun = (examine(*pair) for pair in pairs[first : first + _AT_ONCE])
            for result in await asyncio.gather(*begun, return_exceptions=True):
                if isinstance(result, BaseException):
                    raise result
                found.append(result)
        return found

    async def of_deleted(self, image: Image, answer: CopyStanding) -> tuple[Standing, Image]:
        """The standing of a rule's copy of a deleted backup, and the image with what was found of its data."""
        standing: Standing = answer["standing"]
        image = image | {"number": answer["number"] or image["number"]}
        if standing == "superseded" and not await self._has_a_point(answer["successors"]):
            return "successor_missing", image
        is_recorded = all(at["key"] in answer["keys"] for at in image["locations"]) and not answer.get("is_missing")
        is_needed = standing in ("unknown", "live", "last") or replicas.keep_s(image, self._own.zone)
        is_lacking = standing == "unrecorded" or (is_needed and not is_recorded)
        if is_lacking and self.may_offer(image, is_known=answer["number"] is not None):
            image = await self.looked_for(image)
            if await self.offer(image, answer, is_deleted=True):
                (answer,) = await self._registry.standings([_reference(image)])
                image["number"] = answer["number"] or image["number"]
                standing = "last" if answer["standing"] == "last" else standing
        return standing, image

    async def _has_a_point(self, points: list[list[list[Location]]]) -> bool:
        for disks in points:
            if all([await self._has_any(locations) for locations in disks]):
                return True
        return False

    async def _has_any(self, locations: Iterable[Location]) -> bool:
        for at in locations:
            if await fault_of(self._own, self._store.committed(), at, self._silent) is None:
                return True
        return False

    async def looked_for(self, image: Image) -> Image:
        """The image with the status `pending` at locations without data. A silent store changes none."""
        locations: list[Location] = []
        for at in image["locations"]:
            fault = await fault_of(self._own, self._store.committed(), at, self._silent)
            locations.append(
                at | {"status": "active" if fault is None else "pending" if fault == MISSING else at["status"]}
            )
        return image | {"locations": locations}

    def may_offer(self, image: Image, *, is_known: bool) -> bool:
        """Whether the registry would take the copy. `is_known`: it has the image with its data, or its tombstone."""
        read = self._store.committed()
        has_no_sender = replicas.creator(image) in (None, self._own.zone, *zone_end.retired_zones(read))
        return level.in_force(read) >= OFFERS_LEVEL and image["number"] is not None and (is_known or has_no_sender)

    async def offer(self, image: Image, answer: CopyStanding, *, is_deleted: bool) -> bool:
        """Offer the data that were found; returns whether the registry has taken them.

        An unknown image is offered with missing data too: they may return, and only its delete would end its record.
        """
        examined = [at for at in image["locations"] if at["store"] not in self._silent]
        if not (found := [at for at in examined if at["status"] == "active" or answer["standing"] == "unknown"]):
            return False
        try:
            await self._registry.offer_copy(image | {"locations": found}, is_deleted=is_deleted)
        except RegistryRefused as error:
            logger.warning("the copy of image %s is retained, but can't be registered: %s", image["uuid"], error)
            return False
        logger.info("the copy of image %s is registered again", image["uuid"])
        return True


def _reference(image: Image) -> CopyRef:
    """An import that was undone and repeated has the same time, and is another image."""
    copy: CopyRef = {"uuid": image["uuid"], "created_at": 0 if "imported" in image else image["created_at"]}
    if image["number"] is not None:
        copy["number"] = image["number"]
    if (server := recovery_points.server_of(image)) is not None:
        copy["backup_of"] = image.get("backup_of") or {"server": server[0], "project": server[1]}
        copy["created_at"] = image["created_at"]
    return copy
