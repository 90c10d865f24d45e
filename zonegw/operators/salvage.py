"""Operator socket: what only this gateway has, image by image, for `zonegw queue export`. It changes nothing."""

import heapq
from itertools import groupby
from typing import Any
from uuid import UUID

from aiohttp import web

from zonegw.api.data_response import send_data
from zonegw.blobs.keys import is_valid
from zonegw.blobs.ledger import owners
from zonegw.blobs.stores import OwnStores
from zonegw.config.limits import Limits
from zonegw.database import zone_end
from zonegw.database.catalogue import Catalogue, key_of
from zonegw.database.store import Store, Txn
from zonegw.database.write_queue import WriteQueue
from zonegw.errors import BadRequest, NotFound
from zonegw.operators.app import json_response
from zonegw.records import Image, Location, PendingWriteRow

# The keys of these tables begin with an image's UUID.
_BY_IMAGE = ("catalogue", "overlay", "parked_images")
_UUID_BYTES = 16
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
    """Handlers of /salvage."""

    def __init__(self, store: Store, catalogue: Catalogue, queue: WriteQueue, own: OwnStores, limits: Limits) -> None:
        self._store = store
        self._catalogue = catalogue
        self._queue = queue
        self._own = own
        self._limits = limits

    def routes(self) -> list[web.RouteDef]:
        return [web.get("/salvage", self.page), web.get("/salvage/{store}/{key}", self.data, allow_head=False)]

    async def page(self, request: web.Request) -> web.Response:
        """{"images", "next": the `after` of the next page, or null}. Query: after=UUID; all=true also for images that
        have a copy in another zone. A page may be empty before the end: it reads about `list_chunk_rows` rows."""
        try:
            start = key_of(request.query["after"]) + b"\xff" * 9 if "after" in request.query else b""
        except ValueError:
            raise BadRequest(f"after must be the UUID of an image, not {request.query['after']!r:.60}") from None
        await self._store.durable()
        read = self._store.read()
        everything = request.query.get("all") == "true"
        keys = heapq.merge(*((key[:_UUID_BYTES] for key, _ in read.scan(table, start)) for table in _BY_IMAGE))
        images = []
        rows = 0
        for key, _ in groupby(keys):
            uuid = str(UUID(bytes=key))
            document = self._document(read, uuid)
            if document["pending"] or document["parked"] or (document["copies"] and (everything or document["alone"])):
                images.append(document)
            rows += 1 + len(document["pending"]) + len(document["parked"])
            if rows >= self._limits.list_chunk_rows:
                return json_response({"images": images, "next": uuid})
        return json_response({"images": images, "next": None})

    def _document(self, read: Txn, uuid: str) -> dict[str, Any]:
        """`image` is None for a deleted one. `copies` are its data in this zone; `alone`: no other zone has any."""
        positions = self._catalogue.pending_positions(read, uuid, 0, self._queue.highest_position(read))
        pending = [write.row() for position in positions if (write := self._queue.get(read, position)) is not None]
        parked = list(self._queue.parked_of(read, uuid))
        image = self._catalogue.get(read, uuid)
        create = self._catalogue.pending_create(read, uuid)
        if create is not None and self._catalogue.has_namesake(read, uuid):
            image = create["image"]  # readers see the registry's image, which may be another tenant's
        locations = [] if image is None else image["locations"]
        staged = read.row("staged", key_of(uuid))
        # Data that the registry never took come first: they are nowhere else.
        named = [*_added([*pending, *(row["write"] for row in parked)]), *locations, *([staged] if staged else ())]
        copies = {at["key"]: at for at in named if self._is_here(read, uuid, at)}
        ending = {self._own.zone, *zone_end.retired_zones(read)}
        return {
            "uuid": uuid,
            "image": image,
            "create": None if image is None else _create_request(image),
            "pending": pending,
            "parked": parked,
            "copies": list(copies.values()),
            "alone": not any(at["zone"] not in ending and at["status"] == "active" for at in locations),
        }

    def _is_here(self, read: Txn, uuid: str, location: Location) -> bool:
        key = location["key"]
        return location["zone"] == self._own.zone and is_valid(key) and owners.owner(read, key) in (None, uuid)

    async def data(self, request: web.Request) -> web.StreamResponse:
        """The data of one of the `copies`."""
        store = request.match_info["store"]
        key = request.match_info["key"]
        found = await self._own.find_in(store, key) if is_valid(key) else None
        if found is None:
            raise NotFound(f"data store {store} has no data under the key {key:.60}")
        return await send_data(request, found, self._limits)


def _added(writes: list[PendingWriteRow]) -> list[Location]:
    commands = (write["command"] for write in writes)
    return [at for command in commands if command["op"] == "update_image" for at in command.get("add_locations", ())]


def _create_request(image: Image) -> dict[str, Any]:
    """The body of a `POST /v2/images` that makes an image like this one."""
    fields: dict[str, Any] = {**image}
    properties = {name: value for name, value in image["properties"].items() if not name.startswith(_RESERVED_PREFIX)}
    return properties | {name: fields[name] for name in _SETTABLE if fields[name] is not None}
