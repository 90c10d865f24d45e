"""Shortens aiohttp's log of malformed requests and disconnected clients, with which any client could fill the disk."""

from __future__ import annotations

import logging
import re
import time

from aiohttp.http import HttpProcessingError

_REPORT_S = 60.0
_SHOWN_CHARS_MAX = 120
# Matches the start of the parser's message. The rest quotes the input, which may contain a token.
_WORDS = re.compile(r"[\w ,/-]*")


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
