"""Operator socket: a read-only search for active images whose data are empty or truncated."""

import time
from contextlib import aclosing
from functools import partial
from typing import Any

from aiohttp import web

from raftreg.listeners import time_slices
from zonegw.blobs.reader import Reader
from zonegw.data import completeness
from zonegw.database import schema
from zonegw.database.catalogue import Catalogue, key_of
from zonegw.database.store import Store
from zonegw.database.uuid_pages import uuids_after
from zonegw.errors import BadRequest, DataUnavailable, GatewayError, Unavailable
from zonegw.operators.app import json_response
from zonegw.records import Image

_PAGE_IMAGES = 256
_PAGE_S = 5.0
# The offset and magic bytes of each format that Nova's snapshots can have, except raw.
_MAGIC = {"qcow2": (0, b"QFI\xfb"), "vmdk": (0, b"KDMV"), "vhdx": (0, b"vhdxfile"), "vdi": (64, b"\x7f\x10\xda\xbe")}


class IncompleteHandlers:
    """Handler of /data/incomplete, which searches for active images with empty or truncated data."""

    def __init__(self, store: Store, catalogue: Catalogue, reader: Reader) -> None:
        self._store = store
        self._catalogue = catalogue
        self._reader = reader

    def routes(self) -> list[web.RouteDef]:
        return [web.get("/data/incomplete", self.page)]

    async def page(self, request: web.Request) -> web.Response:
        """Check one page of images for incomplete data, starting after the UUID in the query parameter `after`.

        The response lists images under "incomplete", "suspect" and "unreadable". It counts the images that were
        "checked", and those whose data are "elsewhere". "next" is the `after` for the next page, or null.
        """
        try:
            after = key_of(request.query["after"]) if "after" in request.query else None
        except ValueError:
            raise BadRequest(
                f"the query parameter after must be the UUID of an image, not {request.query['after']!r:.60}"
            ) from None
        read = self._store.committed()
        deadline = time.monotonic() + _PAGE_S
        if self._catalogue.position(read) is None:
            raise Unavailable("this gateway has not copied the catalogue yet; try again when `zonegw status` is online")
        page: dict[str, Any] = {"incomplete": [], "suspect": [], "unreadable": [], "checked": 0, "elsewhere": 0}
        page["next"] = None
        for uuid in uuids_after(read, (schema.CATALOGUE, schema.OVERLAY), after, _PAGE_IMAGES):
            page["next"] = uuid
            image = self._catalogue.get(self._store.committed(), uuid)
            if image is not None and image["status"] in ("active", "deactivated"):
                await self._check(image, page)
            if time.monotonic() > deadline:
                break
            if time_slices.is_over():
                await time_slices.give_way()
        return json_response(page)

    async def _check(self, image: Image, page: dict[str, Any]) -> None:
        size = image["size"]
        is_snapshot = completeness.is_snapshot(image)
        find = partial(self._catalogue.get, self._store.committed())
        is_empty = completeness.is_wrongly_empty(image, size)
        why = completeness.EMPTY if is_empty else completeness.impossible_disk(image, size or 0, find)
        if size != 0 and is_snapshot and not any(location["status"] == "active" for location in image["locations"]):
            page["unreadable"].append(_row(image, "no zone has its data; see `raftreg image lost`"))
            return
        if size and is_snapshot and image["container_format"] == "bare" and image["disk_format"] in _MAGIC:
            if not self._reader.in_this_zone(image):
                page["elsewhere"] += 1
                return
            try:
                why = await self._find_format_mismatch(image)
            except GatewayError as error:
                page["unreadable"].append(_row(image, str(error)))
                return
        page["checked"] += 1
        if why:
            verdict = "suspect" if size and image["disk_format"] == "raw" else "incomplete"
            page[verdict].append(_row(image, why))

    async def _find_format_mismatch(self, image: Image) -> str | None:
        offset, magic = _MAGIC[str(image["disk_format"])]
        if (data := await self._reader.open_in_zone(image)) is None:
            raise DataUnavailable("its data can't be read now")
        async with aclosing(data.read(0, min(data.size, offset + len(magic)), offset + len(magic))) as pieces:
            head = b"".join([piece async for piece in pieces])
        return None if head[offset:] == magic else f"its data don't begin with a {image['disk_format']} header"


def _row(image: Image, why: str) -> dict[str, Any]:
    properties = image["properties"]
    return {
        "image": image["uuid"],
        "name": image["name"],
        "owner": image["owner"],
        "size": image["size"],
        "created_us": image["created_at"],
        "zone": image["home_zone"],
        "type": properties.get("image_type"),
        "server": properties.get("instance_uuid"),
        "why": why,
    }
