"""Endpoints that misbehave, and the attempts that the registry's client makes."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator

from raftreg.client.client import Client


def prefer_endpoint(client: Client, url: str) -> None:
    """Make the client try this endpoint first. Normally it chooses at random."""
    client.endpoints.preferred = next(endpoint for endpoint in client.endpoints if endpoint.url == url)


@contextlib.asynccontextmanager
async def server(serve: object) -> AsyncIterator[str]:
    """Start a TCP server; return its URL."""
    listener = await asyncio.start_server(serve, "127.0.0.1", 0)  # type: ignore[arg-type]
    try:
        yield f"http://127.0.0.1:{listener.sockets[0].getsockname()[1]}"
    finally:
        listener.close()


async def silent(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Read from a connection and never respond, like a peer behind a broken link."""
    await reader.read()
    writer.close()


def attempts_of(client):
    """Return a list that receives the URL and the timeout of each further attempt of the client."""
    attempts = []
    once = client.once

    def record(attempt, endpoint, timeout_s):
        attempts.append((endpoint.url, timeout_s))
        return once(attempt, endpoint, timeout_s)

    client.once = record
    return attempts
