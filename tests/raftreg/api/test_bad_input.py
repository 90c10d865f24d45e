"""Requests that the registry's API refuses for their form, their size or their number."""

from __future__ import annotations

import asyncio
import dataclasses
import gzip
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from raftreg.config import Limits
from raftreg.protocol import wire
from tests.harness.registry import Http, registry, until
from tests.harness.registry_api.requests import BAD, create, image

pytestmark = pytest.mark.slow


async def test_bad_input_is_refused_with_a_sentence_and_changes_nothing(http: Http) -> None:
    before = (await http("GET", "status")).headers[wire.HEADER_REVISION]
    for method, path, data, status, code, sentence in BAD:
        answer = await http(method, path, data=data)
        assert (answer.status, answer.error["code"]) == (status, code), (method, path, data, answer.body)
        assert sentence in answer.error["message"], (method, path, data, answer.body)
        assert answer.error["definite"] is True
    assert (await http("GET", "status")).headers[wire.HEADER_REVISION] == before


@pytest.mark.parametrize(
    ("headers", "sentence"),
    [
        ({wire.HEADER_DEADLINE_MS: "soon"}, "milliseconds"),
        ({wire.HEADER_DEADLINE_MS: "0"}, "milliseconds"),
        ({wire.HEADER_KEY: ""}, "bytes"),
        ({wire.HEADER_KEY: "x" * 129}, "bytes"),
        ({wire.HEADER_USER: "x" * 300}, "characters"),
        ({"Content-Type": wire.MSGPACK}, "not msgpack"),
    ],
)
async def test_a_bad_header_is_refused_with_a_sentence(http: Http, headers: dict[str, str], sentence: str) -> None:
    answer = await http("POST", "images", image(), headers=headers)
    assert (answer.status, sentence in answer.error["message"]) == (400, True), answer.body


async def test_an_oversized_body_is_refused(http: Http) -> None:
    answer = await http("POST", "images", data=b"x" * (Limits().body_bytes_max + 1))
    assert (answer.status, answer.error["code"]) == (413, "too_large")
    assert str(Limits().body_bytes_max) in answer.error["message"]
    await create(http)


async def served(http: Http) -> bool:
    return (await http("GET", "status")).status == 200


async def test_a_body_that_does_not_arrive_is_given_up(tmp_path: Path) -> None:
    limits = dataclasses.replace(Limits(), body_max_s=0.2)
    ends = asyncio.Event()

    async def endless() -> AsyncIterator[bytes]:
        yield b"{"
        await ends.wait()

    async with registry(tmp_path, limits=limits) as cluster, cluster.http() as http:
        url, headers = f"{http.url}{wire.PREFIX}/images", {"Content-Type": "application/json"}
        async with http.session.post(url, data=endless(), headers=headers) as slow:
            assert (slow.status, (await slow.json())["error"]["code"]) == (400, "invalid")
        ends.set()
        assert (await http("POST", "images", image())).status == 201


async def test_bodies_take_a_bounded_part_of_the_memory(tmp_path: Path) -> None:
    limits = dataclasses.replace(Limits(), bodies_max_bytes=1000)
    async with registry(tmp_path, limits=limits) as cluster, cluster.http() as http:
        refused = await http("POST", "images", image(name="x" * 1000))
        assert (refused.status, refused.error["code"]) == (429, "too_many_requests")
        assert (await http("POST", "images", image())).status == 201


async def test_more_requests_than_the_limit_are_refused_at_once(tmp_path: Path) -> None:
    limits = dataclasses.replace(Limits(), requests_max=4)
    async with registry(tmp_path, limits=limits) as cluster, cluster.http() as http:
        feeds = [await http.session.get(f"{http.url}{wire.PREFIX}/changes?after=1.0") for _ in range(2)]
        refused = await http("GET", "status")
        assert (refused.status, refused.headers["Retry-After"]) == (429, "1")
        for feed in feeds:
            feed.close()
        await until(lambda: served(http))


async def test_a_compressed_body_is_refused_and_not_decompressed(http: Http) -> None:
    answer = await http("POST", "ids", data=gzip.compress(b'{"count": 1}'), headers={"Content-Encoding": "gzip"})
    assert (answer.status, "Content-Encoding" in answer.error["message"]) == (400, True)
