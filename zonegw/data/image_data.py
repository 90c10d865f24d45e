"""Use cases on image data: upload, download, removal of one of several copies.

An image becomes active only after its data are durable in their store (`placement`).
"""

from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from uuid import uuid4

from zonegw.access.identity import Identity
from zonegw.cache.data_cache import DataCache, Fetch
from zonegw.config.inspection import InspectionRules
from zonegw.config.limits import Limits
from zonegw.data.inspection import Inspection
from zonegw.data.placement import Placement, data_attributes
from zonegw.data.store_names import StoreNames, store_name
from zonegw.database import owners
from zonegw.database.store import Txn
from zonegw.errors import BadRequest, Conflict, DataUnavailable, Forbidden, GatewayError, NotFound, Unavailable
from zonegw.images.activity import SAVING, Activity
from zonegw.images.images import Changes, Images, Request
from zonegw.records import Access, Attributes, Image, Location, StoredLocation
from zonegw.stores.disk import File
from zonegw.stores.interface import is_key
from zonegw.stores.own import OwnStores, RemoteData


@dataclass(frozen=True, slots=True)
class Source:
    """Where to read an image's data: a complete file, or a stream. A stream comes from a running fetch, or from a store
    without files."""

    image: Image
    file: File | None = None
    fetch: Fetch | RemoteData | None = None


class ImageData:
    """Data use cases of one gateway."""

    def __init__(
        self, images: Images, activity: Activity, own: OwnStores, cache: DataCache, placement: Placement,
        stores: StoreNames, limits: Limits, inspection: InspectionRules,
    ) -> None:  # fmt: skip
        self._inspection = inspection
        self._images = images
        self._own = own
        self._cache = cache
        self._placement = placement
        self._stores = stores
        self._limits = limits
        self._activity = activity

    async def upload(
        self, request: Request, uuid: str, body: AsyncIterator[bytes], size: int | None, md5: str | None = None,
        store: str | None = None, changes: Changes | None = None,
    ) -> Image:  # fmt: skip
        """Write `body` to the store and make the image active; returns it as written. `size` and `md5` are what the
        client announced. `changes` of the image are made with that, and not at all if the upload fails."""
        uuid = uuid.lower()
        image = self._images.writable(self._images.store.read(), request.who, uuid, "upload_image")
        if changes:
            image = self._images.check_update(request.who, image, changes)
        self._check_uploadable(image)
        chosen = self._stores.choose(store)
        inspection = self.inspection(image)
        body = self._room(image["owner"], inspection.of(body), size)
        with self._marked(uuid, image["owner"]):
            placed = await self._placement.place(uuid, chosen, body, size, md5, project=image["owner"])
            with self._placement.discarded_on_failure([placed["key"]]):
                image, position = self._activate(request, image, placed, inspection, changes)
        await self._images.settle(image, position, request)
        return image

    async def create(
        self, request: Request, attributes: dict[str, Any], properties: dict[str, str], body: AsyncIterator[bytes],
        size: int | None, md5: str | None = None, store: str | None = None,
    ) -> Image:  # fmt: skip
        """Create an image with a number and with data, as `upload` takes them. The image appears after its data are
        durable, and not at all if the upload fails."""
        images, uuid = self._images, str(uuid4())
        checked = images.check_create(request.who, attributes, properties, [])
        self._check_formats(checked)
        owner = checked["owner"]
        access: Access = {"owner": owner, "visibility": checked["visibility"], "members": {}}
        images.policy.require("upload_image", request.who, access)
        images.check_numbers(images.store.read())
        chosen = self._stores.choose(store)
        inspection = self.inspection(checked)
        images.quotas.check_create(images.store.read(), owner)
        body = self._room(owner, inspection.of(body), size)
        with self._marked(uuid, owner):
            placed = await self._placement.place(uuid, chosen, body, size, md5, project=owner)
            with self._placement.discarded_on_failure([placed["key"]]):
                image, position = self._create_active(request, uuid, checked, properties, placed, inspection)
        await images.settle(image, position, request)
        return images.show_written(request.who, image)

    def _room(self, owner: str | None, body: AsyncIterator[bytes], size: int | None) -> AsyncIterator[bytes]:
        """The body, limited to the rest of the owner's quota. Raises QuotaExceeded."""
        read = self._images.store.read()
        self._images.quotas.check_size(read, owner, size or 0)
        return self._images.quotas.sized(read, owner, body)

    @contextmanager
    def _marked(self, uuid: str, owner: str | None) -> Iterator[None]:
        """The image has the status `saving` during the block. Raises Unavailable, QuotaExceeded."""
        if not self._activity.receiving_share(owner, SAVING, self._limits.uploads_max):
            raise Unavailable("too many uploads at once (limits.uploads_max)")
        self._images.quotas.check_uploading(self._images.store.read(), owner)
        with self._activity.receiving(uuid, owner, SAVING):
            yield

    @staticmethod
    def _check_formats(image: Attributes) -> None:
        if image["disk_format"] is None or image["container_format"] is None:
            raise BadRequest("Properties disk_format, container_format must be set prior to saving data.")

    def _check_uploadable(self, image: Image, *, status: str = "queued") -> None:
        self._check_formats(image)
        if image["status"] != status:
            raise Conflict(f"Image status transition from {image['status']} to saving is not allowed")

    def inspection(self, image: Attributes) -> Inspection:
        """Inspects data for this image."""
        return Inspection(self._inspection, image)

    def _activate(
        self, request: Request, before: Image, placed: StoredLocation, inspection: Inspection, changes: Changes | None
    ) -> tuple[Image, int]:
        """Give the data to the image, in one transaction with the pending writes that change it and make it active."""
        uuid = before["uuid"]
        with self._images.store.transaction(grows=bool(changes)) as txn:
            self._images.check_same(before, self._images.writable(txn, request.who, uuid, "upload_image"))
            if changes:
                image = self._images.writable(txn, request.who, uuid, "modify_image")
                self._images.append_update(txn, request, image, changes)
            image = self._images.writable(txn, request.who, uuid, "upload_image")
            self._check_uploadable(image, status="saving")  # another gateway's upload may have been first
            inspection.check_same(image)
            position = self._append_data(txn, request, image, placed, inspection)
            self._activity.activated(txn, uuid)
            return self._images.written(txn, image), position

    def _create_active(
        self,
        request: Request,
        uuid: str,
        attributes: Attributes,
        properties: dict[str, str],
        placed: StoredLocation,
        inspection: Inspection,
    ) -> tuple[Image, int]:
        with self._images.store.transaction(grows=True) as txn:
            image = self._images.append_create(txn, request, uuid, attributes, properties, [], numbered=True)
            position = self._append_data(txn, request, image, placed, inspection)
            return self._images.written(txn, image), position

    def _append_data(
        self, txn: Txn, request: Request, image: Image, placed: StoredLocation, inspection: Inspection
    ) -> int:
        self._images.quotas.check_size(txn, image["owner"], placed["size"])
        self._placement.owned(txn, [placed["key"]])
        return self._images.append_update(
            txn,
            request,
            image,
            Changes(data_attributes(placed, inspection.virtual_size(placed["size"]), inspection.formats)),
            add_locations=[placed],
            conditional=False,
        )

    async def source(self, who: Identity, uuid: str, preferred: Sequence[str] = ()) -> Source | None:
        """Where to read the image's data; None if it has none yet. `preferred` stores are tried first, but none of
        another zone before those of this one. Raises BadRequest for an unknown store, Unavailable."""
        image = self._images.show(who, uuid)
        self._images.policy.require("download_image", who, image)
        self._check_active(who, image)
        if image["status"] in ("active", "deactivated") and not image["locations"]:
            raise DataUnavailable("the image's data are lost: no zone has a copy; ask an operator, or delete the image")
        if preferred:
            self._images.policy.require("download_from_store", who, image)
            chosen = [self._stores.choose(store) for store in preferred]
            order = sorted(image["locations"], key=lambda at: (*chosen, store_name(at)).index(store_name(at)))
            image = image | {"locations": order}
        return await self.open(image) if image["locations"] else None

    @staticmethod
    def _check_active(who: Identity, image: Image) -> None:
        if image["status"] == "deactivated" and not who.is_admin:
            raise Forbidden("The requested image has been deactivated. Image data download is forbidden.")

    async def open(self, image: Image) -> Source:
        """Where to read the data of an image: in this zone if possible, else through the cache. Raises Unavailable."""
        problem: Unavailable | None = None
        for location in self._in_this_zone(image):
            try:
                found = await self._find(location)
            except Unavailable as error:
                problem = error
                continue
            if found is not None:
                return self._source(image, found)
        if not image["locations"]:
            raise NotFound("the image has no data")
        try:
            return self._source(image, await self._cache.open(image["uuid"], image["locations"]))
        except Unavailable as error:
            zone = self._images.zone
            if problem is None and all(location["zone"] == zone for location in image["locations"]):
                message = f"the image's data are lost: zone {zone} no longer has them, and no other zone has a copy"
                raise DataUnavailable(message, cause=error) from None
            raise problem or error from None

    def _in_this_zone(self, image: Image) -> list[Location]:
        """The image's locations in this zone whose data are really the image's."""
        read = self._images.store.committed()
        here = [location for location in image["locations"] if location["zone"] == self._own.zone]
        return [location for location in here if owners.owns(read, image, location)]

    def _source(self, image: Image, found: Path | File | Fetch | RemoteData) -> Source:
        if isinstance(found, Path):
            found = File(found, self._cache.disk)
        return Source(image, file=found) if isinstance(found, File) else Source(image, fetch=found)

    async def _find(self, location: Location) -> File | RemoteData | None:
        store, key, size = location["store"], location["key"], location["size"]
        return await self._own.find_in(store, key, size) if is_key(key) else None

    async def _is_here(self, location: Location) -> bool:
        try:
            return await self._find(location) is not None
        except (OSError, GatewayError):
            return False

    async def remove_copy(self, request: Request, uuid: str, store: str) -> None:
        """Remove the image's data from one of its stores. They are deleted after the registry has removed the location.
        Raises Forbidden for the last copy."""
        images = self._images
        image = images.writable(images.store.read(), request.who, uuid, "delete_image_location")
        others = [location for location in self._in_this_zone(image) if store_name(location) != store]
        lost = [location["key"] for location in others if not await self._is_here(location)]
        with images.store.transaction() as txn:
            image = images.writable(txn, request.who, uuid, "delete_image_location")
            keys = [location["key"] for location in image["locations"] if store_name(location) == store]
            if not keys:
                raise NotFound(f"Image {uuid} has no data in store {store!r:.80}")
            others = [location for location in image["locations"] if location["key"] not in keys]
            if not any(location["status"] == "active" and location["key"] not in lost for location in others):
                raise Forbidden(f"Store {store} holds the only copy of image {uuid}: delete the image instead")
            position = images.append_update(txn, request, image, Changes(), remove_locations=keys, conditional=False)
        await images.settle(image, position, request)

    def by_reference(self, image: Image) -> list[dict[str, Any]]:
        """The locations of the data, for services that read them directly: URLs of files if they are in this zone."""
        here = self._in_this_zone(image)
        shown = [location for location in image["locations"] if location["zone"] != self._own.zone or location in here]
        return [{"url": self._url(location), "metadata": {"store": store_name(location)}} for location in shown]

    async def at(self, who: Identity, url: str) -> Source:
        """Where to read the data at one of the URLs of `by_reference`, in this zone. Raises Forbidden for clients that
        may not see such URLs, and BadRequest if no image that `who` sees has its data there."""
        key, read = url.rpartition("/")[2], self._images.store.read()
        uuid = owners.owner(read, key) if is_key(key) else None
        if uuid is not None:
            with suppress(NotFound):
                image = self._images.find(read, who, uuid)
                self._images.policy.require("fetch_image_location", who, image)
                self._check_active(who, image)
                if any(self._url(location) == url for location in self._in_this_zone(image)):
                    return await self.open(image)
        zone = self._own.zone
        raise BadRequest(
            f"no data store of zone {zone} has data at {url!r:.200}, and none refers to data elsewhere: upload them"
        )

    def _url(self, location: Location) -> str:
        own = location["zone"] == self._own.zone and is_key(location["key"])
        if own and (path := self._own.file(location["store"], location["key"])):
            return path.absolute().as_uri()
        return f"zonegw://{location['zone']}/{location['store']}/{location['key']}"

    def cached(self) -> dict[str, Any]:
        """Size of the data cache, for administrators."""
        return {"cached_bytes": self._cache.used_bytes}
