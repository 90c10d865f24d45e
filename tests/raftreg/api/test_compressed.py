"""Compressed bodies, between the client and a real registry."""

import contextlib

import aiohttp
import pytest

from raftreg.client.client import Client
from raftreg.protocol import wire
from raftreg.wan import compression
from tests.harness.registry import registry

pytestmark = pytest.mark.slow

PROPERTIES = {"text": "compressible " * 4000}


async def test_requests_responses_and_the_changefeed_are_compressed_at_every_peer(tmp_path):
    async with registry(tmp_path, "abc", api_tls=False) as cluster:
        for url in cluster.urls:
            async with Client([url]) as client:
                (start,) = [chunk["start"] async for chunk in client.bootstrap()]
                image = await client.create_image(attributes={}, properties=PROPERTIES)
                async with contextlib.aclosing(client.changes(start)) as messages:
                    async for message in messages:
                        if message.get("kind") == "image":
                            break
                assert message["image"]["properties"] == image["properties"] == PROPERTIES
                assert client.traffic.sent_bytes + client.traffic.received_bytes < len(PROPERTIES["text"]) / 5


async def test_a_client_that_only_sends_accept_encoding_gets_a_plain_response(plain):
    url = f"{plain.url('a')}{wire.PREFIX}/images"
    body = {"attributes": {}, "properties": PROPERTIES}
    async with (
        aiohttp.ClientSession(auto_decompress=False) as http,
        http.post(url, json=body, headers={"Accept-Encoding": "gzip, zstd"}) as response,
    ):
        assert (await response.json())["image"]["properties"] == PROPERTIES


@pytest.mark.parametrize(
    ("body", "status"), [(compression.compress(bytes(2 << 20)), 413), (b"{}", 400)], ids=["large", "plain"]
)
async def test_a_body_that_unpacks_to_too_much_or_not_at_all_is_refused(plain, body, status):
    url = f"{plain.url('a')}{wire.PREFIX}/images"
    async with (
        aiohttp.ClientSession() as http,
        http.post(url, data=body, headers={"Content-Encoding": "zstd"}) as response,
    ):
        assert response.status == status


async def test_an_optional_body_is_the_same_when_its_handler_runs_again(plain, monkeypatch):
    """A handler runs again after a change of the leader."""

    async def handle_twice(self, request, handler):
        await handler(request)
        return await handler(request)

    monkeypatch.setattr("raftreg.api.admission.RegistryAdmission._handle_or_forward", handle_twice)
    async with Client(plain.urls) as client:
        await client.register_gateway("fra", "fra-1", "https://fra:1")
        assert (await client.heartbeat("fra", "fra-1", level=99))["gateway"] == "fra-1"
