"""A Keystone whose responses a test chooses, and gateways that use it."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

from aiohttp import web

from tests.harness.gateway import Zone, running

EXPIRES = "2999-01-01T00:00:00Z"


class Keystone:
    """A fake Keystone. `tokens` maps each token to its roles, or to the (status, body) of its validation."""

    def __init__(self) -> None:
        self.tokens: dict[str, Any] = {"own": ["service"]}

    async def log_in(self, _: web.Request) -> web.Response:
        return web.json_response({"token": {}}, status=201, headers={"X-Subject-Token": "own"})

    async def validate(self, request: web.Request) -> web.Response:
        scripted = self.tokens.get(request.headers["X-Subject-Token"], (404, ""))
        if isinstance(scripted, tuple):
            return web.Response(status=scripted[0], text=scripted[1])
        roles = [{"name": name} for name in scripted]
        token = {"user": {"id": "u"}, "project": {"id": "p"}, "expires_at": EXPIRES, "roles": roles}
        return web.json_response({"token": token})


@contextlib.asynccontextmanager
async def listening(directory: Path, keystone: Any) -> AsyncIterator[str]:
    """Serve this Keystone on loopback, and yield the TOML table [auth.keystone] for it."""
    app = web.Application()
    app.add_routes([web.post("/v3/auth/tokens", keystone.log_in), web.get("/v3/auth/tokens", keystone.validate)])
    runner = web.AppRunner(app)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    (directory / "password").write_text("secret")
    url = f"http://127.0.0.1:{runner.addresses[0][1]}/v3"
    login = f'user = "zonegw"\nproject = "service"\npassword_file = "{directory / "password"}"\n'
    try:
        yield f'[auth.keystone]\nurl = "{url}"\n{login}'
    finally:
        await runner.cleanup()


@contextlib.asynccontextmanager
async def serving(directory: Path, keystone: Any, more: str = "", **options: Any) -> AsyncIterator[Zone]:
    """Serve this Keystone, and run a gateway that validates tokens with it."""
    async with (
        listening(directory, keystone) as auth_table,
        running(directory, methods=("keystone",), more=auth_table + more, **options) as zone,
    ):
        yield zone


async def status(zone: Zone, token: str, service: str | None = None, **options: Any) -> int:
    """Request /v2/images with this token and an optional service token, and return the status code."""
    headers = {"X-Auth-Token": token} | ({"X-Service-Token": service} if service else {})
    return await zone.status(options.pop("method", "GET"), "/v2/images", user=None, headers=headers, **options)
