"""Ends a connection at once, whatever its state."""

import asyncio


def abort(transport: asyncio.WriteTransport) -> None:
    """In Python 3.11.2, asyncio's TLS transport forgets its protocol at a second `close`, and then can't be aborted.
    Its shutdown is under way, and has a time limit."""
    try:
        transport.abort()
    except AttributeError:
        if not transport.is_closing():
            raise
