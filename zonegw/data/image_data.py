"""Use cases on image data: upload, adoption, download, locations, removal of one of several copies.

An image becomes active only after its data are durable in their store (`zonegw.blobs.ingest`).
"""

from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import aclosing, suppress
from functools import partial
from typing import Any, cast

from zonegw.access.identity import Identity
from zonegw.blobs import keys
from zonegw.blobs.data import Data
from zonegw.blobs.ledger import owners
from zonegw.blobs.steps import Handlers
from zonegw.blobs.subsystem import Blobs
from zonegw.config.inspection import InspectionRules
from zonegw.data import adoption, completeness, root_disks
from zonegw.data.inspection import Inspection
from zonegw.data.store_names import StoreNames, store_name
from zonegw.data.upload_steps import BeginUpload, FinishUpload, NoteAttempt, Upload
from zonegw.database import prefetched, replicas, withdrawals
from zonegw.database.store import Txn
from zonegw.errors import BadRequest, Conflict, DataUnavailable, Forbidden, GatewayError, NotFound
from zonegw.images.images import Images
from zonegw.images.writes import Changes, Request
from zonegw.key_manager.barbican import ClientTokens
from zonegw.key_manager.signatures import Certificates, Verifier
from zonegw.records import Image, Location, Signature, UploadAttempt
from zonegw.stores.interface import is_key
from zonegw.stores.rbd import RbdStore


class ImageData:
    """The use cases that upload, adopt, download and remove the data of images."""

    def __init__(
        self, images: Images, blobs: Blobs, stores: StoreNames, inspection: InspectionRules, certificates: Certificates
    ) -> None:
        self.certificates = certificates
        self._images = images
        self._stores = stores
        self._inspection = inspection
        self._own = blobs.own_stores
        self._ingest = blobs.ingest
        self._reader = blobs.reader
        self._cache = blobs.cache
        self._ceph_stores = {store.name: store for store in self._own.remote() if isinstance(store, RbdStore)}

    async def upload(
        self,
        upload: Upload,
        body: AsyncIterator[bytes],
        on_admitted: Callable[[], None] = lambda: None,
        tokens: ClientTokens | None = None,
    ) -> Image | None:
        """Write `body` to a data store once a transfer slot is free, and then activate the image or stage the data.

        Returns the image as the client sees it, or None if it was deleted before a retry of the final step.
        `on_admitted` is called once the leader has recorded this attempt. The certificate of a signed image is read
        with `tokens`.
        """
        async with self._ingest.arrival() as arrival:
            wait_s = self._images.limits.upload_wait_max_s
            grant = await arrival.begin(BeginUpload(arrival.ticket, upload, wait_s, verifies_signature=True))
            image = grant.image
            earlier = grant.earlier
            key = arrival.ticket.key
            on_admitted()
            # Do this before taking a transfer slot, so that a slow Barbican doesn't block unsigned uploads.
            verifier = await self._verifier(upload.uuid, grant.signature, tokens) if grant.signature else None
            is_first = upload.may_be_truncated and verifier is None and (earlier is None or earlier.size == 0)
            async with self._ingest.transfers.places.slot(image["owner"]):
                if earlier is not None and earlier.head:
                    body = completeness.check_same_head(earlier, body)
                # Nova and Cinder never rewind, so a retry of theirs could match the fingerprint only by coincidence.
                elif is_first and upload.size is None and not upload.request.who.is_service:
                    body = await completeness.record_head(body, key, partial(self._note, upload))
                beginning = completeness.Beginning()
                body = beginning.watch(body) if upload.may_be_truncated else body
                inspection = None if upload.is_staged else self.inspection(image, is_volume=grant.is_volume)
                body = inspection.inspect_stream(body) if inspection else body
                root_check = root_disks.UploadCheck()
                body = root_check.watch(body) if grant.is_raw_root_disk else body
                body = verifier.hash_stream(body) if verifier else body
                try:
                    placed = await arrival.write(body, f"project {image['owner']}", upload.size, upload.md5)
                    if verifier:
                        await verifier.verify()
                except Exception as error:
                    # a truncated retry has no header at all
                    if is_first and inspection and inspection.has_refused_header:
                        await self._note(upload, UploadAttempt(key, size=0))
                    if self._images.events and not upload.is_staged:
                        self._images.events.upload_failed(upload.uuid, error)
                    raise
            if earlier is not None and not earlier.head:
                completeness.check_not_shorter(earlier, placed["size"])
            virtual_size = inspection.virtual_size(placed["size"]) if inspection else None
            finish = FinishUpload(arrival.ticket, upload, image, placed, virtual_size, root_check.refusal)
            finish.verifies_signature = True
            finish.verified = grant.signature
            if upload.may_be_truncated and verifier is None:
                may_be_packed = upload.is_staged or image["container_format"] != "bare"
                finish.may_lack_beginning = not beginning.has_header(image["disk_format"], may_be_packed=may_be_packed)
            return cast("Image | None", await arrival.finish(finish))

    async def _verifier(self, uuid: str, signature: Signature, tokens: ClientTokens | None) -> Verifier:
        return Verifier(uuid, await self.certificates.check_for(signature, tokens))

    async def _note(self, upload: Upload, attempt: UploadAttempt) -> None:
        with suppress(GatewayError):
            await self._ingest.ask(NoteAttempt(upload.uuid, attempt))

    def handlers(self) -> Handlers:
        return {adoption.Adopt: partial(adoption.adopt_at_leader, self._images)}

    async def adopt(
        self,
        request: Request,
        uuid: str,
        store: str,
        name: str,
        *,
        is_borrowed: bool,
        sha512: str | None = None,
        within_write: bool = False,
        tokens: ClientTokens | None = None,
    ) -> None:
        """Activate the image with the object `name`, which is already in a data store of this zone.

        The caller must be entitled to the object. A borrowed object still belongs to another service. Any other object
        is deleted with the image, so its name must be the image's UUID. `sha512` is the hash that the client announced.
        `within_write` means that the call is part of a write that is already running at the leader.
        """
        key = keys.adopted(name, is_borrowed=is_borrowed)
        chosen = self._own.chosen(store)
        if not is_borrowed and name != uuid:
            raise BadRequest(f"the data of image {uuid} must have that UUID as their name, not {name}")
        if not self._own.is_shared(store) or (size := await chosen.size(name)) is None:
            raise BadRequest(f"store {store} has no object {name} that all gateways of zone {self._own.zone} can read")
        location = Location(
            zone=self._own.zone, store=store, key=key, size=size, md5=None, sha512=sha512, status="active"
        )
        stored = Data.in_store(chosen, name, size)
        refusal = await root_disks.read_refusal(stored)
        step = adoption.Adopt(request, uuid, location, verifies_signature=True, nova_refusal=refusal)
        signature = await (adoption.adopt_at_leader(self._images, step) if within_write else self._ingest.ask(step))
        if signature is None:
            return
        if within_write:  # reading a whole disk would block a leadership transfer
            raise BadRequest("a PATCH can't add a location to a signed image: use POST /v2/images/ID/locations")
        verifier = await self._verifier(uuid, signature, tokens)
        async with aclosing(stored.whole(self._images.limits.data_chunk_bytes)) as data:
            await verifier.verify_all(data)
        step.verified = signature
        if await self._ingest.ask(step) is not None:
            raise Conflict("the image's signature was changed during its verification: add the location again")

    async def adopt_snapshot(
        self,
        request: Request,
        uuid: str,
        url: str,
        sha512: str | None,
        tokens: ClientTokens | None = None,
        *,
        within_write: bool = False,
    ) -> None:
        """Activate the image with the RBD image at `url`, which Nova has made of a server's disk, without copying it.

        Raises BadRequest, Forbidden, Unavailable, and the errors of `adopt`.
        """
        store, name = await self._resolve_rbd_url(url)
        if not request.who.is_service:
            raise Forbidden("only a service may add a location in Ceph: set send_service_user_token in nova.conf")
        await self.adopt(
            request,
            uuid.lower(),
            store,
            name,
            is_borrowed=False,
            sha512=sha512,
            within_write=within_write,
            tokens=tokens,
        )

    async def _resolve_rbd_url(self, url: str) -> tuple[str, str]:
        """Resolve an `rbd://` URL to the name of this zone's Ceph store and the name of the object in it.

        Raises BadRequest if no store matches, or DataUnavailable if a store could not be checked.
        """
        problem: GatewayError = BadRequest(
            f"zone {self._own.zone} has no store for the cluster and pool of {url!r:.200}: upload the data"
        )
        for store in self._ceph_stores.values():
            try:
                if name := await store.name_at(url):
                    return store.name, name
            except DataUnavailable as error:
                problem = error
        raise problem

    def inspection(self, image: Mapping[str, Any], *, is_volume: bool = False) -> Inspection:
        """Create an `Inspection` that checks uploaded data against this image's formats, with the zone's rules."""
        return Inspection(self._inspection, image, is_volume=is_volume)

    async def open_download(self, who: Identity, uuid: str, preferred: Sequence[str] = ()) -> tuple[Image, Data] | None:
        """Open the image's data for a download by `who`. Return the image and its data, or None if it has no data.

        The `preferred` stores are tried first, but this zone's stores always come before those of other zones. Raises
        NotFound, Forbidden, Unavailable, or BadRequest for an unknown store.
        """
        image = self._images.show(who, uuid)
        self._images.policy.require("download_image", who, image)
        self._check_active(who, image)
        has_source = self._reader.has_source(image)
        if image["status"] in ("active", "deactivated") and not has_source and "without_data" not in image:
            raise DataUnavailable("the image's data are lost: no zone has a copy; ask an operator, or delete the image")
        if preferred:
            self._images.policy.require("download_from_store", who, image)
            chosen = [self._stores.choose(store) for store in preferred]
            order = sorted(
                image["locations"], key=lambda location: (*chosen, store_name(location)).index(store_name(location))
            )
            image = image | {"locations": order}
        return (image, await self._reader.open(image)) if has_source else None

    @staticmethod
    def _check_active(who: Identity, image: Image) -> None:
        if image["status"] == "deactivated" and not who.is_admin:
            raise Forbidden("The requested image has been deactivated. Image data download is forbidden.")

    async def _is_here(self, location: Location) -> bool:
        try:
            return await self._reader.find(location) is not None
        except (OSError, GatewayError):
            return False

    async def remove_copy(self, request: Request, uuid: str, store: str, *, by_operator: bool = False) -> None:
        """Remove the image's copy from `store`. A permanent copy's data stay until the registry has confirmed.

        Raises Forbidden for the only usable or only permanent copy. A copy that a replication rule protects can be
        removed only with `by_operator`.
        """
        images = self._images
        store = self._stores.without_alias(store)

        def writable(txn: Txn) -> Image:
            found = images.find(txn, request.who, uuid)
            if by_operator and all(
                "prefetched" in location for location in found["locations"] if store_name(location) == store
            ):
                return found  # also during a partition
            return images.writable(txn, request.who, uuid, "delete_image_location")

        image = writable(images.store.read())
        others = [location for location in self._reader.in_this_zone(image) if store_name(location) != store]
        lost = [location["key"] for location in others if not await self._is_here(location)]
        with images.store.transaction() as txn:
            image = writable(txn)
            removed = [location["key"] for location in image["locations"] if store_name(location) == store]
            if not removed:
                raise NotFound(f"Image {uuid} has no data in store {store!r:.80}")
            zones = (location["zone"] for location in image["locations"] if location["key"] in removed)
            if not by_operator and any(replicas.is_protected(image, zone) for zone in zones):
                raise Forbidden(
                    f"A replication rule protects the copy in store {store}: only `zonegw data remove` in its zone "
                    "removes it"
                )
            others = [location for location in image["locations"] if location["key"] not in removed]
            if not any(location["status"] == "active" and location["key"] not in lost for location in others):
                raise Forbidden(f"No store but {store} has a usable copy of image {uuid}: delete the image instead")
            if not any(prefetched.is_permanent(image, location) for location in others):
                raise Forbidden(
                    f"Store {store} holds the only permanent copy of image {uuid}: first make a prefetched one "
                    "permanent, with copy-image in its zone"
                )
            position = images.append_update(txn, request, image, Changes(), remove_locations=removed, conditional=False)
        await images.settle(image, position, request)

    def location_urls(self, image: Image) -> list[dict[str, Any]]:
        """Return the image's locations as URLs, for services that read the stores directly.

        This zone's locations come first, starting with Ceph. Copies that this zone has marked corrupt are left out.
        """
        here = sorted(self._intact_locations(image), key=lambda location: location["store"] not in self._ceph_stores)
        return self._references(
            [*here, *(location for location in image["locations"] if location["zone"] != self._own.zone)]
        )

    def cloneable(self, who: Identity, image: Image) -> list[dict[str, Any]]:
        """Return the URLs of the image's copies in this zone's Ceph stores, from which Nova and Cinder can clone.

        The list is empty unless `who` may download the image, because a clone gives the same access.
        """
        if not self._ceph_stores or image["status"] != "active":
            return []
        if not self._images.policy.allows("download_image", who, image):
            return []
        return self._references(
            [location for location in self._intact_locations(image) if location["store"] in self._ceph_stores]
        )

    def _intact_locations(self, image: Image) -> list[Location]:
        """Return the image's locations in this zone that aren't marked corrupt.

        Corrupt copies must not be offered, because Nova and Cinder clone them without a hash check.
        """
        read = self._images.store.committed()
        return [
            location for location in self._reader.in_this_zone(image) if not owners.is_damaged(read, location["key"])
        ]

    def _references(self, locations: list[Location]) -> list[dict[str, Any]]:
        return [{"url": self._url(location), "metadata": {"store": store_name(location)}} for location in locations]

    async def open_url(self, who: Identity, url: str) -> Data:
        """Open the image data at a location URL of this zone, as `location_urls` returns it.

        Raises Forbidden if `who` may not see such URLs, or BadRequest if no image that `who` sees has its data there.
        """
        key = url.rpartition("/")[2]
        read = self._images.store.read()
        uuid = owners.owner(read, key) if is_key(key) else None
        if uuid is not None:
            with suppress(NotFound):
                image = self._images.find(read, who, uuid)
                self._images.policy.require("fetch_image_location", who, image)
                self._check_active(who, withdrawals.applied(read, image))
                if any(self._url(location) == url for location in self._reader.in_this_zone(image)):
                    return await self._reader.open(image)
        zone = self._own.zone
        raise BadRequest(
            f"no data store of zone {zone} has data at {url!r:.200}, and external locations are not supported: "
            "upload the data"
        )

    def _url(self, location: Location) -> str:
        own = location["zone"] == self._own.zone and keys.is_valid(location["key"])
        if own and (url := self._own.url(location["store"], location["key"])):
            return url
        return f"zonegw://{location['zone']}/{location['store']}/{location['key']}"

    def cached(self) -> dict[str, Any]:
        """Return the number of bytes in the data cache, as a JSON document for administrators."""
        return {"cached_bytes": self._cache.used_bytes}
