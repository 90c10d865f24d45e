"""Operator socket: the requests with which `zonegw glance` migrates images from Glance (a "take-over")."""

import asyncio
import re
from collections.abc import Awaitable, Callable
from itertools import islice
from typing import Any, TypeVar
from uuid import UUID

import msgspec
from aiohttp import web

from raftreg.listeners import time_slices
from raftreg.listeners.request_log import note_effect
from zonegw.access.identity import Identity
from zonegw.api.data_response import send_data
from zonegw.api.schema import present, timestamp
from zonegw.blobs import keys
from zonegw.blobs.ledger import owners
from zonegw.blobs.reader import Reader
from zonegw.blobs.steps import Body, in_steps
from zonegw.blobs.stores import OwnStores
from zonegw.config.gateway import Config
from zonegw.database import schema
from zonegw.database.catalogue import Catalogue
from zonegw.database.store import Store
from zonegw.database.write_queue import WriteQueue
from zonegw.errors import BadRequest, Conflict, Degraded, NotFound, RegistryAway, RegistryRefused
from zonegw.operators.app import BATCH_ROWS, json_object, json_response
from zonegw.records import Image, Location, Position
from zonegw.stores.interface import GlanceLayout
from zonegw.sync.uplink import Uplink
from zonegw.takeover import findings
from zonegw.takeover.copies import Expected, GlanceCopies
from zonegw.takeover.documents import Document
from zonegw.takeover.zone import Ending, Exported, Offer, Result, ZoneTakeover, for_each, namesake

Parsed = TypeVar("Parsed")

_PAGE_IMAGES = 500
# How long `settle` waits for pending writes and the changefeed, which a large import keeps busy.
_SETTLE_MAX_S = 240
_POLL_S = 0.02
# How Glance names the data of an image, and their segments in Swift.
_GLANCE_OBJECT_NAME = re.compile(r"(?i)([0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12})(?:-\d{5})?")


class _RequestBody(msgspec.Struct):
    """The body of every POST request to /glance.

    A batch request names its `items`. A list request gets the page that follows the UUID `after`; an empty page ends
    the list.
    """

    items: list[Any] = []
    after: UUID | None = None
    dry_run: bool = False
    force: bool = False
    replace: bool = False


class _Namespace(msgspec.Struct):
    namespace: str
    definition: Document


class GlanceHandlers:
    """Handlers of /glance, with which `zonegw glance` migrates images from and to Glance.

    `reached(position)` waits until the catalogue has reached that position of the changefeed.
    """

    def __init__(
        self,
        config: Config,
        store: Store,
        catalogue: Catalogue,
        queue: WriteQueue,
        own: OwnStores,
        reader: Reader,
        uplink: Uplink,
        reached: Callable[[Position], Awaitable[None]],
        zone: ZoneTakeover,
        copies: GlanceCopies,
    ) -> None:
        self._config = config
        self._store = store
        self._catalogue = catalogue
        self._queue = queue
        self._own = own
        self._reader = reader
        self._uplink = uplink
        self._reached = reached
        self._zone = zone
        self._copies = copies

    def routes(self) -> list[web.RouteDef]:
        reads = (self.settle, self.unfinished, self.catalogue, self.show, self.unclaimed, self.unreadable)
        writes = (self.put, self.metadefs, self.refute, self.exported, self.withdraw, self.finish, self.finished)
        data = "/glance/data/{uuid}"
        verbs = [_route(verb, is_read=verb in reads) for verb in (*reads, *writes)]
        return [*verbs, web.put(data, self.upload), web.get(data, self.download, allow_head=False)]

    # Reads.

    async def settle(self, _: _RequestBody) -> None:
        """Wait until this zone's currently pending writes are drained, and the catalogue has caught up with the
        registry.
        """
        if self._uplink.restricted:
            raise Conflict("a take-over needs the whole catalogue: use `raftreg zone unrestrict` until it has ended")
        if self._config.learn_tenants:
            raise Conflict("a take-over needs the whole catalogue: remove [registry] learn_tenants until it has ended")
        if self._config.tenants:
            raise Conflict("a take-over needs the whole catalogue: remove [registry] tenants until it has ended")
        last = self._queue.highest_position(self._store.read())
        try:
            async with asyncio.timeout(_SETTLE_MAX_S):
                while any(write.position <= last for write in islice(self._queue.pending(self._store.read()), 1)):
                    if not self._uplink.up:
                        raise RegistryAway("the registry link is down")
                    await asyncio.sleep(_POLL_S)
                await self._reached(await self._uplink.confirmed_position())
        except TimeoutError:
            raise Degraded("this zone has not caught up with the registry: see `zonegw status`") from None

    async def unfinished(self, body: _RequestBody) -> list[Document]:
        page: list[Document] = []
        async for row in self._uplink.takeover.unfinished(str(body.after) if body.after else None):
            image = self._catalogue.get(self._store.read(), row["uuid"])
            page.append({**row, "uuid": _glance_uuid(image) if image else row["uuid"]})
            if len(page) == _PAGE_IMAGES:
                break
            if time_slices.is_over():
                await time_slices.give_way()
        return page

    async def catalogue(self, body: _RequestBody) -> list[Document]:
        """Return a page of the catalogue's images, each with the objects in Glance's stores that it uses in place in
        this zone.

        `objects` has the store and name of each such object. Glance names an object after an image's UUID;
        `named_after_others` lists those names that are not this image's own.
        """
        page: list[Document] = []
        after = body.after.bytes if body.after else b""
        while len(page) < _PAGE_IMAGES:
            read = self._store.read()
            rows, following = read.page(schema.CATALOGUE, after, min(BATCH_ROWS, _PAGE_IMAGES - len(page)))
            images = [self._catalogue.registered(read, str(UUID(bytes=key))) for key, _ in rows]
            page += [self._catalogue_entry(image) for image in images if image is not None]
            if following is None:
                break
            after = following
            if time_slices.is_over():
                await time_slices.give_way()
        return page

    def _catalogue_entry(self, image: Image) -> Document:
        adopted = self._adopted(image)
        names = [namesake(location["key"]) for location in adopted]
        return {
            "uuid": _glance_uuid(image),
            "is_of_zone": self._config.zone in (image["home_zone"], *image.get("imported", ())),
            "objects": [(location["store"], keys.name_of(location["key"])) for location in adopted],
            "named_after_others": [name for name in names if name != image["uuid"]],
        }

    def _adopted(self, image: Image) -> list[Location]:
        return [
            location
            for location in image["locations"]
            if location["zone"] == self._config.zone and keys.is_adopted(location["key"])
        ]

    async def unclaimed(self, body: _RequestBody) -> list[Document]:
        """List the objects in this zone's stores that Glance has left and no migrated image claims, as `store` and
        `uuid`.

        Glance names an object after its image's UUID. That image claims it with a location of that name, either in this
        store or in another zone, which may share the storage.
        """
        objects = []
        for store in map(self._own.get, self._own.offered):
            names = await store.foreign_names() if isinstance(store, GlanceLayout) else []
            uuids = sorted({match[1] for name in names if (match := _GLANCE_OBJECT_NAME.fullmatch(name))})
            for uuid in uuids:
                if not self._is_claimed(store.name, uuid.lower()):
                    objects.append({"store": store.name, "uuid": uuid})
                if time_slices.is_over():
                    await time_slices.give_way()
        return objects

    def _is_claimed(self, store: str, uuid: str) -> bool:
        image = self._catalogue.get(self._store.read(), uuid)
        named = (location for location in (image["locations"] if image else ()) if namesake(location["key"]) == uuid)
        return any(location["zone"] != self._config.zone or location["store"] == store for location in named)

    async def unreadable(self, body: _RequestBody) -> list[str]:
        """Return the name patterns of the protected properties that other roles can read, but the roles in `items`
        can't.
        """
        roles = frozenset(map(str.lower, _parse(body.items, list[str])))
        return self._config.protections.hidden_from(Identity("", "", roles))

    async def show(self, body: _RequestBody) -> list[Document]:
        """Return the images whose UUIDs are in `items` as this zone's API shows them, with their members and the state
        of their data.
        """
        return await for_each(self._describe_image, [str(uuid) for uuid in _parse(body.items, list[UUID])])

    async def _describe_image(self, uuid: str) -> Document:
        read = self._store.read()
        zone = self._config.zone
        outward = self._config.projects.outward
        known = {"finished_us": findings.finished_us(read), "wrong_hashes": findings.wrong_hashes(read, uuid)}
        if (image := self._catalogue.get(read, uuid)) is None:
            return known | {"image": None, "is_deleted": self._catalogue.is_used(read, uuid)}
        members = [
            {
                "member_id": outward(project),
                "status": member["status"],
                "created_at": timestamp(member["created_at"]),
                "updated_at": timestamp(member["updated_at"]),
            }
            for project, member in image["members"].items()
            if image["visibility"] == "shared"
        ]
        image = self._config.certificate_ids.to_local(image)
        here = self._reader.in_this_zone(image)
        urls = [
            self._own.url(location["store"], location["key"]) or ""
            for location in here
            if namesake(location["key"]) == uuid
        ]
        return known | {
            "image": present(image, zone) | {"owner": outward(image["owner"])},
            "members": members,
            "is_deleted": False,
            "is_home": image["home_zone"] == zone,
            "is_of_zone": image["home_zone"] == zone or bool(here),
            "imported": image.get("imported", {}).get(zone),
            "owns_adopted": any(not keys.is_borrowed(location["key"]) for location in self._adopted(image)),
            "rbd_url": next((url for url in urls if url.startswith("rbd://")), None),
            "data_problems": [problem for location in here if (problem := await self._problem(location))],
        }

    async def _problem(self, location: Location) -> str | None:
        if owners.is_damaged(self._store.read(), location["key"]):
            return findings.wrong_hash(location["store"])
        if (
            not keys.is_valid(location["key"])
            or await self._own.find_in(location["store"], location["key"], location["size"]) is None
        ):
            advice = "restore them, import the image again, or give them up with --waive"
            return f"store {location['store']} no longer has its data: {advice}"
        return None

    async def download(self, request: web.Request) -> web.StreamResponse:
        image = self._catalogue.get(self._store.committed(), str(_parse(request.match_info["uuid"], UUID)))
        if image is None:
            raise NotFound("the catalogue has no such image")
        return await send_data(request, await self._reader.open(image), self._config.limits)

    # Writes.

    @in_steps(Body.DATA)
    async def upload(self, request: web.Request) -> web.Response:
        """Store the request's body as a copy of a Glance image's data, and respond with its location. The query has the
        fields of `Expected`.
        """
        uuid = str(_parse(request.match_info["uuid"], UUID))
        expected = _parse(dict(request.query), Expected)
        try:
            return json_response(await self._copies.write(uuid, request.content.iter_any(), expected))
        except ConnectionResetError:
            raise BadRequest("the client disconnected during the copy, so the partial data were discarded") from None

    async def put(self, body: _RequestBody) -> list[Result]:
        return await self._zone.put(_parse(body.items, list[Offer]), dry_run=body.dry_run)

    async def metadefs(self, body: _RequestBody) -> list[Result]:
        return [
            await self._zone.put_metadef(item.namespace, item.definition, dry_run=body.dry_run, replace=body.replace)
            for item in _parse(body.items, list[_Namespace])
        ]

    async def refute(self, body: _RequestBody) -> list[str]:
        """Mark copies as corrupt after their download had the wrong hash, and return a description of each problem.

        Each item is an image's UUID and the sha512 of the downloaded data. The local copy that a download reads is
        marked.
        """
        problems = []
        for uuid, sha512 in _parse(body.items, list[tuple[UUID, str]]):
            image = self._catalogue.get(self._store.read(), str(uuid))
            here = self._reader.in_this_zone(image) if image else []
            read = [location for location in here if await self._reader.find(location)][:1]
            with self._store.transaction() as txn:
                for location in read:
                    owners.note_checked(txn, location["key"], sha512, is_damaged=True)
            problems.append(findings.wrong_hash((read or here)[0]["store"] if here else "of another zone"))
        await self._store.durable()
        return problems

    async def exported(self, body: _RequestBody) -> list[Result]:
        return await self._zone.record_exports(_parse(body.items, list[Exported]))

    async def finished(self, _: _RequestBody) -> None:
        with self._store.transaction() as txn:
            findings.note_finish(txn, self._catalogue.now_us())
        await self._store.durable()

    async def withdraw(self, body: _RequestBody) -> list[Result]:
        return await self._zone.withdraw(_parse(body.items, list[str]), force=body.force, dry_run=body.dry_run)

    async def finish(self, body: _RequestBody) -> list[Result]:
        await self.settle(body)  # so that the trash has the images that the registry calls deleted
        return await self._zone.finish(_parse(body.items, list[Ending]), dry_run=body.dry_run)


def _route(verb: Callable[[_RequestBody], Awaitable[object]], *, is_read: bool) -> web.RouteDef:
    async def handle(request: web.Request) -> web.Response:
        body = _parse(await json_object(request), _RequestBody)
        note_effect(has_changed=not (is_read or body.dry_run))
        try:
            return json_response(await verb(body))
        except RegistryAway as error:
            raise Degraded(f"this command needs the registry ({error}): try again when it is reachable") from error
        except RegistryRefused as refused:
            raise Conflict(refused.message) from refused

    return web.post(f"/glance/{verb.__name__}", handle)


def _parse(value: object, kind: type[Parsed]) -> Parsed:
    try:
        return msgspec.convert(value, kind, strict=False)
    except msgspec.ValidationError as error:
        raise BadRequest(f"invalid request; the command's release may differ from the gateway's: {error}") from None


def _glance_uuid(image: Image) -> str:
    """Return the image's UUID in the letter case that Glance used, because Glance's database may be case-sensitive."""
    return image.get("spelling", image["uuid"])
