"""Images API v2: staging, import, stores and quotas."""

import re
from dataclasses import dataclass
from typing import Any

from aiohttp import web

from raftreg.listeners.request_log import note_effect
from zonegw.api.context import OCTETS, caller, client_tokens, content_type, identity, json_body, json_response
from zonegw.api.data_transfer import STORE_HEADER, admitted_callback, parse_upload, receive_upload
from zonegw.blobs.steps import Body, in_steps
from zonegw.config.imports import GLANCE_DIRECT, LOCATION, WEB_DOWNLOAD
from zonegw.config.limits import Limits
from zonegw.data.image_data import ImageData
from zonegw.data.store_names import StoreNames
from zonegw.errors import BadRequest, NotFound, UnsupportedMediaType
from zonegw.images.images import Images
from zonegw.images.reads import is_uuid
from zonegw.imports.imports import ImportRequest, Imports

SHA512 = re.compile(r"[0-9a-fA-F]{128}")
RBD = "rbd://"


@dataclass(slots=True)
class ImportV2:
    """Handlers for staging and importing image data, for Glance stores, and for quota usage."""

    images: Images
    data: ImageData
    imports: Imports
    stores: StoreNames
    limits: Limits

    def routes(self) -> list[web.RouteDef]:
        return [
            web.put("/v2/images/{id}/stage", self.stage),
            web.post("/v2/images/{id}/import", self.start),
            web.post("/v2/images/{id}/locations", self.add_location),
            web.get("/v2/info/import", self.methods, allow_head=False),
            web.get("/v2/info/stores", self.list_stores, allow_head=False),
            web.get("/v2/info/stores/detail", self.detail_stores, allow_head=False),
            web.get("/v2/info/usage", self.usage, allow_head=False),
            web.delete("/v2/stores/{store}/{id}", self.remove_copy),
        ]

    def headers(self) -> dict[str, str]:
        """Return the headers that list the stores and import methods in the response to an image's creation."""
        headers = {"OpenStack-image-store-ids": self.stores.header()}
        if self.imports.methods:
            headers["OpenStack-image-import-methods"] = ",".join(self.imports.methods)
        return headers

    # Import.

    @in_steps(Body.DATA)
    async def stage(self, request: web.Request) -> web.Response:
        if GLANCE_DIRECT not in self.imports.methods:
            raise NotFound(f"'{GLANCE_DIRECT}' method is not available at this site.")
        if content_type(request) != OCTETS:
            raise UnsupportedMediaType(f"send image data as {OCTETS}, not {content_type(request)}")
        upload = parse_upload(request, is_staged=True)
        await self.data.upload(upload, receive_upload(request, self.limits), admitted_callback(request))
        return web.Response(status=204)

    @in_steps(Body.JSON)
    async def start(self, request: web.Request) -> web.Response:
        wanted = parse_import(await json_body(request, self.limits), request.headers.get(STORE_HEADER))
        await self.imports.start(caller(request), request.match_info["id"], wanted, client_tokens(request))
        return web.Response(status=202)

    @in_steps(Body.JSON)
    async def add_location(self, request: web.Request) -> web.Response:
        """Attach the data at a URL to an image. A snapshot that Nova has made in Ceph (`rbd://`) is used in place;
        other data are imported as a copy.
        """
        wanted = parse_location(await json_body(request, self.limits))
        uuid = request.match_info["id"]
        if wanted.uri and wanted.uri.startswith(RBD):
            before = self.images.catalogue.get(self.images.store.committed(), uuid) if is_uuid(uuid) else None
            await self.data.adopt_snapshot(caller(request), uuid, wanted.uri, wanted.sha512, client_tokens(request))
            note_effect(has_changed=before is None or before["status"] != "active")  # Nova may repeat the request
        else:
            await self.imports.start(caller(request), uuid, wanted, client_tokens(request))
        return web.Response(status=202)

    async def methods(self, request: web.Request) -> web.Response:
        methods = {"description": "Import methods available.", "type": "array", "value": list(self.imports.methods)}
        return json_response({"import-methods": methods})

    # Stores.

    async def list_stores(self, request: web.Request) -> web.Response:
        reachable = await self.stores.reachable()
        return json_response({"stores": [self._store(name, is_reachable) for name, is_reachable in reachable.items()]})

    def _store(self, name: str, reachable: bool) -> dict[str, Any]:
        zone, store = self.stores.target(name)
        description = f"image data of zone {zone}" + (f", store {store}" if name != zone else "")
        row = {"id": name, "description": description, "reachable": str(reachable).lower()}
        return row | ({"default": "true"} if name == self.stores.default else {})

    async def detail_stores(self, request: web.Request) -> web.Response:
        self.images.policy.require("stores_info_detail", identity(request))
        rows = [
            self._store(name, is_reachable)
            | {"type": self.stores.kind(name), "weight": 0, "properties": await self._properties(name)}
            for name, is_reachable in (await self.stores.reachable()).items()
        ]
        return json_response({"stores": rows})

    async def _properties(self, name: str) -> dict[str, Any]:
        return await self.stores.properties(name) | (self.data.cached() if name == self.stores.default else {})

    async def usage(self, request: web.Request) -> web.Response:
        rows = self.images.quotas.table(identity(request).project)
        return json_response({"usage": {name: {"limit": bound, "usage": used} for name, (bound, used) in rows.items()}})

    async def remove_copy(self, request: web.Request) -> web.Response:
        await self.data.remove_copy(caller(request), request.match_info["id"], request.match_info["store"])
        return web.Response(status=204)


def parse_import(body: Any, store: str | None) -> ImportRequest:
    """Parse the body of an import request. `store` is the value of the header X-Image-Meta-Store, which applies if the
    body chooses no stores. Raises BadRequest.
    """
    method = body.get("method") if isinstance(body, dict) else None
    name = method.get("name") if isinstance(method, dict) else None
    if not isinstance(name, str) or not isinstance(method, dict):
        raise BadRequest("Import request requires a 'method' field with a 'name'.")
    uri = None if method.get("uri") == "" else method.get("uri")  # some clients always send it
    if not isinstance(uri, str | None) or (uri is not None) != (name == WEB_DOWNLOAD):
        raise BadRequest(f"The method {WEB_DOWNLOAD} requires a 'uri'; other methods don't accept one")
    stores = _stores(body, store)
    return ImportRequest(
        name,
        uri,
        stores,
        all_stores=_boolean(body, "all_stores", default=False),
        must_succeed=_boolean(body, "all_stores_must_succeed", default=True),
    )


def parse_location(body: Any) -> ImportRequest:
    """Parse the body of a request that adds a location to an image. Raises BadRequest."""
    url = body.get("url") if isinstance(body, dict) else None
    if not isinstance(url, str) or not isinstance(body, dict):
        raise BadRequest('the body must be {"url": URL}, and can have "validation_data"')
    validation = body.get("validation_data") or {}
    digest = validation.get("os_hash_value") if isinstance(validation, dict) else None
    if not validation or (isinstance(validation, dict) and not any(validation.values())):
        return ImportRequest(LOCATION, url)
    if (
        not isinstance(digest, str)
        or not SHA512.fullmatch(digest)
        or validation.get("os_hash_algo", "sha512") != "sha512"
    ):
        raise BadRequest('validation_data must be {"os_hash_algo": "sha512", "os_hash_value": DIGEST in hexadecimal}')
    return ImportRequest(LOCATION, url, sha512=digest.lower())


def snapshot_in_patch(body: Any) -> ImportRequest | None:
    """Return the Ceph location that a PATCH body adds, which is how older Nova releases register a snapshot.

    Returns None for any other PATCH. Raises BadRequest.
    """
    match body:
        case [{"op": "add", "path": "/locations/-" | "/locations/0", "value": {"url": str(url)} as value}]:
            return parse_location(value) if url.startswith(RBD) else None
    return None


def _stores(body: dict[str, Any], header: str | None) -> tuple[str, ...]:
    stores = body.get("stores")
    if stores in (None, [], ""):
        return (header,) if header and not body.get("all_stores") else ()
    if body.get("all_stores"):
        raise BadRequest("'stores' and 'all_stores' can't be used together: leave one out")
    if not isinstance(stores, list) or not all(isinstance(store, str) for store in stores):
        raise BadRequest("'stores' must be a list of store IDs")
    return tuple(stores)


def _boolean(body: dict[str, Any], name: str, *, default: bool) -> bool:
    value = body.get(name, default)
    if not isinstance(value, bool):
        raise BadRequest(f"'{name}' must be true or false")
    return value
