"""An attacker has the certificate of the gateway of ams, and answers fra's requests as it likes."""

from __future__ import annotations

import asyncio
import hashlib
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack
from typing import Any

import pytest
from aiohttp import web

from raftreg.client.client import Client
from raftreg.credentials.certificates import server_context
from raftreg.state.validators.image_rules import LOCATIONS_MAX
from tests.harness.gateway import FORMATS, OCTETS, Zone
from tests.harness.images_api.locations import location
from tests.harness.registry import Registry
from tests.harness.stores.data_files import files
from tests.harness.stores.streams import evil
from zonegw.blobs.remote.client import RESPONSE_BYTES_MAX, STORE_NAMES_MAX
from zonegw.database import schema, usage
from zonegw.errors import DataUnavailable, StorageFull
from zonegw.stores.interface import mint_key

pytestmark = pytest.mark.slow

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]
READY = '{"zone": "ams"}'
TWO_STORES = "".join(
    f'\n[[stores]]\nname = "{name}"\ntype = "filesystem"\ndirectory = "{name}"\n' for name in ("default", "two")
)


def described(zone: str, key: str, data: bytes) -> dict[str, Any]:
    digests = {"md5": hashlib.md5(data, usedforsecurity=False).hexdigest(), "sha512": hashlib.sha512(data).hexdigest()}
    return {"zone": zone, "store": "default", "key": key, "size": len(data), **digests}


class Attacker:
    """`registry` is its client of the registry."""

    def __init__(self, registry: Client, fra: Zone, ams: Zone, stack: AsyncExitStack) -> None:
        self.registry, self._fra, self._ams, self._stack = registry, fra, ams, stack

    async def serve(self, handler: Handler, certificate_of: Zone | None) -> str:
        """The URL of a new server."""
        app = web.Application()
        app.router.add_route("*", "/{path:.*}", handler)
        runner = web.AppRunner(app, shutdown_timeout=0.1, handler_cancellation=True)
        await runner.setup()
        self._stack.push_async_callback(runner.cleanup)
        certificate = certificate_of and certificate_of.gateway.config.tls
        context = server_context(certificate) if certificate else None
        await web.TCPSite(runner, "127.0.0.1", 0, ssl_context=context).start()
        return f"{'https' if context else 'http'}://127.0.0.1:{runner.addresses[0][1]}"

    async def advertise(self, endpoint: str) -> None:
        await self.registry.register_gateway("ams", "ams-1", endpoint=endpoint)
        await self._fra.gateway.sync.zones.refresh()

    async def answer(self, handler: Handler) -> None:
        await self.advertise(await self.serve(handler, self._ams))

    async def image(self, place: dict[str, Any]) -> dict[str, Any]:
        """An image with this location, which fra has seen."""
        attributes = {"name": "bait", "owner": "demo", **FORMATS}
        made = await self.registry.create_image(attributes=attributes, home_zone="ams")
        await self.registry.update_image(made["number"], add_locations=[place])
        image = {"id": made["uuid"], "self": f"/v2/images/{made['uuid']}"}
        await self._fra.seen(image, stores={place["zone"]})
        return image


@pytest.fixture
async def attacker(cluster: Registry, fra: Zone, ams: Zone) -> AsyncIterator[Attacker]:
    async with AsyncExitStack() as stack:
        yield Attacker(await stack.enter_async_context(cluster.client("ams-1")), fra, ams, stack)


async def upload_to_ams(fra: Zone) -> int:
    image = await fra.create(name="n", **FORMATS)
    return await fra.status("PUT", f"{image['self']}/file", data=b"abc", headers=OCTETS | {"X-Image-Meta-Store": "ams"})


# -- answers ------------------------------------------------------------------------------------------------------


async def test_invalid_answers_make_a_zone_unreachable_and_nothing_else(fra: Zone, attacker: Attacker) -> None:
    answers: dict[str, bytes] = {}

    async def handler(request: web.Request) -> web.Response:
        await request.read()
        return web.Response(status=201 if request.method == "PUT" else 200, body=answers.get(request.method))

    await attacker.answer(handler)
    stores = (b"5", b"[5]", b'["a\\r\\nb"]', b'["\xff"]', b'["%s"]' % (b"a" * 100))
    invalid = [b"", b"[]", b"{", b'{"x":' + b"[" * 60_000, *(b'{"zone":"ams","stores":%s}' % one for one in stores)]
    for answers["GET"] in [*invalid, READY.encode() + b" " * RESPONSE_BYTES_MAX]:
        assert not await fra.gateway.machine.blobs.link.client.reaches("ams"), answers["GET"][:40]
    assert await fra.status("GET", "/v2/info/stores") == 200
    await fra.create(name="n")

    answers["GET"] = b'{"zone":"ams","stores":[%s]}' % b",".join(b'"s%d"' % number for number in range(5000))
    assert await fra.gateway.machine.blobs.link.client.reaches("ams")
    assert len(fra.gateway.machine.blobs.link.client.store_names["ams"]) == STORE_NAMES_MAX
    place = described("ams", "", b"abc")
    digests = b'"size":3,"md5":"%s","sha512":"%s"' % (place["md5"].encode(), place["sha512"].encode())
    for answers["PUT"] in [*invalid[:4], b"{}", b'{%s,"store":5}' % digests, b'{%s,"store":"a b"}' % digests]:
        assert await upload_to_ams(fra) == 503, answers["PUT"][:40]


@pytest.mark.parametrize("limits", [{"fetch_idle_max_s": 0.3}])
async def test_an_answer_that_drips_is_given_up(fra: Zone, attacker: Attacker) -> None:
    async def handler(request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse()
        await response.prepare(request)
        for _ in range(500):
            await response.write(b" ")
            await asyncio.sleep(0.02)
        await response.write(READY.encode())
        return response

    await attacker.answer(handler)
    with pytest.raises(DataUnavailable, match="no response in time"):
        await fra.gateway.machine.blobs.link.client.withdraw("ams", mint_key())
    with pytest.raises(DataUnavailable, match="no response in time"):
        async for _ in fra.gateway.machine.blobs.link.client.read("ams", mint_key(), 0):
            pass


async def test_requests_reach_gateways_of_the_zone_only(fra: Zone, attacker: Attacker) -> None:
    """Otherwise another zone could send requests into this zone's network."""
    asked: list[str] = []

    async def inner(request: web.Request) -> web.Response:
        asked.append(request.path)
        return web.Response(text=READY)

    async def redirect(request: web.Request) -> web.Response:
        await request.read()
        raise web.HTTPSeeOther(plain)

    plain = await attacker.serve(inner, None)
    # A zone without an endpoint of the right form has no store that a client could choose.
    unused = [plain, "https://a..b", "https://\u4e00:x@127.0.0.1:1", "https://[", "file:///etc", "x"]
    tried = [await attacker.serve(inner, fra), "https://127.0.0.1:99999", "https://[:]", None]
    for endpoint in [*unused, *tried]:
        await (attacker.advertise(endpoint) if endpoint else attacker.answer(redirect))
        assert await upload_to_ams(fra) == (400 if endpoint in unused else 503), endpoint
        with pytest.raises(DataUnavailable):
            await anext(fra.gateway.machine.blobs.link.client.read("ams", mint_key(), 0))
    assert asked == []


async def test_no_more_of_lost_data_is_taken_than_the_image_has(
    fra: Zone, attacker: Attacker, caplog: pytest.LogCaptureFixture
) -> None:
    async def handler(request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse()
        await response.prepare(request)
        await response.write(b"tiny, and so on without end")
        await asyncio.Event().wait()
        return response

    caplog.set_level(logging.INFO, "zonegw.copies.lost_data")
    await attacker.answer(handler)
    await attacker.image(described("fra", mint_key(), b"tiny"))
    await fra.gateway.copies.lost_data.check()
    assert "zone ams sent more bytes than were requested" in caplog.text
    assert files(fra) == []


# -- keys ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("limits", [{"more": TWO_STORES}])
async def test_a_key_of_one_store_is_refused_for_another(fra: Zone, ams: Zone) -> None:
    """The data would pass to the attacker's image, whose deletion removes them at once."""
    image, thief = await fra.create_active(b"precious", name="n"), await ams.create(name="thief")
    await fra.drained()
    with pytest.raises(DataUnavailable, match="data key is already in use"):
        await ams.gateway.machine.blobs.link.client.write(
            "fra", location(fra, image)["key"], thief["id"], evil(), "two"
        )
    assert await fra.data(image) == b"precious"


@pytest.mark.parametrize("is_complete", [False, True])
async def test_false_data_in_the_cache_do_not_serve_a_true_image_with_their_key(
    fra: Zone, attacker: Attacker, is_complete: bool
) -> None:
    key, is_asked, may_answer = mint_key(), asyncio.Event(), asyncio.Event()

    async def handler(request: web.Request) -> web.Response:
        is_asked.set()
        await may_answer.wait()
        return web.Response(body=b"EVIL")

    await attacker.answer(handler)
    image = await attacker.image(described("ams", key, b"EVIL"))
    first = asyncio.create_task(fra.data(image))
    await is_asked.wait()
    if is_complete:
        may_answer.set()
        await first
    await attacker.registry.update_image(image["id"], add_locations=[described("ams", key, b"good")])
    await fra.seen(image, version=3)
    if not is_complete:
        assert await fra.status("GET", f"{image['self']}/file") == 503
        may_answer.set()
    assert await first == b"EVIL"
    assert await fra.status("GET", f"{image['self']}/file") == 503


@pytest.mark.parametrize("limits", [{"remote_uploads_max_bytes": 6}])
@pytest.mark.parametrize("lie", [{"sha512": "0" * 128}, {"size": 1}, {"store": "other"}, {"zone": "ams"}])
async def test_data_that_are_registered_falsely_still_count_as_the_senders(
    fra: Zone, ams: Zone, attacker: Attacker, lie: dict[str, Any]
) -> None:
    """Deleting the image would not remove them."""
    key, image = mint_key(), await ams.create(name="n")
    await ams.drained()
    await ams.gateway.machine.blobs.link.client.write("fra", key, image["id"], evil())
    await attacker.registry.update_image(image["id"], add_locations=[described("fra", key, b"EVIL") | lie])
    await fra.seen(image, stores={lie.get("zone", "fra")})
    with pytest.raises(StorageFull):
        await ams.gateway.machine.blobs.link.client.write("fra", mint_key(), image["id"], evil())
    assert fra.gateway.store.read().row(schema.DEPOSITS, key.encode())["size"] == 4


# -- sums ---------------------------------------------------------------------------------------------------------


async def test_a_usage_beyond_64_bits_is_counted_and_taken_back(fra: Zone, attacker: Attacker) -> None:
    """The registry bounds the sum of active copies only, and a gateway counts the missing ones too."""
    size = (1 << 53) - 1
    place, each = described("far", "", b"") | {"size": size, "status": "pending"}, size * LOCATIONS_MAX
    count = (1 << 64) // each + 1
    for _ in range(count):
        places = [place | {"key": mint_key()} for _ in range(LOCATIONS_MAX)]
        made = await attacker.registry.create_image(attributes={"owner": "demo", "size": size}, locations=places)
    await fra.seen({"id": made["uuid"]})
    assert usage.of(fra.gateway.store.read(), "demo") == usage.Usage(count, count * each)
    assert await fra.status("GET", "/v2/info/usage") == 200
    await attacker.registry.delete_image(made["number"])
    await fra.gone({"id": made["uuid"]})
    assert usage.of(fra.gateway.store.read(), "demo") == usage.Usage(count - 1, (count - 1) * each)
