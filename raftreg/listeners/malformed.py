"""Limits the cost of malformed requests and disconnected clients in aiohttp's server.

aiohttp logs a traceback for each, so that any client could fill the disk, and keeps the parser's stack frames alive. It
also rejects malformed requests before any middleware, which bypasses the throttling of other requests.
"""

from __future__ import annotations

import asyncio
import logging
import re
import time
from collections.abc import Awaitable, Callable

from aiohttp import web
from aiohttp.http_exceptions import HttpProcessingError
from aiohttp.web_protocol import _ErrInfo

_REPORT_S = 60.0
_SHOWN_CHARS_MAX = 120
# Matches the start of the parser's message. The rest quotes the input, which may contain a token.
_WORDS = re.compile(r"[\w ,/-]*")

_Answering = Callable[[web.BaseRequest], Awaitable[web.StreamResponse]]


class RefusingInTurns(web.RequestHandler):
    """An aiohttp server protocol that throttles malformed requests.

    Before it rejects one, it awaits `turn`, which queues the request like any other of that caller.
    """

    __slots__ = ("_turn",)

    def __init__(self, server: web.Server, turn: Callable[[asyncio.BaseProtocol], Awaitable[None]]) -> None:
        super().__init__(server, loop=server._loop, **server._kwargs)
        self._turn = turn

    def _make_error_handler(self, err_info: _ErrInfo) -> _Answering:
        refuse = super()._make_error_handler(err_info)

        async def refuse_in_turn(request: web.BaseRequest) -> web.StreamResponse:
            await self._turn(self)
            return await refuse(request)

        return refuse_in_turn


class MalformedRequests(logging.Filter):
    """A log filter that reduces aiohttp's tracebacks for malformed requests to one line a minute.

    It drops the tracebacks for closed connections.
    """

    def __init__(self) -> None:
        super().__init__()
        self._count = 0
        self._reported_at = -_REPORT_S

    def filter(self, record: logging.LogRecord) -> bool:
        error = record.exc_info[1] if record.exc_info else None
        if isinstance(error, ConnectionError):  # normal; code that closes a connection logs that itself
            return False
        if isinstance(error, RuntimeError) and error.args == ("Connection closed.",):  # before a refused body was read
            return False
        if not isinstance(error, HttpProcessingError):
            return True
        self._count += 1
        if time.monotonic() < self._reported_at + _REPORT_S:
            return False
        self._reported_at = time.monotonic()
        words = _WORDS.match(error.message[:_SHOWN_CHARS_MAX])
        reason = words[0].removesuffix(" b").strip() if words else ""
        address = record.args[0] if isinstance(record.args, tuple) and record.args else "an unknown address"
        record.msg = "requests that can't be parsed: %d, the last one from %s: %s"
        record.args = (self._count, address, reason)
        record.levelno = logging.WARNING
        record.levelname = "WARNING"
        record.exc_info = record.exc_text = None
        self._count = 0
        return True


_FILTER = MalformedRequests()


def log_briefly() -> None:
    """Install the filter `MalformedRequests` on aiohttp's server log. Safe to call more than once."""
    logging.getLogger("aiohttp.server").addFilter(_FILTER)


def forget_frames(protocol: web.RequestHandler) -> None:
    """Drop the tracebacks of a connection's queued parse errors.

    They form reference cycles that only the garbage collector would free, which blocks all requests.
    """
    for message, _ in protocol._messages:
        if isinstance(message, _ErrInfo):
            message.exc.__traceback__ = None


def cancel_unstarted_request(protocol: web.RequestHandler) -> None:
    """Cancel a request that has arrived but not started when its client disconnects.

    aiohttp would otherwise start it and log a TypeError.
    """
    if protocol._waiter is not None and protocol._waiter.done() and protocol._task_handler is not None:
        protocol._task_handler.cancel()
