"""HTTP responses that send a file or stream, whole or as one byte range. Files use sendfile if the connection has no
TLS.
"""

import asyncio
import os
import re
from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import aclosing, closing, contextmanager, suppress
from functools import partial
from socket import SHUT_RDWR
from socket import socket as Socket
from weakref import WeakKeyDictionary

from aiohttp import web

from raftreg.listeners import transports
from raftreg.listeners.pace import outgoing
from raftreg.listeners.request_log import note_incomplete
from raftreg.listeners.turns import Turns
from raftreg.service.backoff import Backoff
from zonegw.config.limits import Limits
from zonegw.errors import BadRequest, DataUnavailable, GatewaysAway, RangeUnsatisfiable
from zonegw.stores.disk import File, OpenFile

# (start, end, chunk_bytes) -> the data from start up to end, in pieces of at most chunk_bytes.
Reader = Callable[[int, int, int], AsyncGenerator[bytes]]

# The Content-Length (0 if it has none) of a body that was sent completely, even if its client has hung up right after
# the last byte.
SENT_BYTES = web.RequestKey("sent_bytes", int)
RANGE = re.compile(r"(?=.*[0-9])(?P<first>[0-9]{0,40})-(?P<last>[0-9]{0,40})")
# Bytes per call of sendfile. It may wait for the disk, so it runs in a worker thread.
SENDFILE_BYTES = 4 << 20
# Without sendfile, each of hundreds of downloads holds a piece or two of this size in memory.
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


async def send_file(request: web.Request, source: File, headers: dict[str, str], limits: Limits) -> web.StreamResponse:
    """Respond with a file. Raises DataUnavailable if it can't be opened: it may just have been deleted."""
    with closing(OpenFile(source)) as file:
        try:
            size = await file.open()
        except OSError as error:
            cause = f"{source.path}: {error.strerror}"
            raise DataUnavailable("the image data can't be read now; try again", cause=cause, retry_after_s=1) from None
        response, start, end = create_range_response(request, size, headers)
        transport = request.transport
        plain = transport is not None and transport.get_extra_info("sslcontext") is None
        writer = await response.prepare(request)
        with _abort_on_error(request):
            if plain and transport is not None and writer is not None:
                writer.send_headers()
                await _sendfile(transport, file, start, end, limits)
            else:
                await _copy(request, response, file, start, end, limits)
            request[SENT_BYTES] = end - start
            await response.write_eof()
        return response


async def send_stream(
    request: web.Request, size: int, headers: dict[str, str], read: Reader, limits: Limits
) -> web.StreamResponse:
    """Respond with the data that `read` yields, or with the requested range of them.

    The headers are sent only after the first piece has arrived, so that a source without the data still causes an error
    response.
    """
    response, start, end = create_range_response(request, size, headers)
    return await send_pieces(request, response, _read_with_resume(read, start, end, limits), limits)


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


async def _read_with_resume(read: Reader, start: int, end: int, limits: Limits) -> AsyncGenerator[bytes]:
    """Yield the image data from `start` to `end`, resuming the read if another gateway of the group supplies them and
    stalls or restarts.

    Like a disk, that gateway gets `limits.file_call_max_s` to recover. After that, GatewaysAway is raised.
    """
    clock = asyncio.get_running_loop().time
    deadline = None
    backoff = Backoff(limits.retry_delay_min_s, limits.retry_delay_max_s, jitter=True)
    while start < end:
        try:
            async with aclosing(read(start, end, min(PIECE_BYTES, limits.data_chunk_bytes))) as pieces:
                async for piece in pieces:
                    start = start + len(piece)
                    deadline = None
                    yield piece
            return
        except GatewaysAway:
            deadline = deadline or clock() + limits.file_call_max_s
            if clock() > deadline:
                raise
        await asyncio.sleep(backoff.next_s())


async def _wait_for_turn() -> None:
    loop = asyncio.get_running_loop()
    if loop not in _TURNS:
        _TURNS[loop] = Turns(_PIECES_AT_ONCE)
    await _TURNS[loop].begin("")


async def _write(request: web.Request, response: web.StreamResponse, piece: bytes, limits: Limits) -> None:
    await _wait_for_turn()
    async with outgoing(request.transport, limits.answer_idle_max_s, limits.transfer_bytes_per_s_min):
        await response.write(piece)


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


async def _copy(
    request: web.Request, response: web.StreamResponse, file: OpenFile, start: int, end: int, limits: Limits
) -> None:
    while start < end:
        piece = await file.read(start, min(PIECE_BYTES, limits.data_chunk_bytes, end - start))
        if not piece:
            raise OSError("the image's file was truncated during the download")
        await _write(request, response, piece, limits)
        start += len(piece)


async def _sendfile(transport: asyncio.Transport, file: OpenFile, start: int, end: int, limits: Limits) -> None:
    """Send a byte range of the file with sendfile. While a slow client's socket is full, the wait is in the event loop
    and occupies no thread.
    """
    await _wait_until_flushed(transport, limits)
    socket = os.dup(transport.get_extra_info("socket").fileno())
    try:
        while start < end:
            await _wait_for_turn()
            if transport.is_closing():
                raise ConnectionResetError("the client has disconnected")
            try:
                sent = await file.use(partial(_send_piece, socket, start, min(SENDFILE_BYTES, end - start)))
            except BlockingIOError:
                await _wait_until_writable(transport, socket, limits)
                continue
            if sent == 0:
                raise OSError("the image's file was truncated during the download")
            start += sent
    finally:
        # The stuck call keeps the socket open, so the client would not notice that the transport is closed.
        if file.is_in_use:
            with suppress(OSError), Socket(fileno=os.dup(socket)) as connection:
                connection.shutdown(SHUT_RDWR)
        file.after_use(partial(os.close, socket))


def _send_piece(socket: int, start: int, size: int, handle: int) -> int:
    """Call sendfile once, and return the number of bytes sent.

    The kernel is advised to read the next piece ahead; otherwise disk and network would wait for each other.
    """
    if hasattr(os, "posix_fadvise"):
        os.posix_fadvise(handle, start + size, SENDFILE_BYTES, os.POSIX_FADV_WILLNEED)
    return os.sendfile(socket, handle, start, size)


async def _wait_until_flushed(transport: asyncio.Transport, limits: Limits) -> None:
    """Wait until the transport has sent its buffer."""
    while transport.get_write_buffer_size() > 0 and not transport.is_closing():
        socket = os.dup(transport.get_extra_info("socket").fileno())
        try:
            await _wait_until_writable(transport, socket, limits)
        finally:
            os.close(socket)


async def _wait_until_writable(transport: asyncio.Transport, socket: int, limits: Limits) -> None:
    """Wait until the socket accepts more data. Raises TimeoutError if the client reads too slowly."""
    loop = asyncio.get_running_loop()
    ready: asyncio.Future[None] = loop.create_future()
    loop.add_writer(socket, lambda: None if ready.done() else ready.set_result(None))
    try:
        async with outgoing(transport, limits.answer_idle_max_s, limits.transfer_bytes_per_s_min):
            await ready
    finally:
        loop.remove_writer(socket)
