"""The WebSocket that carries a gateway's heartbeats to a peer (`raftreg.api.heartbeats`).

It is only an optimization. If it is not open, or closes without a response, the heartbeat is an ordinary request.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Mapping
from typing import Any

import aiohttp
import msgspec

from raftreg.service.causes import cause_of
from raftreg.wan.paths import STALL_MAX_S

logger = logging.getLogger(__name__)

REOPEN_S = 60.0
"""Delay before reopening a WebSocket that never responded, as with a proxy that blocks it."""
_OPEN_MAX_S = STALL_MAX_S
_CLOSE_MAX_S = 0.2
# The largest response lists the URLs of all voters.
_ANSWER_BYTES_MAX = 64 << 10


class Answer(msgspec.Struct):
    """The response to a heartbeat over the WebSocket: the body and headers that an HTTP request would have received."""

    lease: dict[str, Any]
    headers: dict[str, str]


_decode = msgspec.msgpack.Decoder(Answer).decode


class HeartbeatSocket:
    """Sends a gateway's heartbeats over a single WebSocket, one at a time."""

    def __init__(self) -> None:
        self._url: str | None = None
        self._task: asyncio.Task[None] | None = None
        self._idle_socket: aiohttp.ClientWebSocketResponse | None = None
        self._should_close = asyncio.Event()
        self._open_at = 0.0

    def open(self, session: aiohttp.ClientSession, url: str, headers: Mapping[str, str]) -> None:
        """Open the WebSocket in the background, so that no heartbeat waits for the handshake.

        Does nothing if a WebSocket exists, or if the delay before reopening has not passed.
        """
        if (self._task is None or self._task.done()) and time.monotonic() >= self._open_at:
            self._url = url
            self._open_at = time.monotonic() + REOPEN_S
            self._should_close.clear()
            self._task = asyncio.create_task(self._hold_open(session, url, headers))

    async def _hold_open(self, session: aiohttp.ClientSession, url: str, headers: Mapping[str, str]) -> None:
        try:
            async with asyncio.timeout(_OPEN_MAX_S):
                socket = await session.ws_connect(url, headers=headers, max_msg_size=_ANSWER_BYTES_MAX)
        except (aiohttp.ClientError, OSError) as error:
            logger.info("can't open a WebSocket to %s, so heartbeats use HTTP requests: %s", url, cause_of(error))
            return
        try:
            self._idle_socket = socket
            await self._should_close.wait()
        finally:
            self._idle_socket = None
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_CLOSE_MAX_S):
                    await socket.close()

    async def ask(self, url: str, message: bytes) -> Answer | None:
        """Send a heartbeat over the WebSocket to `url`, and return the response. The caller sets the timeout.

        Returns None if the caller must send an HTTP request instead. A missing response closes the WebSocket: a late
        response would be attributed to the next heartbeat, and the gateway's catalogue would seem newer than it is.
        """
        socket = self._idle_socket
        self._idle_socket = None
        if socket is None:
            return None
        answer = None
        try:
            if url == self._url:
                await socket.send_bytes(message)
                received = await socket.receive()
                answer = _decode(received.data) if received.type is aiohttp.WSMsgType.BINARY else None
            else:
                self._open_at = 0.0  # heartbeats go to another peer now
        except (aiohttp.ClientError, ConnectionError, msgspec.DecodeError, UnicodeError, RecursionError):
            pass
        finally:
            if answer is None:
                self._should_close.set()
            else:
                self._idle_socket = socket
                self._open_at = 0.0
        return answer

    async def close(self) -> None:
        """Close the WebSocket, and prevent it from being reopened."""
        self._open_at = float("inf")
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])
