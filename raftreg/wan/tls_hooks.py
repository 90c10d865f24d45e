"""Lets a caller act on one TLS connection before its handshake. Event loops accept only a context, which all share."""

from __future__ import annotations

import ssl
from collections.abc import Callable
from typing import Any, cast

Hook = Callable[[ssl.SSLObject, ssl.MemoryBIO], None]
"""A function that gets a new TLS connection, and the buffer from which the event loop sends its output."""


class _HookedContext:
    """The part of a TLS context that event loops use. A subclass would build an OpenSSL context for each connection."""

    def __init__(self, context: ssl.SSLContext, hook: Hook) -> None:
        self._context = context
        self._hook = hook

    @property  # type: ignore[misc]  # read-only
    def __class__(self) -> type:
        """The class of the real context, for uvloop's `isinstance` check."""
        return self._context.__class__

    def wrap_bio(self, incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO, **options: Any) -> ssl.SSLObject:
        connection = self._context.wrap_bio(incoming, outgoing, **options)
        self._hook(connection, outgoing)
        return connection


def with_hook(context: ssl.SSLContext, hook: Hook) -> ssl.SSLContext:
    """Return a context for an event loop that makes its connections with `context`, and passes each to `hook`."""
    return cast(ssl.SSLContext, _HookedContext(context, hook))
