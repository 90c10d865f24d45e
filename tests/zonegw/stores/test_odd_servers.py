"""Stores behind invalid, overloaded and silent servers: the gateway keeps working."""

from __future__ import annotations

import asyncio
import hashlib
import re
from collections.abc import AsyncIterator, Awaitable, Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web

from tests.harness.stores.streams import pieces
from zonegw.blobs.remote.client import InterzoneClient
from zonegw.config.limits import Limits
from zonegw.config.stores import S3Config, StoreConfig, SwiftConfig
from zonegw.errors import BadRequest, DataUnavailable, GatewayError, StorageFull
from zonegw.stores.interface import DataStore, mint_key
from zonegw.stores.opening import open_data_store
from zonegw.stores.s3_connection import signed_headers

pytestmark = pytest.mark.slow

LIMITS = Limits(
    store_attempts_max=2, store_retry_delay_s=0.01, store_idle_max_s=0.5, store_put_wait_max_s=0.5,
    upload_idle_max_s=0.5, store_probe_max_s=0.5, fetch_idle_max_s=0.5, interzone_put_wait_max_s=0.5,
)  # fmt: skip
TAKEN: dict[str, Any] = {}
PAGE = {"status": 200, "text": "<html>Welcome to nginx!</html>", "content_type": "text/html"}


class Server:
    """A server that answers all requests with `answer`, except logins if these should work."""

    def __init__(self) -> None:
        self.answer: dict[str, Any] | Callable[[web.Request], Awaitable[web.StreamResponse]] | None = PAGE
        self.asked: list[str] = []
        self.logins = 0
        self.url = ""

    async def handle(self, request: web.Request) -> web.StreamResponse:
        if request.path == "/auth":
            self.logins += 1
            return web.Response(headers={"X-Storage-Url": f"{self.url}/v1/A", "X-Auth-Token": f"t{self.logins}"})
        self.asked.append(f"{request.method} {request.path}")
        if callable(self.answer):
            return await self.answer(request)
        if self.answer is None:
            await asyncio.sleep(60)
        if self.answer is TAKEN:
            etag = hashlib.md5(await request.read()).hexdigest()
            return web.Response(status=201, headers={"ETag": etag})
        return web.Response(**self.answer or {})


@pytest.fixture
async def server() -> AsyncIterator[Server]:
    server, app = Server(), web.Application(client_max_size=1 << 30)
    app.router.add_route("*", "/{path:.*}", server.handle)
    runner = web.AppRunner(app, shutdown_timeout=0.1, handler_cancellation=True)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    server.url = f"http://127.0.0.1:{runner.addresses[0][1]}"
    try:
        yield server
    finally:
        await runner.cleanup()


@pytest.fixture
def kind() -> str:
    return "swift"


@pytest.fixture
async def store(kind: str, server: Server, tmp_path: Path) -> AsyncIterator[DataStore]:
    file = tmp_path / "secret"
    file.write_text("s")
    config: StoreConfig = S3Config(name="s", endpoint=server.url, bucket="b", access_key="k", secret_key_file=file)
    if kind == "swift":
        url = f"{server.url}/auth"
        config = SwiftConfig(name="s", container="c", auth="v1", auth_url=url, user="u", password_file=file)
    store = open_data_store(config, LIMITS)
    yield store
    await store.close()


async def read(store: DataStore) -> None:
    async for _ in store.read(mint_key(), 0, 10):
        pass


@pytest.mark.parametrize("kind", ["swift", "s3"])
@pytest.mark.parametrize("answer", [PAGE, {"status": 503}, None], ids=["a page", "overloaded", "silent"])
async def test_an_odd_server_is_reported_as_unavailable_by_name_within_a_deadline(
    server: Server, store: DataStore, kind: str, answer: dict[str, Any] | None
) -> None:
    server.answer = answer
    with pytest.raises(DataUnavailable, match="store s"):
        await read(store)
    with pytest.raises(DataUnavailable, match="store s"):
        await store.delete(mint_key())
    with pytest.raises(DataUnavailable, match="store s"):
        await store.write(mint_key(), pieces(b"x" * 100), 100)
    if answer is not PAGE:
        with pytest.raises(DataUnavailable, match="store s"):
            await store.size(mint_key())
        assert not await store.reachable()


@pytest.mark.parametrize("kind", ["swift", "s3", "interzone"])
@pytest.mark.parametrize(
    "answer", [PAGE, {"status": 503, "text": "proxy-3 down"}, None, {"status": 403}, {"status": 507}]
)
async def test_clients_see_no_addresses_files_or_answers_of_servers(
    server: Server, store: DataStore, kind: str, answer: dict[str, Any] | None, tmp_path: Path
) -> None:
    shown: list[str] = []

    async def see(call: Awaitable[Any]) -> None:
        try:
            await call
        except GatewayError as error:
            shown.append(error.message)

    async def ask_all() -> None:
        if kind == "interzone":
            zones = InterzoneClient(lambda zone: [server.url], None, LIMITS)
            await see(anext(zones.read("ams", mint_key(), 0)))
            await see(zones.write("ams", mint_key(), "u", pieces(b"x")))
            await see(zones.withdraw("ams", mint_key()))
            await zones.close()
            return
        await see(read(store))
        await see(store.size(mint_key()))
        await see(store.write(mint_key(), pieces(b"x"), 1))
        await see(store.delete(mint_key()))

    server.answer = answer
    await ask_all()
    server.url = "http://127.0.0.1:1"  # of the other zone
    (tmp_path / "secret").unlink()
    await ask_all()
    assert len(shown) >= 4
    for message in shown:
        assert not re.search(r"://|127\.0|localhost|nginx|proxy|secret|SSL|Errno|[<>{}]|:\d", message), message


async def test_requests_to_an_overloaded_server_are_retried_a_bounded_number_of_times(
    server: Server, store: DataStore
) -> None:
    server.answer = {"status": 503}
    with pytest.raises(DataUnavailable):
        await store.size(mint_key())
    assert len(server.asked) == LIMITS.store_attempts_max


async def test_a_second_refused_token_ends_the_retries(server: Server, store: DataStore) -> None:
    server.answer = {"status": 401}
    for _ in range(2):
        with pytest.raises(DataUnavailable, match="returned 401"):
            await store.size(mint_key())
    assert server.logins <= 3


async def test_a_full_server_and_an_unreachable_one_lead_to_different_errors(server: Server, store: DataStore) -> None:
    for status in (413, 507):
        server.answer = {"status": status, "text": "no room"}
        with pytest.raises(StorageFull, match="no room"):
            await store.write(mint_key(), pieces(b"x"), 1)


@pytest.mark.parametrize("announced", [1 << 20, 3 << 20])
async def test_more_or_fewer_bytes_than_were_announced_are_refused_at_any_boundary(
    server: Server, store: DataStore, announced: int
) -> None:
    """The server accepts any size; only the stream shows the difference."""
    server.answer = TAKEN
    with pytest.raises(BadRequest, match="Size mismatch"):
        await store.write(mint_key(), pieces(bytes(2 << 20), 1 << 20), announced)


def test_a_signature_is_the_one_that_amazon_publishes(tmp_path: Path) -> None:
    """The example of a list in the documentation of signature version 4 (2013), with its published keys."""
    file = tmp_path / "secret"
    file.write_text("wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY")
    config = S3Config(
        name="s", endpoint="https://examplebucket.s3.amazonaws.com", bucket="examplebucket", virtual_hosted=True,
        access_key="AKIAIOSFODNN7EXAMPLE", secret_key_file=file,
    )  # fmt: skip
    at, query = datetime(2013, 5, 24, tzinfo=UTC), "max-keys=2&prefix=J"
    headers = signed_headers("GET", "examplebucket.s3.amazonaws.com", "/", query, config, at)
    wanted = "34b48302e7b5fa45bde8084f4b7868a86f0a534bc59db6670ed5711ef69dc6f7"
    assert headers["Authorization"].endswith(f"Signature={wanted}")


@pytest.mark.parametrize("kind", ["swift", "s3"])
@pytest.mark.parametrize("status", [302, 303, 307])
async def test_a_redirect_is_not_followed(server: Server, store: DataStore, status: int) -> None:
    """The token would go to the other place, and the page there would count as the store's confirmation."""

    async def moved(request: web.Request) -> web.StreamResponse:
        if request.path == "/elsewhere":
            return web.Response(status=404)
        return web.Response(status=status, headers={"Location": "/elsewhere"})

    server.answer = moved
    with pytest.raises(DataUnavailable, match=str(status)):
        await store.delete(mint_key())
    assert not [asked for asked in server.asked if "elsewhere" in asked]


async def test_the_key_of_a_login_does_not_follow_a_redirect(server: Server, tmp_path: Path) -> None:
    server.answer = {"status": 307, "headers": {"Location": "/auth"}}
    (file := tmp_path / "secret").write_text("s")
    config = SwiftConfig(name="s", container="c", auth="v1", auth_url=f"{server.url}/old", user="u", password_file=file)
    store = open_data_store(config, LIMITS)
    assert not await store.reachable()
    await store.close()
    assert server.logins == 0


@pytest.mark.parametrize("kind", ["swift", "s3"])
async def test_a_list_is_read_up_to_a_bound(server: Server, store: DataStore) -> None:
    async def padded(request: web.Request) -> web.StreamResponse:
        if request.method != "GET":
            return web.Response(status=404)
        body = (b"[]" if store.kind == "swift" else b"<List/>") + b" " * (9 << 20)
        return web.Response(body=body, content_type="application/json")

    server.answer = padded
    with pytest.raises(DataUnavailable, match="more than"):
        await store.delete(mint_key())


@pytest.mark.parametrize("name", ["{other}/00000000", "{key}/../../c/{other}"])
async def test_a_list_with_segments_of_another_image_does_not_get_them_deleted(
    server: Server, store: DataStore, name: str
) -> None:
    """For example from a proxy that drops the query."""
    key, other = mint_key(), mint_key()

    async def everything(request: web.Request) -> web.StreamResponse:
        rows = [{"name": name.format(key=key, other=other)}]
        return web.json_response(rows) if request.method == "GET" else web.Response(status=404)

    server.answer = everything
    await store.delete(key)
    assert not [asked for asked in server.asked if other in asked]


async def test_a_deletion_ends_although_the_server_confirms_that_of_any_segment(server: Server, tmp_path: Path) -> None:
    async def confirming(request: web.Request) -> web.StreamResponse:
        return web.Response(status=204 if len(server.asked) < 50 else 404)

    server.answer = confirming
    (file := tmp_path / "secret").write_text("s")
    url = f"{server.url}/auth"
    config = SwiftConfig(name="s", container="c", auth="v1", auth_url=url, user="u", password_file=file)
    store = open_data_store(config, Limits(swift_segments_max=5))
    await store.delete(mint_key())
    await store.close()
    assert sum(asked.startswith("DELETE") for asked in server.asked) == 1 + 5


@pytest.mark.parametrize(("span", "size"), [("bytes 5-14/20", 10), (None, 10), ("bytes 0-9/20", 20)])
async def test_other_bytes_than_were_asked_for_are_not_passed_on(
    server: Server, store: DataStore, span: str | None, size: int
) -> None:
    server.answer = {"status": 206, "body": bytes(size), "headers": {"Content-Range": span} if span else {}}
    with pytest.raises(DataUnavailable, match="store s"):
        await anext(store.read(mint_key(), 0, 10))
