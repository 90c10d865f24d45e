"""Upload and download of image data over HTTP, for both versions of the API."""

import binascii
from base64 import b64decode
from collections.abc import AsyncIterator

from aiohttp import web

from raftreg.listeners.pace import incoming
from zonegw.api.context import identity
from zonegw.config.limits import Limits
from zonegw.data.file_response import send_file, send_stream
from zonegw.data.image_data import Source
from zonegw.errors import BadRequest
from zonegw.fair_queue import FairQueue

# Header that chooses the store for an upload.
STORE_HEADER = "X-Image-Meta-Store"


class Downloads:
    """Sends image data in answers, to at most `downloads_max` clients at a time."""

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self._places = FairQueue(limits.downloads_max, "downloads (limits.downloads_max)")

    async def send(self, request: web.Request, source: Source, headers: dict[str, str]) -> web.StreamResponse:
        """Answer with the data of `source`. Raises Unavailable while too many downloads wait."""
        async with self._places.place(identity(request).project):
            if source.file is not None:
                return await send_file(request, source.file, headers, self._limits)
            if source.fetch is None:
                raise AssertionError("a source has a file or a fetch")
            return await send_stream(request, source.fetch.size, headers, source.fetch.read, self._limits)


async def received(request: web.Request, limits: Limits) -> AsyncIterator[bytes]:
    """The body in pieces. Raises BadRequest if the client sends too slowly."""
    idle_s, rate = limits.upload_idle_max_s, limits.transfer_bytes_per_s_min
    try:
        async for piece in incoming(request.content.readany, idle_s, rate):
            yield piece
    except TimeoutError:
        raise BadRequest(
            f"the upload was discarded: it may pause for {idle_s:g} s, and must send {rate} bytes per second on average"
        ) from None


def announced_size(request: web.Request) -> int | None:
    """Size of the data according to the client. glanceclient and openstacksdk send it with a chunked body; 0 means that
    it is unknown."""
    text = request.headers.get("x-openstack-image-size")
    if text is None:
        return request.content_length
    if not (text.isascii() and text.isdigit()) or len(text) > 18:
        raise BadRequest(f"x-openstack-image-size must be a whole number, not {text!r:.60}")
    return int(text) or None


def announced_md5(request: web.Request) -> str | None:
    """md5 of the data according to the client, in hexadecimal. The header has it in base64, as HTTP specifies, or in
    hexadecimal, as Glance does."""
    text = request.headers.get("Content-MD5")
    if text is None:
        return None
    try:
        digest = bytes.fromhex(text) if len(text) == 32 else b64decode(text, validate=True)
    except (ValueError, binascii.Error):
        digest = b""
    if len(digest) != 16:
        raise BadRequest(f"Content-MD5 must be an md5 in base64 or in hexadecimal, not {text!r:.60}")
    return digest.hex()
