"""Images API v1, which names images by their numbers.

An image without a number is invisible in this API. The UUID is shown as a property that clients can't set.
"""

from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, replace
from functools import partial, wraps
from typing import Any
from uuid import uuid4

import orjson
from aiohttp import web
from aiohttp.typedefs import Handler

from zonegw.api import v1_headers, v1_query
from zonegw.api.cached_pages import CachedPages, RenderedPage
from zonegw.api.context import (
    OCTETS,
    caller,
    client_tokens,
    content_type,
    encode_image_list,
    identity,
    json_body,
    json_response,
)
from zonegw.api.data_transfer import Downloads, admitted_callback, has_data, note_retry_headers, receive_upload
from zonegw.api.v1_headers import Meta
from zonegw.blobs.steps import Body, in_steps
from zonegw.config.limits import Limits
from zonegw.data.image_data import ImageData
from zonegw.data.store_names import StoreNames
from zonegw.data.upload_steps import NewImage, Upload
from zonegw.database.id_pool import NUMBER_MAX
from zonegw.errors import BadRequest, Conflict, NotFound, OutcomeUnknown
from zonegw.images.images import Images
from zonegw.images.members import Members
from zonegw.images.pages import read_full_page
from zonegw.key_manager.encryption_keys import EncryptionKeys
from zonegw.metrics import GatewayMetrics
from zonegw.records import Image

VERSIONS = ("v1.1", "v1.0")
# The pattern excludes the list `/v1/images/detail`, where methods other than GET must get 405.
_IMAGE = "/v1/images/{id:(?!detail$)[^/]+}"
_MEMBER = _IMAGE + "/members/{member:[^/]+}"


@dataclass(slots=True)
class ImagesV1:
    """Handlers of the Images API v1."""

    images: Images
    data: ImageData
    members: Members
    limits: Limits
    stores: StoreNames
    downloads: Downloads
    metrics: GatewayMetrics
    pages: CachedPages
    encryption_keys: EncryptionKeys

    def routes(self) -> list[web.RouteDef]:
        counted = self._counted
        return [
            web.get("/v1/", counted(self.index), allow_head=False),
            web.get("/v1/images", counted(self.index), allow_head=False),
            web.post("/v1/images", counted(self.create)),
            web.get("/v1/images/detail", counted(self.detail), allow_head=False),
            web.head(_IMAGE, counted(self.head)),
            web.get(_IMAGE, counted(self.download), allow_head=False),
            web.put(_IMAGE, counted(self.update)),
            web.delete(_IMAGE, counted(self.delete)),
            web.get(_IMAGE + "/members", counted(self.list_members), allow_head=False),
            web.put(_IMAGE + "/members", counted(self.replace_members)),
            web.put(_MEMBER, counted(self.put_member)),
            web.delete(_MEMBER, counted(self.remove_member)),
            web.get("/v1/shared-images/{member:[^/]+}", counted(self.shared_images), allow_head=False),
        ]

    def _counted(self, handler: Handler) -> Handler:
        @wraps(handler)
        async def counted(request: web.Request) -> web.StreamResponse:
            self.metrics.count_v1(request.headers.get("User-Agent", ""), self.limits.v1_user_agents_max)
            return await handler(request)

        return counted

    # Lists.

    async def index(self, request: web.Request) -> web.StreamResponse:
        return await self.pages.respond_with_list(request, partial(self._page, v1_headers.summary))

    async def detail(self, request: web.Request) -> web.StreamResponse:
        return await self.pages.respond_with_list(request, partial(self._page, v1_headers.document))

    async def _page(self, render: Callable[[Image], dict[str, Any]], request: web.Request) -> RenderedPage:
        query = v1_query.parse(self.images.catalogue_query(request.query.items()), identity(request), self.limits)
        page = await read_full_page(self.images, identity(request), query)
        images = [*map(self.images.with_local_ids, page)]
        pieces = await encode_image_list(lambda image: orjson.dumps(render(image)), images)
        return pieces, True

    # One image.

    async def head(self, request: web.Request) -> web.StreamResponse:
        image = await self._image(request)
        return web.Response(headers=self._headers(image))

    async def download(self, request: web.Request) -> web.StreamResponse:
        image = await self._image(request)
        source = partial(self.data.open_download, identity(request), image["uuid"])
        if (response := await self.downloads.send(request, source, self._data_headers)) is None:
            raise NotFound(f"Image {image['number']} has no data: its status is {image['status']}")
        return response

    @in_steps(Body.DATA_OR_NONE)
    async def create(self, request: web.Request) -> web.StreamResponse:
        meta = self._meta(request)
        attributes, properties = v1_headers.new_image(meta)
        properties = self.images.certificate_ids.to_catalogue(properties)
        body = await self._body(request)
        if body is None:
            image = await self.images.create(caller(request), None, attributes, properties, [], numbered=True)
        else:
            size = _announced_size(request, meta)
            new = NewImage(attributes, properties)
            upload = Upload(caller(request), str(uuid4()), size, meta.checksum, meta.store, new=new)
            image = await self._upload(request, upload, body, lambda: None)  # a retry creates another image
        return self._image_response(image, status=201)

    @in_steps(Body.DATA_OR_NONE)
    async def update(self, request: web.Request) -> web.StreamResponse:
        image = await self._image(request)
        meta = self._meta(request)
        purge = request.headers.get("x-glance-registry-purge-props", "true").lower() in v1_headers.TRUE_WORDS
        changes = v1_headers.changes(meta, self.images.certificate_ids.to_local(image), purge=purge)
        changes = replace(changes, set=self.images.certificate_ids.update_to_catalogue(changes.set, image))
        body = await self._body(request)
        if body is not None and image["status"] not in ("queued", "saving"):
            raise Conflict("Cannot upload to an unqueued image")
        if body is None:
            return self._image_response(await self.images.update(caller(request), image["uuid"], changes))
        size = _announced_size(request, meta)
        upload = Upload(caller(request), image["uuid"], size, meta.checksum, meta.store, changes)
        upload.is_measured = meta.size is not None
        note_retry_headers(request, upload)
        return self._image_response(await self._upload(request, upload, body, admitted_callback(request)))

    async def _upload(
        self, request: web.Request, upload: Upload, body: AsyncIterator[bytes], on_admitted: Callable[[], None]
    ) -> Image:
        image = await self.data.upload(upload, body, on_admitted, client_tokens(request))
        if image is None:
            raise OutcomeUnknown("the upload completed, but the image was deleted before the gateway could respond")
        return image

    async def delete(self, request: web.Request) -> web.StreamResponse:
        image = await self._image(request)
        await self.encryption_keys.delete_image(caller(request), image["uuid"], client_tokens(request))
        return web.Response()

    async def _image(self, request: web.Request) -> Image:
        text = request.match_info["id"]
        if not (text.isascii() and text.isdigit()) or len(text) > 18 or int(text) > NUMBER_MAX:
            raise NotFound(f"No image found with ID {text}")
        return self.images.show_numbered(identity(request), int(text))

    def _meta(self, request: web.Request) -> Meta:
        meta = v1_headers.from_headers(request.headers.items())
        if meta.source is not None:
            raise BadRequest(f"{meta.source} is not supported: send the data in the body, or use the Images API v2")
        self.stores.choose(meta.store)  # an unknown store is refused without data too
        meta.attributes = self.images.projects.to_catalogue(meta.attributes)
        return meta

    def _headers(self, image: Image) -> dict[str, str]:
        return v1_headers.to_headers(self.images.with_local_ids(image)) | _location_and_etag(image)

    def _data_headers(self, image: Image) -> dict[str, str]:
        return self._headers(image) | {"Content-Type": OCTETS}

    def _image_response(self, image: Image, *, status: int = 200) -> web.Response:
        shown = v1_headers.document(self.images.with_local_ids(image))
        return json_response({"image": shown}, status=status, headers=_location_and_etag(image))

    async def _body(self, request: web.Request) -> AsyncIterator[bytes] | None:
        """Return the request's image data as a stream, or None if the body is empty. Raises BadRequest for a wrong
        Content-Type.
        """
        if not await has_data(request, self.limits):
            return None
        if content_type(request) != OCTETS:
            raise BadRequest(f"send image data as {OCTETS}, not {content_type(request)}")
        return receive_upload(request, self.limits)

    # Members.

    def _member(self, request: web.Request) -> str:
        return self.images.projects.inward(request.match_info["member"])

    async def list_members(self, request: web.Request) -> web.StreamResponse:
        image = await self._image(request)
        may_see = self.images.policy.allows("get_members", identity(request), image)
        members = await self.members.list_visible(identity(request), image["uuid"]) if may_see else []
        outward = self.images.projects.outward
        return json_response(
            {
                "members": [
                    {"member_id": outward(member["member_id"]), "can_share": member["can_share"]} for member in members
                ]
            }
        )

    async def replace_members(self, request: web.Request) -> web.StreamResponse:
        image = await self._image(request)
        wanted = _memberships(await json_body(request, self.limits, any_type=True))
        wanted = {self.images.projects.inward(project): can_share for project, can_share in wanted.items()}
        await self.members.replace(caller(request), image["uuid"], wanted)
        return web.Response(status=204)

    async def put_member(self, request: web.Request) -> web.StreamResponse:
        image = await self._image(request)
        body = await json_body(request, self.limits, any_type=True) if request.body_exists else {}
        member = _object(body).get("member", {})
        await self.members.put(caller(request), image["uuid"], self._member(request), _can_share(member))
        return web.Response(status=204)

    async def remove_member(self, request: web.Request) -> web.StreamResponse:
        image = await self._image(request)
        await self.members.remove(caller(request), image["uuid"], self._member(request))
        return web.Response(status=204)

    async def shared_images(self, request: web.Request) -> web.StreamResponse:
        shares = await self.members.shared_with(identity(request), self._member(request))
        return json_response(
            {"shared_images": [{"image_id": number, "can_share": can_share} for number, can_share in shares]}
        )


def _location_and_etag(image: Image) -> dict[str, str]:
    headers = {"Location": f"/v1/images/{image['number']}"}
    return headers | {"ETag": image["checksum"]} if image["checksum"] else headers


def _announced_size(request: web.Request, meta: Meta) -> int | None:
    return request.content_length if meta.size is None else meta.size


def _memberships(body: Any) -> dict[str, bool]:
    """Parse the body of a request that replaces all members of an image into {project: can_share}. Raises
    BadRequest.
    """
    rows = _object(body).get("memberships")
    if not isinstance(rows, list) or not all(isinstance(_object(row).get("member_id"), str) for row in rows):
        raise BadRequest('the body must be {"memberships": [{"member_id": PROJECT, "can_share": false}, ...]}')
    return {row["member_id"]: bool(_can_share(row)) for row in rows}


def _can_share(member: Any) -> bool | None:
    value = _object(member).get("can_share")
    if not isinstance(value, bool | None):
        raise BadRequest(f"can_share must be true or false, not {value!r:.60}")
    return value


def _object(value: Any) -> dict[str, Any]:
    if not isinstance(value, dict):
        raise BadRequest("the body, and each member or membership in it, must be a JSON object")
    return value
