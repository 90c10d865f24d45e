"""The operator socket: who may open it, what it answers, and that it can be had again after a kill."""

from __future__ import annotations

import argparse
import asyncio
import stat
from pathlib import Path

import pytest
from aiohttp import web

from tests.harness.gateway import running
from zonegw.cli.connection import call_gateway
from zonegw.config.limits import Limits
from zonegw.errors import Conflict
from zonegw.operators.app import build_operators_app, json_object, json_response
from zonegw.operators.socket import SOCKET, listen


class Greeting:
    """A noun with an answer, a refusal and a bug."""

    def routes(self) -> list[web.RouteDef]:
        return [
            web.post("/greeting", self.greet),
            web.get("/refused", self.refused),
            web.get("/broken", self.broken),
        ]

    async def greet(self, request: web.Request) -> web.Response:
        return json_response({"greeted": await json_object(request), "key": b"\x01\xff"})

    async def refused(self, request: web.Request) -> web.Response:
        raise Conflict("the image is busy: wait for it")

    async def broken(self, request: web.Request) -> web.Response:
        raise ZeroDivisionError


async def said(directory: Path, method: str, path: str, **body: object) -> object:
    """What a command gets, from a gateway whose data lie in `directory`."""
    settings = directory / "zonegw.toml"
    settings.write_text(
        'zone = "fra"\ngateway = "fra-1"\ndata_dir = "."\n[images]\nlisten = "127.0.0.1:0"\n'
        '[registry]\nendpoints = ["http://127.0.0.1:1"]\n[auth]\nmethods = ["none"]\n'
    )
    return await asyncio.to_thread(call_gateway, argparse.Namespace(config=settings), method, path, **body)


@pytest.fixture(params=["short", "l" * 120], ids=["short path", "long path"])
async def directory(request: pytest.FixtureRequest, tmp_path: Path):  # type: ignore[no-untyped-def]
    directory = tmp_path / request.param
    directory.mkdir()
    runner = web.AppRunner(build_operators_app(Greeting().routes(), Limits()))
    await runner.setup()
    await web.SockSite(runner, listen(directory)).start()
    yield directory
    await runner.cleanup()


async def test_a_command_gets_its_answer_however_long_the_path_is(directory: Path) -> None:
    assert await said(directory, "POST", "/greeting", name="eve") == {"greeted": {"name": "eve"}, "key": "01ff"}


async def test_a_command_prints_the_gateways_refusal(directory: Path) -> None:
    with pytest.raises(RuntimeError, match=r"^the image is busy: wait for it$"):
        await said(directory, "GET", "/refused")
    with pytest.raises(RuntimeError, match="its log has the reason"):
        await said(directory, "GET", "/broken")
    with pytest.raises(RuntimeError, match="its release may differ"):
        await said(directory, "GET", "/unheard-of")


async def test_only_the_owner_can_open_the_socket(directory: Path) -> None:
    mode = (directory / SOCKET).stat().st_mode
    assert stat.S_ISSOCK(mode)
    assert stat.S_IMODE(mode) == 0o600


async def test_a_command_without_a_running_gateway_says_so(tmp_path: Path) -> None:
    with pytest.raises(RuntimeError, match="needs the running gateway"):
        await said(tmp_path, "GET", "/greeting")


async def test_the_socket_of_a_killed_gateway_is_replaced(tmp_path: Path) -> None:
    async with running(tmp_path) as zone:
        directory = zone.gateway.config.data_dir
    left = listen(directory)
    async with running(tmp_path):
        with pytest.raises(RuntimeError, match="has no GET /nothing"):
            await said(directory, "GET", "/nothing")
    left.close()
