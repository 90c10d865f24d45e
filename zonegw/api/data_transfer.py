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
from zonegw.errors import BadRequest
from zonegw.fair_queue import FairQueue
from zonegw.notifications.reports import Reports
from zonegw.records import Image

# Header that chooses the store for an upload.
STORE_HEADER = "X-Image-Meta-Store"
# Pieces are small, because each of hundreds of uploads has several in flight to disks and other gateways.
PIECE_BYTES = 256 << 10
_WHOLE_PIECE_MIN_BYTES = 96 << 10
# The header in which a client announces the size of its whole file.
SIZE_HEADER = "X-OpenStack-Image-Size"
# The header with which a load balancer marks an upload as a retry. A client that forges it can harm only itself.
REPEATED_HEADER = "X-Zonegw-Repeated"
# Headers with a size or checksum, by which a truncated retry would be detected.
_INTEGRITY_HEADERS = (SIZE_HEADER, "Content-MD5", "x-image-meta-size", "x-image-meta-checksum")
_IS_ADMITTED = web.RequestKey("is_admitted", bool)
_FIRST_PIECE = web.RequestKey("first_piece", bytes)


class Downloads:
    """Sends image data to clients, with at most `limits.downloads_max` downloads at a time."""

    def __init__(self, limits: Limits, reports: Reports | None = None) -> None:
        self._limits = limits
        self._reports = reports
        self._slots = FairQueue(limits.downloads_max, "downloads (limits.downloads_max)")

    async def send(
        self,
        request: web.Request,
        find: Callable[[], Awaitable[tuple[Image, Data] | None]],
        headers_of: Callable[[Image], dict[str, str]],
    ) -> web.StreamResponse | None:
        """Wait for a download slot, look up the image data with `find`, and respond with them.

        Returns None if the image has no data. Raises Unavailable if too many downloads are waiting.
        """
        async with self._slots.slot(identity(request).project):
            if (found := await find()) is None:
                return None
            image, data = found
            try:
                return await send_data(request, data, self._limits, headers_of(image))
            finally:
                if self._reports and SENT_BYTES in request:
                    self._reports.record_download(identity(request), image, request[SENT_BYTES])


async def has_data(request: web.Request, limits: Limits) -> bool:
    """Return whether the request's body is non-empty; glanceclient sends an empty body if it has no data.

    The piece that this reads is kept for `receive_upload`. Raises BadRequest if the client sends too slowly.
    """
    if _FIRST_PIECE not in request:
        request[_FIRST_PIECE] = await anext(receive_upload(request, limits), b"") if request.body_exists else b""
    return bool(request[_FIRST_PIECE])


async def receive_upload(request: web.Request, limits: Limits) -> AsyncIterator[bytes]:
    """Yield an upload's body in pieces. Raises BadRequest if the client sends too slowly."""
    idle_s = limits.upload_idle_max_s
    rate = limits.transfer_bytes_per_s_min
    request.content.set_read_chunk_size(limits.read_buffer_bytes)  # the buffer is small while the upload waits
    if first := request.get(_FIRST_PIECE):
        yield first
    try:
        async for piece in incoming(partial(_next_piece, request), idle_s, rate):
            yield piece
    except TimeoutError:
        raise BadRequest(
            f"the upload was discarded because it was too slow: it may pause for {idle_s:g} s, "
            f"and must send {rate} bytes per second on average"
        ) from None


def admitted_callback(request: web.Request) -> Callable[[], None]:
    """Return the `on_admitted` callback for `ImageData.upload`. The callback notes in the request that the zone has
    recorded this upload attempt, so that `discard_refused_body` leaves the body unread.
    """
    return partial(request.__setitem__, _IS_ADMITTED, True)


async def discard_refused_body(request: web.Request, limits: Limits) -> None:
    """Read and discard the body of a refused upload, so that an automatic retry can't store a truncated image.

    Nova retries without rewinding its file. After an early response, it could upload only the remainder. After the
    whole body was read, its retry is empty, which a gateway can detect.

    Nothing is read if the zone has recorded the attempt, or if the client has sent no token, has announced a size or
    checksum that would reveal a truncation, or watches for early responses (`Expect`), as curl does.
    """
    headers = request.headers
    is_exempt = "Expect" in headers or any(headers.get(name, "0") != "0" for name in _INTEGRITY_HEADERS)
    if is_exempt or _IS_ADMITTED in request or "X-Auth-Token" not in headers or not request.body_exists:
        return
    remaining_bytes = limits.image_max_bytes
    with suppress(TimeoutError, web.RequestPayloadError):
        read = partial(_next_piece, request)
        async for piece in incoming(read, limits.refused_body_max_s, limits.transfer_bytes_per_s_min):
            remaining_bytes -= len(piece)
            if remaining_bytes < 0:
                return


async def _next_piece(request: web.Request) -> bytes:
    """Read the next piece of the request's body; return b"" at its end.

    Data are returned as the socket delivered them, without a copy, except that small HTTP chunks are joined.
    """
    piece, ends_chunk = await request.content.readchunk()
    if ends_chunk and len(piece) < _WHOLE_PIECE_MIN_BYTES:
        return piece + await request.content.read(PIECE_BYTES)
    return piece


def parse_upload(request: web.Request, *, store: str | None = None, is_staged: bool = False) -> Upload:
    """Build the `Upload` for a PUT of image data in the Images API v2. Raises BadRequest for invalid headers."""
    uuid = request.match_info["id"].lower()
    size = announced_size(request)
    md5 = announced_md5(request)
    upload = Upload(caller(request), uuid, size, md5, store, is_staged=is_staged)
    upload.is_measured = SIZE_HEADER in request.headers
    note_retry_headers(request, upload)
    return upload


def note_retry_headers(request: web.Request, upload: Upload) -> None:
    """Record in `upload` what the request's headers say about earlier attempts."""
    upload.is_repeated = REPEATED_HEADER in request.headers
    # OpenStack's clients never send `Expect`. curl does, and rewinds a file whose length it knows.
    upload.is_rewound = "Expect" in request.headers and request.content_length is not None


def announced_size(request: web.Request) -> int | None:
    """Return the data size in bytes that the client has announced, or None if it is unknown.

    With a chunked body, glanceclient and openstacksdk send the size in `SIZE_HEADER`, where 0 means unknown.
    """
    text = request.headers.get(SIZE_HEADER)
    if text is None:
        return request.content_length
    if not (text.isascii() and text.isdigit()) or len(text) > 18:
        raise BadRequest(f"x-openstack-image-size must be a whole number, not {text!r:.60}")
    return int(text) or None


def announced_md5(request: web.Request) -> str | None:
    """Return the hash in the request's Content-MD5 header in hexadecimal, or None without that header.

    The header may be in base64, as HTTP specifies, or in hexadecimal, as in Glance.
    """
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
