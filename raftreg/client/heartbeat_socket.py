"""The WebSocket that carries a gateway's heartbeats to a peer (`raftreg.api.heartbeats`).

It only saves work. Whenever it is not open, or ends instead of answering, the heartbeat is an ordinary request.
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
"""Pause after a WebSocket that never answered: the leader is of an older release, or a proxy doesn't pass it."""
_OPEN_MAX_S = STALL_MAX_S
_CLOSE_MAX_S = 0.2
# An answer has the URLs of all voters at most.
_ANSWER_BYTES_MAX = 64 << 10


class Answer(msgspec.Struct):
    """Body and headers, as the request would have got them."""

    lease: dict[str, Any]
    headers: dict[str, str]


_decode = msgspec.msgpack.Decoder(Answer).decode


class HeartbeatSocket:
    """At most one WebSocket, with one heartbeat under way."""

    def __init__(self) -> None:
        self._url: str | None = None
        self._keeping: asyncio.Task[None] | None = None
        self._idle: aiohttp.ClientWebSocketResponse | None = None
        self._unwanted = asyncio.Event()
        self._open_at = 0.0

    def open(self, session: aiohttp.ClientSession, url: str, headers: Mapping[str, str]) -> None:
        """Open it in the background, unless there is one: no heartbeat waits for that round trip."""
        if (self._keeping is None or self._keeping.done()) and time.monotonic() >= self._open_at:
            self._url, self._open_at = url, time.monotonic() + REOPEN_S
            self._unwanted.clear()
            self._keeping = asyncio.create_task(self._keep(session, url, headers))

    async def _keep(self, session: aiohttp.ClientSession, url: str, headers: Mapping[str, str]) -> None:
        try:
            async with asyncio.timeout(_OPEN_MAX_S):
                socket = await session.ws_connect(url, headers=headers, max_msg_size=_ANSWER_BYTES_MAX)
        except (aiohttp.ClientError, OSError) as error:
            logger.info("heartbeats stay single requests, since %s opens no WebSocket: %s", url, cause_of(error))
            return
        try:
            self._idle = socket
            await self._unwanted.wait()
        finally:
            self._idle = None
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_CLOSE_MAX_S):
                    await socket.close()

    async def ask(self, url: str, message: bytes) -> Answer | None:
        """Send a heartbeat to this URL; None if a request has to do that. The caller limits the time.

        Without its answer the WebSocket ends. A late one would be taken for that of the next heartbeat, and the
        gateway's catalogue would seem newer than it is.
        """
        socket = self._idle
        self._idle = None
        if socket is None:
            return None
        answer = None
        try:
            if url == self._url:
                await socket.send_bytes(message)
                received = await socket.receive()
                answer = _decode(received.data) if received.type is aiohttp.WSMsgType.BINARY else None
            else:
                self._open_at = 0.0  # another peer takes them now
        except (aiohttp.ClientError, ConnectionError, msgspec.DecodeError, UnicodeError, RecursionError):
            pass
        finally:
            if answer is None:
                self._unwanted.set()
            else:
                self._idle = socket
                self._open_at = 0.0
        return answer

    async def close(self) -> None:
        """End it, and open no other."""
        self._open_at = float("inf")
        if self._keeping is not None:
            self._keeping.cancel()
            await asyncio.wait([self._keeping])
