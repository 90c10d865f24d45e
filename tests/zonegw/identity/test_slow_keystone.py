"""A Keystone that takes its time holds up only who asks too much."""

from __future__ import annotations

import asyncio
from pathlib import Path

from aiohttp import web

from tests.harness.gateway import until
from tests.harness.keystone.scripted import Keystone as Answers
from tests.harness.keystone.scripted import serving, status


async def test_fresh_tokens_of_one_address_wait_for_a_slow_keystone_and_keep_their_connections(tmp_path):
    asked, answer = [], asyncio.Event()

    class Slow(Answers):
        async def validate(self, request):
            asked.append(request)
            await answer.wait()
            return await super().validate(request)

    keystone, tokens, clients = Slow(), [f"fresh-{n}" for n in range(20)], []
    keystone.tokens |= {token: ["reader"] for token in tokens}
    limits = {"keystone_requests_max": 8, "connections_address_max": 3, "requests_max": 2}
    async with serving(tmp_path, keystone, "wait_max_s = 60", **limits) as zone:
        for token in tokens:
            clients.append(asyncio.create_task(status(zone, token)))
            await until(
                lambda: len(zone.gateway.machine.keystone_tokens._validations) == len(clients), "the token to wait"
            )
        await until(lambda: len(asked) == 4, "half of the places to be taken")
        answer.set()
        assert await asyncio.gather(*clients) == [200] * 20
        assert not zone.gateway.connections.closed


async def test_clients_of_a_trusted_balancer_are_told_apart(tmp_path: Path) -> None:
    asked, answer = [], asyncio.Event()

    class Slow(Answers):
        async def validate(self, request: web.Request) -> web.Response:
            asked.append(request.headers["X-Subject-Token"])
            await answer.wait()
            return web.Response(status=404)

    images = 'trusted_proxies = ["127.0.0.0/8"]'
    async with serving(tmp_path, Slow(), "wait_max_s = 60", images=images, keystone_requests_max=2) as zone:

        def ask(token: str, client: str) -> asyncio.Task[int]:
            headers = {"X-Auth-Token": token, "X-Forwarded-For": f"198.51.100.1, {client}"}
            return asyncio.create_task(zone.status("GET", "/v2/images", user=None, headers=headers))

        first = ask("one", "192.0.2.1")
        await until(lambda: asked == ["one"], "the first question")
        second = ask("two", "192.0.2.1")
        other = ask("three", "192.0.2.2")
        await until(lambda: asked == ["one", "three"], "the question of another client")
        answer.set()
        assert [await first, await second, await other] == [401, 401, 401]
