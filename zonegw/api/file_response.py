"""HTTP responses that send a stream, whole or as one byte range."""

import asyncio
import re
from collections.abc import AsyncGenerator, Iterator
from contextlib import aclosing, contextmanager
from weakref import WeakKeyDictionary

from aiohttp import web

from raftreg.listeners import transports
from raftreg.listeners.pace import outgoing
from raftreg.listeners.request_log import note_incomplete
from raftreg.listeners.turns import Turns
from zonegw.blobs.data import Read, read_with_resume
from zonegw.config.limits import Limits
from zonegw.errors import BadRequest, RangeUnsatisfiable

# The Content-Length (0 if it has none) of a body that was sent completely, even if its client has hung up right after
# the last byte.
SENT_BYTES = web.RequestKey("sent_bytes", int)
RANGE = re.compile(r"(?=.*[0-9])(?P<first>[0-9]{0,40})-(?P<last>[0-9]{0,40})")
# Each of hundreds of downloads holds a piece or two of this size in memory.
PIECE_BYTES = 256 << 10
# How many pieces all downloads together may send per iteration of the event loop, which also runs Raft. A piece takes
# up to a millisecond.
_PIECES_AT_ONCE = 4
_TURNS: WeakKeyDictionary[asyncio.AbstractEventLoop, Turns] = WeakKeyDictionary()


def requested_range(request: web.Request, size: int) -> tuple[int, int] | None:
    """Return the requested byte range as (start, exclusive end), or None if the client wants all data.

    Old Glance clients send Content-Range instead of Range. Raises RangeUnsatisfiable, BadRequest.
    """
    legacy_range = request.headers.get("Content-Range", "").partition("/")[0].replace(" ", "=", 1)
    unit, _, text = request.headers.get("Range", legacy_range).partition("=")
    if unit.strip().lower() != "bytes":  # RFC 9110 14.2: ignore units that are not known
        return None
    if "," in text:
        raise BadRequest("multiple byte ranges are not supported: request one range at a time")
    match = RANGE.fullmatch(text.strip())
    if match is None:
        raise RangeUnsatisfiable(
            f"{text!r:.60} is not a valid byte range: write START-END, START- or -LENGTH", size=size
        )
    first = match["first"]
    last = match["last"]
    start = int(first) if first else max(0, size - int(last))
    end = min(int(last) + 1, size) if first and last else size
    if start >= end:
        raise RangeUnsatisfiable(f"the range is empty, or lies outside the {size} bytes of the image", size=size)
    return start, end


def create_range_response(
    request: web.Request, size: int, headers: dict[str, str]
) -> tuple[web.StreamResponse, int, int]:
    """Create the response, still unsent, for a download of data of `size` bytes. Return it with the start and end of
    the byte range to send.
    """
    part = requested_range(request, size)
    start, end = part or (0, size)
    response = web.StreamResponse(status=206 if part else 200, headers=headers)
    response.headers["Accept-Ranges"] = "bytes"
    response.content_length = end - start
    if part:
        response.headers["Content-Range"] = f"bytes {start}-{end - 1}/{size}"
    return response, start, end


async def send_stream(
    request: web.Request, size: int, headers: dict[str, str], read: Read, limits: Limits
) -> web.StreamResponse:
    """Respond with the data that `read` yields, or with the requested range of them.

    The headers are sent only after the first piece has arrived, so that a source without the data still causes an error
    response.
    """
    response, start, end = create_range_response(request, size, headers)
    return await send_pieces(request, response, read_pieces(read, start, end, limits), limits)


def read_pieces(read: Read, start: int, end: int, limits: Limits) -> AsyncGenerator[bytes]:
    """Yield the bytes from `start` up to `end`, in pieces of the size for a download."""
    return read_with_resume(read, start, end, min(PIECE_BYTES, limits.data_chunk_bytes), limits)


async def send_pieces(
    request: web.Request, response: web.StreamResponse, pieces: AsyncGenerator[bytes], limits: Limits
) -> web.StreamResponse:
    """Send `response` with `pieces` as its body, whose length need not be known.

    The headers are sent only after the first piece has arrived. A later failure aborts the connection.
    """
    async with aclosing(pieces):
        piece = await anext(pieces, None)
        await response.prepare(request)
        with _abort_on_error(request):
            while piece is not None:
                await _write(request, response, piece, limits)
                piece = await anext(pieces, None)
            request[SENT_BYTES] = response.content_length or 0
            await response.write_eof()
    return response


async def _wait_for_turn() -> None:
    loop = asyncio.get_running_loop()
    if loop not in _TURNS:
        _TURNS[loop] = Turns(_PIECES_AT_ONCE)
    await _TURNS[loop].begin("")


async def _write(request: web.Request, response: web.StreamResponse, piece: bytes, limits: Limits) -> None:
    """Send a piece. With TLS a large one is sent in parts, because encrypting it occupies the event loop."""
    part_bytes = PIECE_BYTES if request.secure else max(1, len(piece))
    for offset in range(0, len(piece), part_bytes):
        await _wait_for_turn()
        async with outgoing(request.transport, limits.answer_idle_max_s, limits.transfer_bytes_per_s_min):
            await response.write(piece[offset : offset + part_bytes])


@contextmanager
def _abort_on_error(request: web.Request) -> Iterator[None]:
    """Abort the connection if the block raises. Once the headers are sent, that is the only way to report a failure to
    the client.
    """
    try:
        yield
    except Exception as error:
        if isinstance(error, TimeoutError):
            note_incomplete(request, "the client reads its download too slowly: its connection is closed")
        elif not isinstance(error, ConnectionError):
            note_incomplete(request, f"the download was aborted: {str(error) or type(error).__name__}")
        if request.transport is not None:
            transports.abort(request.transport)
        raise ConnectionResetError(f"the body could not be completed: {error}") from error
