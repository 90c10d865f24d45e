"""A cached page is what a new list would show to this very client."""

import asyncio
import random

import pytest

from tests.harness.gateway import FORMATS, OCTETS, running
from tests.harness.group import group
from tests.harness.uploads import HeldUpload
from zonegw.access.policy import Policy
from zonegw.access.property_protection import OPERATIONS, PropertyProtections
from zonegw.api import cached_pages, v2
from zonegw.identity.static_tokens import create_token, revoke_token
from zonegw.images.pages import read_page

pytestmark = pytest.mark.slow


@pytest.fixture
def reads(monkeypatch):
    """The queries of the pages that were not cached."""
    queries = []

    async def counted(images, who, query):
        queries.append(query)
        return await read_page(images, who, query)

    monkeypatch.setattr(v2, "read_page", counted)
    return queries


async def test_every_client_lists_what_it_is_shown_after_every_kind_of_change(tmp_path, reads):
    chance, made, lists = random.Random(1), [], 0
    async with running(tmp_path) as zone:
        tokens, config = zone.gateway.config.auth.tokens_file, zone.gateway.config
        zone.tokens["promoted"] = create_token(tokens, user="alice", project="demo", roles=["admin"])

        async def compare():
            nonlocal lists
            for user, form in chance.sample([("alice", "all"), ("alice", ""), ("bob", ""), ("promoted", "")], 4):
                options, shown = {"user": user, "headers": {"X-Zonegw-Attributes": form}}, []
                for image in reversed(made):
                    async with zone.ask("GET", f"{image['self']}?never-asked={lists}", **options) as new:
                        shown += [await new.json()] if new.ok else []
                        async with zone.ask("GET", image["self"], **options) as usual:
                            assert await usual.read() == await new.read()
                for _ in range(2):
                    assert (await zone.get("/v2/images", **options))["images"] == shown
                    lists += 1

        made.append(await zone.create(secret="x", **FORMATS))
        await compare()
        upload = await HeldUpload.begun(zone, b"data")
        made.append(upload.image)
        await compare()
        assert await upload.finish() == 204
        await compare()
        assert await zone.status("PUT", f"{made[0]['self']}/stage", data=b"x", headers=OCTETS) == 204
        await compare()
        assert await zone.status("DELETE", made[1]["self"]) == 204
        await compare()
        config.protections.reload(PropertyProtections([{"pattern": ".*"} | {one: ["admin"] for one in OPERATIONS}]))
        await compare()
        config.policy.reload(Policy({"get_image": "role:admin"}))
        await compare()
        revoke_token(tokens, zone.tokens["promoted"])
        assert await zone.status("GET", "/v2/images", user="promoted") == 401
    assert len(reads) < lists


async def test_a_page_is_not_kept_if_a_write_came_while_it_was_read(tmp_path, monkeypatch):
    is_read, may_end = asyncio.Event(), asyncio.Event()

    async def held(images, who, query):
        page = await read_page(images, who, query)
        if not is_read.is_set():
            is_read.set()
            await may_end.wait()
        return page

    monkeypatch.setattr(v2, "read_page", held)
    async with running(tmp_path) as zone:
        early = asyncio.create_task(zone.names())
        await is_read.wait()
        await zone.create(name="new")
        assert await zone.names(user="bob") == []
        may_end.set()
        assert (await early, await zone.names()) == ([], ["new"])


async def test_large_pages_and_the_oldest_ones_are_read_again(tmp_path, monkeypatch, reads):
    monkeypatch.setattr(cached_pages, "PAGE_MAX_BYTES", 5000)
    monkeypatch.setattr(cached_pages, "PAGES_MAX_BYTES", 10_000)
    async with running(tmp_path) as zone:
        queries = [*2 * ["?name=" + 5000 * "x"], *2 * [f"?limit={limit}" for limit in range(1, 7)]]
        for query in queries:
            await zone.names(query)
    assert len(reads) == len(queries)


@pytest.mark.release
async def test_every_gateway_of_a_group_lists_a_write_at_once(tmp_path):
    async with group(tmp_path) as gateways:
        for count, writer in enumerate("abc", 1):
            await gateways[writer].create(name=writer)
            for reader in "abcabc":
                assert sorted(await gateways[reader].names()) == [*"abc"[:count]]
