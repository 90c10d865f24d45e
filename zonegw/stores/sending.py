"""Streams request bodies to data stores. There is no overall timeout, as long as the store keeps accepting bytes."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator
from typing import Any

import aiohttp

from raftreg.listeners import transports
from raftreg.listeners.pace import outgoing
from zonegw.errors import BadRequest

# Each of hundreds of uploads holds a few pieces of this size.
PIECE_BYTES = 128 << 10


class Body:
    """The streamed body of a request to a data store. If `pieces` is an iterator, it can be sent only once.

    The store may stall for `idle_s` while it receives the body, and take `end_s` to respond. `problem` holds the error
    that `pieces` raised, if any.
    """

    def __init__(self, pieces: AsyncIterable[bytes], idle_s: float, end_s: float) -> None:
        self._pieces = pieces
        self.idle_s = idle_s
        self._end_s = end_s
        self.begun = False
        self.problem: Exception | None = None
        self.watch: asyncio.Timeout | None = None
        self._not_reading = asyncio.Event()
        self._not_reading.set()

    @property
    def is_spent(self) -> bool:
        """Whether the body can't be sent again, because its one-time iterator has been started."""
        return self.begun and isinstance(self._pieces, AsyncIterator)

    async def send(self, http: aiohttp.ClientSession, *request: Any, **options: Any) -> aiohttp.ClientResponse:
        """Send a request with this body, and return the response.

        Raises the error of the body's source, TimeoutError, and errors of aiohttp.
        """
        payload = _Payload(self)
        try:
            async with asyncio.timeout(self.idle_s) as self.watch:
                return await http.request(*request, data=payload, **options)
        except Exception:
            if self.problem is not None:
                raise self.problem from None
            raise
        finally:
            self.watch = None

    async def stream(self) -> AsyncIterator[bytes]:
        """Yield the pieces to send, then start the timeout for the response.

        The request's timeout is suspended meanwhile, because the source of the pieces has its own.
        """
        self.begun = True
        pieces = aiter(self._pieces)
        if self.watch is not None:
            self.watch.reschedule(None)
        while (piece := await self._next(pieces)) is not None:
            yield piece
        if self.watch is not None:
            self.watch.reschedule(asyncio.get_running_loop().time() + self._end_s)

    async def _next(self, pieces: AsyncIterator[bytes]) -> bytes | None:
        self._not_reading.clear()
        try:
            return await anext(pieces, None)
        except Exception as error:
            self.problem = error
            raise
        finally:
            self._not_reading.set()

    async def wait_until_released(self) -> None:
        """Wait until aiohttp no longer reads the stream: it may do so for a moment after the request has ended."""
        await self._not_reading.wait()


class _Payload(aiohttp.Payload):
    """An aiohttp payload that sends a `Body`, and times out if the store stops accepting bytes.

    It measures progress by what the store acknowledges, because full buffers hide progress for minutes on a slow link.
    """

    def __init__(self, body: Body) -> None:
        super().__init__(None)
        self._body = body

    @property
    def consumed(self) -> bool:
        """Whether sending has started. True keeps aiohttp from retrying the request by itself."""
        return self._body.begun

    def decode(self, encoding: str = "utf-8", errors: str = "strict") -> str:
        raise TypeError("image data can't be decoded as text")

    async def write(self, writer: Any) -> None:
        transport = writer.transport
        async for piece in self._body.stream():
            try:
                async with outgoing(transport, self._body.idle_s, bytes_per_s_min=1):
                    await writer.write(piece)
            except TimeoutError:
                transports.abort(transport)  # closing would wait for the buffer to drain
                raise


async def with_pauses(body: AsyncIterator[bytes], pause_s: float) -> AsyncGenerator[bytes]:
    """Yield the pieces of `body`, and insert an empty piece whenever the next one takes longer than `pause_s`."""
    while True:
        coming = asyncio.ensure_future(anext(body, None))
        try:
            await asyncio.wait([coming], timeout=pause_s)
            if not coming.done():
                yield b""
            piece = await coming
        finally:
            coming.cancel()
            await asyncio.gather(coming, return_exceptions=True)
        if piece is None:
            return
        yield piece


class Pieces:
    """Splits a stream into parts of given sizes, and checks its total size against the announced `size`, if any."""

    def __init__(self, body: AsyncIterator[bytes], size: int | None) -> None:
        self._body = body
        self._size = size
        self._taken = 0
        self._held = b""
        self.announced = size is not None

    def left(self, max_bytes: int) -> int:
        return max_bytes if self._size is None else min(max_bytes, self._size - self._taken)

    async def next(self, size: int, *, until_pause: bool = False) -> AsyncGenerator[bytes]:
        """Yield the next `size` bytes, or fewer if the stream ends. With `until_pause`, also stop at an empty piece.

        If the total size differs from the announced one, raises BadRequest before the part ends, so that the store
        discards the part.
        """
        wanted = size
        while wanted and await self.more(or_pause=until_pause):
            if not self._held:
                return
            piece = self._held[:wanted]
            self._held = self._held[wanted:]
            wanted -= len(piece)
            self._taken += len(piece)
            if self._taken == self._size:
                await self.more()  # let the source raise a verification error before the store has the whole part
            yield piece
        if wanted:
            await self.check_end()

    async def more(self, *, or_pause: bool = False) -> bool:
        """Read ahead, and return whether the stream has more data. With `or_pause`, an empty piece counts as data.

        Raises BadRequest if the stream exceeds its announced size.
        """
        while not self._held:
            piece = await anext(self._body, None)
            if piece is None:
                return False
            self._held = piece
            if or_pause:
                break
        if self._size is not None and self._taken + len(self._held) > self._size:
            raise BadRequest(f"Size mismatch: {self._size} bytes were announced, but more arrived; nothing was stored")
        return True

    async def check_end(self) -> None:
        """Check that the stream ends here with its announced size, if it has one. Raises BadRequest otherwise."""
        await self.more()
        if self._size not in (None, self._taken):
            raise BadRequest(
                f"Size mismatch: {self._size} bytes were announced, but {self._taken} arrived; nothing was stored"
            )
