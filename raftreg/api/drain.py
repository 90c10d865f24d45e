"""Closes the API of a stopping peer without failing a client's request.

HTTP/1.1 can't announce on an idle connection that it will be closed. So the listener closes first, and new clients
connect to other peers. Requests on open connections are still served, with `Connection: close`. Connections that
stay idle are closed last.
"""

from __future__ import annotations

import asyncio

from aiohttp import web

from raftreg.api.context import Context

_POLL_S = 0.01


async def drain(runner: web.AppRunner, context: Context) -> None:
    """Stop accepting connections, and wait up to `drain_max_s` until the open connections are closed or idle.

    Call this after leadership was transferred, and call `runner.cleanup()` afterwards. Changefeeds and WebSockets end
    at once; their clients resume at another peer.
    """
    clock = asyncio.get_running_loop().time
    limits = context.limits
    began = clock()
    context.stop()
    for site in list(runner.sites):
        await site.stop()
    await asyncio.sleep(limits.drain_handshakes_s)
    seen = context.served
    quiet_since = began
    while _connections(runner) and clock() - began < limits.drain_max_s:
        if context.running or context.served != seen:
            seen = context.served
            quiet_since = clock()
        elif clock() - quiet_since >= limits.drain_quiet_s:
            return
        await asyncio.sleep(_POLL_S)


def _connections(runner: web.AppRunner) -> int:
    return len(runner.server.connections) if runner.server is not None else 0
