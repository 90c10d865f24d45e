"""Endpoints that misbehave, and the attempts that the registry's client makes."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator

from raftreg.client.client import Client


def prefer_endpoint(client: Client, url: str) -> None:
    """The client tries this endpoint first; normally the choice is random."""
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
    """It accepts connections and never answers, like a peer behind a broken link."""
    await reader.read()
    writer.close()


def attempts_of(client):
    """A list that gets the URL and the timeout of each attempt of the client."""
    made, once = [], client.once

    def noted(attempt, endpoint, timeout_s):
        made.append((endpoint.url, timeout_s))
        return once(attempt, endpoint, timeout_s)

    client.once = noted
    return made
