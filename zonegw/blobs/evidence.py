"""Collects the facts that decide whether this zone retains a copy: the registry's view and the stores' contents.

If the registry has lost its record of a copy, the zone *offers* the copy, which registers it again
(`raftreg.state.copies.offers`).
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from typing import Protocol, TypeVar

from raftreg.model import recovery_points
from zonegw.blobs.dedup.chunks import Damaged
from zonegw.blobs.keys import is_valid
from zonegw.blobs.ledger import owners
from zonegw.blobs.stores import OwnStores
from zonegw.database import replicas, zone_end
from zonegw.database.store import DamagedRow, Txn
from zonegw.database.subsystem import Database
from zonegw.errors import GatewayError, RegistryRefused
from zonegw.records import CopyRef, CopyStanding, Image, Location, Position, Standing

logger = logging.getLogger(__name__)

MISSING = "data are missing or damaged"
_PROBE_MAX_S = 20.0
# Copies that are examined at once. Each waits for a data store or for the registry.
_AT_ONCE = 16

Found = TypeVar("Found")


class CopyStatusLink(Protocol):
    """The methods of the registry link that query the status of copies and register lost copies again."""

    @property
    def up(self) -> bool: ...

    def on_link_change(self, listener: Callable[[bool], None]) -> None: ...

    def on_position(self, listener: Callable[[Position, float], None]) -> None: ...

    async def standings(self, copies: list[CopyRef]) -> list[CopyStanding]: ...

    async def offer_copy(self, image: Image, *, is_deleted: bool) -> None: ...


async def find_read_error(own: OwnStores, read: Txn, location: Location, failed_stores: dict[str, str]) -> str | None:
    """Probe the data at a location with a few requests. Return why they can't be read, or None if they seem readable.

    `failed_stores` maps the stores that have failed to their error. They are not probed again, and a new failure is
    added.
    """
    store = location["store"]
    if store in failed_stores:
        return failed_stores[store]
    if not (own.has(store) and is_valid(location["key"])) or owners.is_damaged(read, location["key"]):
        return MISSING
    try:
        async with asyncio.timeout(_PROBE_MAX_S):
            data = await own.find_in(store, location["key"], location["size"])
            if data is None or (data.chunked and not await data.chunked.has_a_pack()):
                return MISSING
            return None
    except Damaged:
        return MISSING
    except (GatewayError, OSError) as error:
        return failed_stores.setdefault(store, str(error) or f"it has not responded for {_PROBE_MAX_S:g} s")


def on_evidence_change(db: Database, own: OwnStores, registry: CopyStatusLink, listener: Callable[[], None]) -> None:
    """Register `listener` for events that may change a copy's retention although no image has changed.

    These are changes of the registry link, the session or the retired zones, and reports of missing or corrupt data.
    """
    known: object = None

    def on_position(_position: Position, _age_s: float) -> None:
        nonlocal known
        read = db.store.committed()
        with suppress(DamagedRow):  # heartbeats must go on
            session = db.queue.session(read)
            current = (session and session.uuid, zone_end.retired_zones(read), own.rechecks)
            if current != known:
                known = current
                listener()

    registry.on_position(on_position)
    registry.on_link_change(lambda _is_up: listener())


class Inquiry:
    """Checks one batch of this zone's copies against the registry and the data stores.

    The images passed to it must have only this zone's own locations. Methods raise RegistryAway and RegistryRefused.
    """

    def __init__(self, db: Database, own: OwnStores, registry: CopyStatusLink) -> None:
        self._store = db.store
        self._own = own
        self._registry = registry
        self._failed_stores: dict[str, str] = {}

    async def examine_all(
        self, images: list[Image], examine: Callable[[Image, CopyStanding], Awaitable[Found]]
    ) -> list[Found]:
        """Query the registry about the images, call `examine(image, response)` for each, and return the results in
        order.
        """
        responses = await self._registry.standings([_reference(image) for image in images]) if images else []
        pairs = list(zip(images, responses, strict=True))
        results = []
        for first in range(0, len(pairs), _AT_ONCE):
            begun = (examine(*pair) for pair in pairs[first : first + _AT_ONCE])
            for result in await asyncio.gather(*begun, return_exceptions=True):
                if isinstance(result, BaseException):
                    raise result
                results.append(result)
        return results

    async def examine_deleted(self, image: Image, response: CopyStanding) -> tuple[Standing, Image]:
        """Determine the retention status of a replicated copy of a deleted backup, given the registry's response.

        Registers the copy again if the registry needs it and lacks it. Returns the status, and the image with its
        current number and location statuses.
        """
        standing: Standing = response["standing"]
        image = image | {"number": response["number"] or image["number"]}
        if standing == "superseded" and not await self._has_recovery_point(response["successors"]):
            return "successor_missing", image
        is_recorded = all(location["key"] in response["keys"] for location in image["locations"]) and not response.get(
            "is_missing"
        )
        is_needed = standing in ("unknown", "live", "last") or replicas.retention_s(image, self._own.zone)
        is_lacking = standing == "unrecorded" or (is_needed and not is_recorded)
        if is_lacking and self.may_offer(image, is_known=response["number"] is not None):
            image = await self.probe_locations(image)
            if await self.offer(image, response, is_deleted=True):
                (response,) = await self._registry.standings([_reference(image)])
                image["number"] = response["number"] or image["number"]
                if response["standing"] == "last":
                    standing = "last"
        return standing, image

    async def _has_recovery_point(self, points: list[list[list[Location]]]) -> bool:
        """Return whether any of these recovery points has readable data for each of its disks."""
        for disks in points:
            if all([await self._has_any(locations) for locations in disks]):
                return True
        return False

    async def _has_any(self, locations: Iterable[Location]) -> bool:
        for location in locations:
            if await find_read_error(self._own, self._store.committed(), location, self._failed_stores) is None:
                return True
        return False

    async def probe_locations(self, image: Image) -> Image:
        """Probe the image's locations, and return it with the status `active` where data exist, and `pending` where
        not.

        Locations in an unreachable store keep their status.
        """
        locations: list[Location] = []
        for location in image["locations"]:
            fault = await find_read_error(self._own, self._store.committed(), location, self._failed_stores)
            if fault is None:
                locations.append(location | {"status": "active"})
            elif fault == MISSING:
                locations.append(location | {"status": "pending"})
            else:
                locations.append(location.copy())
        return image | {"locations": locations}

    def may_offer(self, image: Image, *, is_known: bool) -> bool:
        """Return whether the registry would let this zone register its copy of the image again.

        `is_known` means that the registry has the image with its data, or its tombstone.
        """
        read = self._store.committed()
        has_no_sender = replicas.creator(image) in (None, self._own.zone, *zone_end.retired_zones(read))
        return image["number"] is not None and (is_known or has_no_sender)

    async def offer(self, image: Image, response: CopyStanding, *, is_deleted: bool) -> bool:
        """Register this zone's copy of the image again, and return whether the registry has accepted it.

        Only readable locations are sent, unless the registry doesn't know the image. Then locations with missing data
        are sent too: the data may reappear, and this zone's record of them ends only when the image is deleted.
        """
        examined = [location for location in image["locations"] if location["store"] not in self._failed_stores]
        offered = [
            location for location in examined if location["status"] == "active" or response["standing"] == "unknown"
        ]
        if not offered:
            return False
        try:
            await self._registry.offer_copy(image | {"locations": offered}, is_deleted=is_deleted)
        except RegistryRefused as error:
            logger.warning("the copy of image %s is retained, but can't be registered: %s", image["uuid"], error)
            return False
        logger.info("the copy of image %s is registered again", image["uuid"])
        return True


def _reference(image: Image) -> CopyRef:
    """Return the fields that identify the image in a query to the registry.

    An imported image is sent without its creation time, unless it is a backup: an import that was undone and repeated
    has the same time, but is another image.
    """
    copy: CopyRef = {"uuid": image["uuid"], "created_at": 0 if "imported" in image else image["created_at"]}
    if image["number"] is not None:
        copy["number"] = image["number"]
    if (server := recovery_points.server_of(image)) is not None:
        copy["backup_of"] = image.get("backup_of") or {"server": server[0], "project": server[1]}
        copy["created_at"] = image["created_at"]
    return copy
