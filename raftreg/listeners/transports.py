"""Aborts an asyncio transport safely, even if it is already closing."""

import asyncio


def abort(transport: asyncio.WriteTransport) -> None:
    """Abort a connection, even if it is already closing.

    In Python 3.11.2, aborting a TLS transport that was closed twice raises AttributeError. That is ignored, since the
    shutdown is then in progress and has a timeout.
    """
    try:
        transport.abort()
    except AttributeError:
        if not transport.is_closing():
            raise
