"""Many images at once, for gateways that fill their catalogues."""

from __future__ import annotations

import asyncio
from base64 import b64encode

import msgspec
import zstandard
from aiohttp import web

from raftreg.api.context import Context, number_parameter, refuse_unknown, wants_msgpack
from raftreg.protocol import wire
from raftreg.state import queries

# About half a megabyte when compressed: some seconds on a slow link.
BATCH_IMAGES_MAX = 2000
_BATCH_BYTES = 4 << 20
# Other requests wait for so many, about a millisecond.
_STEP_IMAGES = 50


class Bulk:
    """Handler of /registry/v1/copy."""

    def __init__(self, context: Context) -> None:
        self._context = context

    def routes(self) -> list[web.RouteDef]:
        return [web.get(f"{wire.PREFIX}/copy", self.copy, allow_head=False)]

    async def copy(self, request: web.Request) -> web.Response:
        """{"images", "unchanged", "next", "start"}: as a chunk of the bootstrap, but `images` is a list in msgpack,
        compressed with zstd. Of images without a change after the revision `since`, only the numbers are sent."""
        context = self._context
        refuse_unknown(request.query, ("after", "since"))
        after: int | None = number_parameter(request.query, "after") or 0
        since = number_parameter(request.query, "since") or 0
        start = f"{context.epoch}.{queries.revision(await context.view(request))}"
        rows: list[msgspec.Raw] = []
        unchanged: list[int] = []
        size = 0
        while after is not None and len(rows) + len(unchanged) < BATCH_IMAGES_MAX and size < _BATCH_BYTES:
            images, after = queries.state_chunk(context.reads.view(), after, _STEP_IMAGES)
            for image in images:
                if image["revision"] > since:
                    rows.append(msgspec.Raw(row := msgspec.msgpack.encode(image)))
                    size += len(row)
                else:
                    unchanged.append(image["number"])
            await asyncio.sleep(0)
        await context.view(request)  # refuses a zone that was retired meanwhile
        packed = await asyncio.to_thread(zstandard.compress, msgspec.msgpack.encode(rows), 1)
        encoded = packed if wants_msgpack(request) else b64encode(packed).decode()
        return context.answer(request, {"images": encoded, "unchanged": unchanged, "next": after, "start": start})
