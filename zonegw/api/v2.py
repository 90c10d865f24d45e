"""Images API v2: images and their data."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any
from urllib.parse import urlencode

import orjson
from aiohttp import web

from raftreg.listeners.request_log import note, note_effect
from zonegw.access.identity import Identity
from zonegw.api.cached_pages import CachedPages, RenderedPage
from zonegw.api.context import (
    OCTETS,
    Links,
    caller,
    client_tokens,
    content_type,
    encode_image_list,
    encoded_response,
    identity,
    json_body,
    json_response,
)
from zonegw.api.data_transfer import (
    STORE_HEADER,
    Downloads,
    admitted_callback,
    parse_upload,
    receive_upload,
)
from zonegw.api.schema import IMPORT_STATE, present
from zonegw.api.v2_import import snapshot_in_patch
from zonegw.api.v2_patch import PATCH_V21, parse_create, parse_patch
from zonegw.blobs.steps import Body, in_steps
from zonegw.config.limits import Limits
from zonegw.data.image_data import ImageData
from zonegw.data.store_names import StoreNames
from zonegw.database.image_cache import encode_cached
from zonegw.errors import DataDiscarded, NotFound, UnsupportedMediaType
from zonegw.images.images import Images
from zonegw.images.pages import read_page
from zonegw.images.query import parse_query
from zonegw.key_manager.encryption_keys import EncryptionKeys
from zonegw.records import Image

# If this request header is "all", images include the attributes that Glance lacks.
ATTRIBUTES_HEADER = "X-Zonegw-Attributes"
# The attributes that list stores.
_STORE_ATTRIBUTES = ("stores", *IMPORT_STATE)


@dataclass(slots=True)
class ImagesV2:
    """Handlers of the Images API v2."""

    images: Images
    data: ImageData
    limits: Limits
    links: Links
    downloads: Downloads
    # Returns the headers that list import methods and stores, for the response to a create.
    import_headers: Callable[[], dict[str, str]]
    show_locations: bool
    pages: CachedPages
    stores: StoreNames
    encryption_keys: EncryptionKeys

    def routes(self) -> list[web.RouteDef]:
        return [
            web.get("/v2/images", self.list, allow_head=False),
            web.post("/v2/images", self.create),
            web.get("/v2/images/{id}", self.show, allow_head=False),
            web.patch("/v2/images/{id}", self.update),
            web.delete("/v2/images/{id}", self.delete),
            web.get("/v2/images/{id}/file", self.download, allow_head=False),
            web.put("/v2/images/{id}/file", self.upload),
            web.get("/v2/images/{id}/locations", self.locations, allow_head=False),
        ]

    # Metadata.

    async def list(self, request: web.Request) -> web.StreamResponse:
        return await self.pages.respond_with_list(
            request, self._page, variant=request.headers.get(ATTRIBUTES_HEADER) == "all"
        )

    async def _page(self, request: web.Request) -> RenderedPage:
        who = identity(request)
        query = parse_query(self.images.catalogue_query(request.query.items()), self.limits)
        pairs = [(name, value) for name, value in request.query.items() if name != "marker"]
        others = {"first": _link(pairs), "schema": "/v2/schemas/images"}
        page = await read_page(self.images, who, query)
        if page.next_marker is not None:
            others["next"] = f"{others['first']}{'&' if pairs else '?'}marker={page.next_marker}"
        pieces = await encode_image_list(self._encoder(request), page.images, **others)
        return pieces, self._may_cache(who, page.images)

    def _may_cache(self, who: Identity, images: Sequence[Image]) -> bool:
        """Return whether a response with these images may be cached.

        It may not if it could show locations, because their URLs come from the data stores and not from the database.
        """
        may_see_locations = self.show_locations or who.is_service
        return not (may_see_locations and any(image["locations"] for image in images))

    async def create(self, request: web.Request) -> web.Response:
        uuid, attributes, properties, tags = parse_create(await json_body(request, self.limits), self.limits)
        attributes = self.images.projects.to_catalogue(attributes)
        properties = self.images.certificate_ids.to_catalogue(properties)
        image = await self.images.create(caller(request), uuid, attributes, properties, tags)
        headers = {"Location": f"{self.links.base(request)}/v2/images/{image['uuid']}", **self.import_headers()}
        return encoded_response(self._encoder(request)(image), status=201, headers=headers)

    async def show(self, request: web.Request) -> web.Response:
        return self.pages.respond_with_image(
            request, self._render_image, variant=request.headers.get(ATTRIBUTES_HEADER) == "all"
        )

    def _render_image(self, request: web.Request) -> RenderedPage:
        who = identity(request)
        image = self.images.show(who, request.match_info["id"])
        return [self._encoder(request, with_aliases=True)(image)], self._may_cache(who, [image])

    async def update(self, request: web.Request) -> web.Response:
        uuid = request.match_info["id"]
        current = self.images.show(identity(request), uuid)
        body = await json_body(request, self.limits, any_type=True)
        added = snapshot_in_patch(body) if content_type(request) == PATCH_V21 else None
        if added:
            if "set_image_location" in self.images.policy.rules.written:  # Glance's rule for this form of the request
                self.images.policy.require("set_image_location", identity(request), current)
            await self.data.adopt_snapshot(caller(request), uuid, str(added.uri), added.sha512, within_write=True)
            note_effect(has_changed=current["status"] != "active")  # Nova may repeat the request
            return encoded_response(self._encoder(request)(self.images.show_written(identity(request), current)))
        changes = parse_patch(content_type(request), body, current, self.limits)
        changes = replace(changes, set=self.images.projects.to_catalogue(changes.set))
        changes = replace(changes, set=self.images.certificate_ids.update_to_catalogue(changes.set, current))
        image = await self.images.update(caller(request), current["uuid"], changes)
        return encoded_response(self._encoder(request)(image))

    def _encoder(self, request: web.Request, with_aliases: bool = False) -> Callable[[Image], bytes]:
        """Return a function that encodes an image as JSON for this request, with its data locations if the client may
        see them.

        For services, and for all clients with `show_locations`, `with_aliases` adds the stores' aliases to the lists of
        stores. Nova needs them when it polls an image to wait for a copy.
        """
        who = identity(request)
        may_see_locations = self.show_locations or who.is_service
        plain_in = None if request.headers.get(ATTRIBUTES_HEADER) == "all" else self.images.zone

        def encode(image: Image) -> bytes:
            is_located = may_see_locations and image["locations"]
            locations = self._shown_locations(who, image) if is_located else ()
            if not (locations or (is_located and with_aliases)):
                return encode_cached(self.images.with_local_ids(image), _without_locations, plain_in)
            shown = present(self.images.with_local_ids(image), plain_in)
            if locations:
                shown |= {"locations": locations, "direct_url": locations[0]["url"]}
            if with_aliases:
                shown |= {name: self.stores.with_aliases(shown[name]) for name in _STORE_ATTRIBUTES if name in shown}
            return orjson.dumps(shown)

        return encode

    def _shown_locations(self, who: Identity, image: Image) -> Sequence[dict[str, Any]]:
        """Return the data locations of `image` that the client may see.

        Services get the Ceph locations, for cloning. But Nova may send only the user's token, even for other projects'
        images. So with `show_locations`, users who may see their own images' locations get those Ceph locations too.
        """
        allows = partial(self.images.policy.allows, "get_image_location", who)
        if self.show_locations and allows(image):
            return self.data.location_urls(image)
        may_clone = who.is_service or (self.show_locations and allows(image | {"owner": who.project}))
        return self.data.cloneable(who, image) if may_clone else ()

    async def locations(self, request: web.Request) -> web.Response:
        """Respond with an image's data locations, for services that read the data directly. Cinder calls this whenever
        it creates a volume from an image.
        """
        try:
            image = self.images.find_bootable(identity(request), request.match_info["id"])
        except NotFound:  # it may be a retained copy that the caller can read
            image = self.images.show(identity(request), request.match_info["id"])
        self.images.policy.require("fetch_image_location", identity(request), image)
        return json_response(self.data.location_urls(image))

    async def delete(self, request: web.Request) -> web.Response:
        await self.encryption_keys.delete_image(caller(request), request.match_info["id"], client_tokens(request))
        return web.Response(status=204)

    # Data.

    @in_steps(Body.DATA)
    async def upload(self, request: web.Request) -> web.Response:
        if content_type(request) != OCTETS:
            raise UnsupportedMediaType(f"send image data as {OCTETS}, not {content_type(request)}")
        upload = parse_upload(request, store=request.headers.get(STORE_HEADER))
        body = receive_upload(request, self.limits)
        try:
            await self.data.upload(upload, body, admitted_callback(request), client_tokens(request))
        except DataDiscarded as error:
            note(request, outcome="refused", reason=str(error))
            return web.Response(status=202)
        return web.Response(status=204)

    async def download(self, request: web.Request) -> web.StreamResponse:
        preferred = [name.strip() for name in request.query.get("prefer", "").split(",") if name.strip()]
        source = partial(self.data.open_download, identity(request), request.match_info["id"], preferred)
        response = await self.downloads.send(request, source, _data_headers)
        return web.Response(status=204) if response is None else response


def _data_headers(image: Image) -> dict[str, str]:
    return {"Content-Type": OCTETS} | ({"Content-MD5": image["checksum"]} if image["checksum"] else {})


def _without_locations(image: Image, plain_in: str | None) -> bytes:
    return orjson.dumps(present(image, plain_in))


def _link(pairs: list[tuple[str, str]]) -> str:
    return f"/v2/images?{urlencode(pairs)}" if pairs else "/v2/images"
