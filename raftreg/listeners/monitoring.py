"""`/livez` and `/readyz` in the format of Kubernetes and etcd, and the listener for monitoring."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping

from aiohttp import web
from aiohttp.typedefs import Handler

from raftreg.listeners.connections import Connections
from raftreg.listeners.site import Site

Check = Callable[[], Awaitable[str | None]]
"""A health check, which returns the reason for its failure, or None. Unauthenticated callers see the reason."""
PROBE_PATHS = ("/livez", "/readyz")
# Longer than a request waits for a leader, so that a check can give its own reason.
CHECK_MAX_S = 8.0
# A stopping process does not wait for a scrape.
_SHUTDOWN_S = 0.1


def failing_if(has_failed: Callable[[], bool], reason: str) -> Check:
    """Return a health check that fails with `reason` while `has_failed()` is true."""

    async def check() -> str | None:
        return reason if has_failed() else None

    return check


def probe_routes(ready: Mapping[str, Check]) -> list[web.RouteDef]:
    """Return the routes `/livez` and `/readyz`. Only `/readyz` runs the checks in `ready`.

    `/livez` just proves that the event loop runs: a restart would fix nothing else that a running process can report.
    """
    live = {"ping": failing_if(lambda: False, "")}
    return [
        web.get("/livez", _probe("livez", live), allow_head=False),
        web.get("/readyz", _probe("readyz", {**live, **ready}), allow_head=False),
    ]


def _probe(probe: str, checks: Mapping[str, Check]) -> Handler:
    async def answer(request: web.Request) -> web.Response:
        excluded = set(request.query.getall("exclude", ()))
        names = [name for name in checks if name not in excluded]
        reasons = dict(
            zip(names, await asyncio.gather(*(_run_with_timeout(checks[name]) for name in names)), strict=True)
        )
        has_failed = any(reasons.values())
        if not has_failed and "verbose" not in request.query:
            return web.Response(text="ok\n")
        lines = []
        for name in checks:
            if name in excluded:
                lines.append(f"[+]{name} excluded: ok")
            elif reasons[name]:
                lines.append(f"[-]{name} failed: {reasons[name]}")
            else:
                lines.append(f"[+]{name} ok")
        if excluded - set(checks):
            lines.append("warn: `exclude` names a check that this process does not have")
        lines.append(f"{probe} check {'failed' if has_failed else 'passed'}")
        return web.Response(status=503 if has_failed else 200, text="\n".join(lines) + "\n")

    return answer


async def _run_with_timeout(check: Check) -> str | None:
    try:
        async with asyncio.timeout(CHECK_MAX_S):
            return await check()
    except TimeoutError:
        return f"no result within {CHECK_MAX_S:g} s"


async def serve_monitoring(
    routes: Iterable[web.RouteDef], address: tuple[str, int], connections: Connections
) -> web.AppRunner:
    """Serve the routes over plain HTTP without authentication, until `await runner.cleanup()`. Raises OSError."""

    @web.middleware
    async def in_turns(request: web.Request, handler: Handler) -> web.StreamResponse:
        with connections.serving(request.protocol):
            await connections.wait_for_turn(request.protocol)
            return await handler(request)

    app = web.Application(middlewares=[in_turns])
    app.add_routes(routes)
    runner = web.AppRunner(app, access_log=None, shutdown_timeout=_SHUTDOWN_S, auto_decompress=False)
    await runner.setup()
    try:
        await Site(runner, connections, address, None).start()
    except BaseException:
        await runner.cleanup()
        raise
    return runner
