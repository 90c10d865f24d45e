"""Upload and download of image data over HTTP, for both versions of the API."""

import binascii
from base64 import b64decode
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from functools import partial

from aiohttp import web

from raftreg.listeners.pace import incoming
from zonegw.api.context import caller, identity
from zonegw.api.data_response import send_data
from zonegw.api.file_response import SENT_BYTES
from zonegw.blobs.data import Data
from zonegw.config.limits import Limits
from zonegw.data.upload_steps import Upload
from zonegw.errors import BadRequest, DataUnavailable
from zonegw.fair_queue import FairQueue
from zonegw.notifications.reports import Reports
from zonegw.records import Image
from zonegw.stores.disk import DiskHangs

# Header that chooses the store for an upload.
STORE_HEADER = "X-Image-Meta-Store"
# Several pieces of each upload are on their way to disks and other gateways, and there are hundreds of uploads.
PIECE_BYTES = 256 << 10
_WHOLE_PIECE_MIN_BYTES = 96 << 10
# The size of the client's whole file.
SIZE_HEADER = "X-OpenStack-Image-Size"
# From a balancer that has seen an earlier attempt. A client can harm only itself with it.
REPEATED_HEADER = "X-Zonegw-Repeated"
_PROOFS = (SIZE_HEADER, "Content-MD5", "x-image-meta-size", "x-image-meta-checksum")
_IS_ADMITTED = web.RequestKey("is_admitted", bool)
_FIRST_PIECE = web.RequestKey("first_piece", bytes)


class Downloads:
    """Sends image data in answers, to at most `downloads_max` clients at a time."""

    def __init__(self, limits: Limits, reports: Reports | None = None) -> None:
        self._limits = limits
        self._reports = reports
        self._places = FairQueue(limits.downloads_max, "downloads (limits.downloads_max)")

    async def send(
        self,
        request: web.Request,
        find: Callable[[], Awaitable[tuple[Image, Data] | None]],
        headers_of: Callable[[Image], dict[str, str]],
    ) -> web.StreamResponse | None:
        """Answer with the data, which are looked for once a place is free; None if there are none. Raises Unavailable
        while too many downloads wait."""
        async with self._places.place(identity(request).project):
            for is_last in (False, True):
                if (found := await find()) is None:
                    break
                image, data = found
                try:
                    return await send_data(request, data, self._limits, headers_of(image))
                except DataUnavailable as error:  # the file may just have been evicted, or set aside
                    if is_last or data.file is None or isinstance(error, DiskHangs):
                        raise
                finally:
                    if self._reports and SENT_BYTES in request:
                        self._reports.sent(identity(request), image, request[SENT_BYTES])
        return None


async def has_data(request: web.Request, limits: Limits) -> bool:
    """Whether the body has a byte. glanceclient sends an empty one if it has no data. Raises what `received` does."""
    if _FIRST_PIECE not in request:
        request[_FIRST_PIECE] = await anext(received(request, limits), b"") if request.body_exists else b""
    return bool(request[_FIRST_PIECE])


async def received(request: web.Request, limits: Limits) -> AsyncIterator[bytes]:
    """The body in pieces. Raises BadRequest if the client sends too slowly."""
    idle_s = limits.upload_idle_max_s
    rate = limits.transfer_bytes_per_s_min
    request.content.set_read_chunk_size(limits.read_buffer_bytes)  # it is small while the upload waits
    if first := request.get(_FIRST_PIECE):
        yield first
    try:
        async for piece in incoming(partial(_next_piece, request), idle_s, rate):
            yield piece
    except TimeoutError:
        raise BadRequest(
            f"the upload was discarded: it may pause for {idle_s:g} s, and must send {rate} bytes per second on average"
        ) from None


def admission_of(request: web.Request) -> Callable[[], None]:
    """For `ImageData.upload`."""
    return partial(request.__setitem__, _IS_ADMITTED, True)


async def exhaust(request: web.Request, limits: Limits) -> None:
    """Before a refusal that clients repeat: read the body of an upload that the zone does not remember to its end.
    Nova's repetition is then empty, which any gateway refuses. After an early answer it could be the rest of the file.

    Not for clients without a token, whose size would expose a rest, or that watch for early answers, as curl does."""
    headers = request.headers
    is_exempt = "Expect" in headers or any(headers.get(name, "0") != "0" for name in _PROOFS)
    if is_exempt or _IS_ADMITTED in request or "X-Auth-Token" not in headers or not request.body_exists:
        return
    left = limits.image_max_bytes
    with suppress(TimeoutError, web.RequestPayloadError):
        read = partial(_next_piece, request)
        async for piece in incoming(read, limits.refused_body_max_s, limits.transfer_bytes_per_s_min):
            if (left := left - len(piece)) < 0:
                return


async def _next_piece(request: web.Request) -> bytes:
    """Empty at the end. A body is taken as the socket gave it, without a copy, unless its chunks are small."""
    piece, ends_chunk = await request.content.readchunk()
    if ends_chunk and len(piece) < _WHOLE_PIECE_MIN_BYTES:
        return piece + await request.content.read(PIECE_BYTES)
    return piece


def upload_of(request: web.Request, *, store: str | None = None, is_staged: bool = False) -> Upload:
    """What a PUT of data in the Images API v2 asks for. Raises BadRequest."""
    uuid = request.match_info["id"].lower()
    size = announced_size(request)
    md5 = announced_md5(request)
    upload = Upload(caller(request), uuid, size, md5, store, is_staged=is_staged)
    upload.is_measured, upload.is_repeated = SIZE_HEADER in request.headers, REPEATED_HEADER in request.headers
    return upload


def announced_size(request: web.Request) -> int | None:
    """Size of the data according to the client. glanceclient and openstacksdk send it with a chunked body; 0 means that
    it is unknown."""
    text = request.headers.get(SIZE_HEADER)
    if text is None:
        return request.content_length
    if not (text.isascii() and text.isdigit()) or len(text) > 18:
        raise BadRequest(f"x-openstack-image-size must be a whole number, not {text!r:.60}")
    return int(text) or None


def announced_md5(request: web.Request) -> str | None:
    """md5 of the data according to the client, in hexadecimal. The header has it in base64, as HTTP specifies, or in
    hexadecimal, as Glance does."""
    text = request.headers.get("Content-MD5")
    if not text:
        return None
    try:
        digest = bytes.fromhex(text) if len(text) == 32 else b64decode(text, validate=True)
    except (ValueError, binascii.Error):
        digest = b""
    if len(digest) != 16:
        raise BadRequest(f"Content-MD5 must be an md5 in base64 or in hexadecimal, not {text!r:.60}")
    return digest.hex()
