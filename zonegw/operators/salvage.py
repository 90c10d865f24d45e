"""Operator socket: read-only access to this zone's pending and parked writes and its image data, for `zonegw queue
export` and `zonegw data verify`.
"""

from typing import Any

from aiohttp import web

from raftreg.listeners import time_slices
from zonegw.api.data_response import send_data
from zonegw.blobs.keys import is_valid
from zonegw.blobs.ledger import owners
from zonegw.blobs.stores import OwnStores
from zonegw.config.limits import Limits
from zonegw.database import schema, zone_end
from zonegw.database.catalogue import Catalogue, key_of
from zonegw.database.store import Store, Txn
from zonegw.database.table import AnyTable
from zonegw.database.uuid_pages import uuids_after
from zonegw.database.write_queue import WriteQueue
from zonegw.errors import BadRequest, NotFound
from zonegw.operators.app import json_response
from zonegw.records import Image, Location, PendingWriteRow

# The keys of these tables begin with an image's UUID.
_BY_IMAGE: tuple[AnyTable, ...] = (schema.CATALOGUE, schema.OVERLAY, schema.PARKED_IMAGES)
_SETTABLE = (
    "name",
    "owner",
    "visibility",
    "disk_format",
    "container_format",
    "min_disk",
    "min_ram",
    "protected",
    "os_hidden",
    "tags",
)
_RESERVED_PREFIX = "os_glance"


class SalvageHandlers:
    """Handlers of /salvage, from which `zonegw queue export` reads the writes and image data that exist only in this
    zone.
    """

    def __init__(self, store: Store, catalogue: Catalogue, queue: WriteQueue, own: OwnStores, limits: Limits) -> None:
        self._store = store
        self._catalogue = catalogue
        self._queue = queue
        self._own = own
        self._limits = limits

    def routes(self) -> list[web.RouteDef]:
        return [web.get("/salvage", self.page), web.get("/salvage/{store}/{key}", self.data, allow_head=False)]

    async def page(self, request: web.Request) -> web.Response:
        """List one page of the images that have pending or parked writes, or whose data are only in this zone.

        The query has `after=UUID`, and `all=true` to include data that another zone has too. The response has "images"
        and "next", which is the `after` for the next page, or null. A page scans about `list_chunk_rows` rows, so it
        may be empty before the end.
        """
        try:
            after = key_of(request.query["after"]) if "after" in request.query else None
        except ValueError:
            raise BadRequest(
                f"the query parameter after must be the UUID of an image, not {request.query['after']!r:.60}"
            ) from None
        await self._store.durable()
        everything = request.query.get("all") == "true"
        images = []
        rows = 0
        for uuid in uuids_after(self._store.read(), _BY_IMAGE, after, self._limits.list_chunk_rows):
            document = self._document(self._store.read(), uuid)
            has_writes = document["pending"] or document["parked"]
            has_data_to_export = document["copies"] and (everything or document["alone"])
            if has_writes or has_data_to_export:
                images.append(document)
            rows += 1 + len(document["pending"]) + len(document["parked"])
            if rows >= self._limits.list_chunk_rows:
                return json_response({"images": images, "next": uuid})
            if time_slices.is_over():
                await time_slices.give_way()
        return json_response({"images": images, "next": None})

    def _document(self, read: Txn, uuid: str) -> dict[str, Any]:
        """Return the export record of an image: its metadata, its pending and parked writes, and its `copies` in this
        zone.

        `image` is None if it is deleted. `alone` is true if no other zone, except retired ones, has an active copy.
        """
        positions = self._catalogue.pending_positions(read, uuid, 0, self._queue.highest_position(read))
        pending = [write.row() for position in positions if (write := self._queue.get(read, position)) is not None]
        parked = list(self._queue.parked_of(read, uuid))
        image = self._catalogue.get(read, uuid)
        create = self._catalogue.pending_create(read, uuid)
        if create is not None and self._catalogue.has_uuid_collision(read, uuid):
            image = create["image"]  # readers see the registry's image, which may be another tenant's
        locations = [] if image is None else image["locations"]
        staged = read.row(schema.STAGED, key_of(uuid))
        # Locations that the registry never accepted come first, because their data are nowhere else.
        writes = [*pending, *(row["write"] for row in parked)]
        candidates = [*_added_locations(writes), *locations]
        if staged:
            candidates.append(staged)
        copies = {location["key"]: location for location in candidates if self._is_here(read, uuid, location)}
        excluded_zones = {self._own.zone, *zone_end.retired_zones(read)}
        return {
            "uuid": uuid,
            "image": image,
            "create": None if image is None else _create_request(image),
            "pending": pending,
            "parked": parked,
            "copies": list(copies.values()),
            "alone": not any(
                location["zone"] not in excluded_zones and location["status"] == "active" for location in locations
            ),
        }

    def _is_here(self, read: Txn, uuid: str, location: Location) -> bool:
        key = location["key"]
        return location["zone"] == self._own.zone and is_valid(key) and owners.owner(read, key) in (None, uuid)

    async def data(self, request: web.Request) -> web.StreamResponse:
        """Respond with the image data that the path's data store holds under the path's key."""
        store = request.match_info["store"]
        key = request.match_info["key"]
        data = await self._own.find_in(store, key) if is_valid(key) else None
        if data is None:
            raise NotFound(f"data store {store} has no data under the key {key:.60}")
        return await send_data(request, data, self._limits)


def _added_locations(writes: list[PendingWriteRow]) -> list[Location]:
    commands = (write["command"] for write in writes)
    return [
        location
        for command in commands
        if command["op"] == "update_image"
        for location in command.get("add_locations", ())
    ]


def _create_request(image: Image) -> dict[str, Any]:
    """Return the body of a `POST /v2/images` that recreates this image's settable attributes and properties."""
    fields: dict[str, Any] = {**image}
    properties = {name: value for name, value in image["properties"].items() if not name.startswith(_RESERVED_PREFIX)}
    return properties | {name: fields[name] for name in _SETTABLE if fields[name] is not None}
