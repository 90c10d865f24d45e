"""What a store sends to S3, seen on the link to real servers: its signatures, and the requests of its check."""

import asyncio
import re
import time
from contextlib import AsyncExitStack

import pytest

from raftreg.service.known_time import known_time
from tests.harness.stores.kinds import LARGE, LIMITS, SMALL, for_kinds, kind, store, store_of
from tests.harness.stores.link import Answer
from tests.harness.stores.streams import broken, pieces, read
from zonegw.errors import BadRequest, DataUnavailable
from zonegw.stores.opening import open_data_store

__all__ = ["kind", "store"]  # fixtures

pytestmark = for_kinds("s3", "seaweed", "rgw")


async def use(store):
    for name, data in (("small", SMALL), ("large", LARGE)):
        await store.write(name, pieces(data))
        assert await read(store, name, 0, await store.size(name)) == data
    with pytest.raises(BadRequest):
        await store.write("interrupted", broken(LARGE))
    for name in ("small", "large", "interrupted"):
        await store.delete(name)


def shapes(link):
    """The requests so far without their values: method, bucket or object, names of parameters and of headers."""
    found = set()
    for line, headers in zip(link.asked, link.headers, strict=True):
        found.add((line.split()[0], line.count("/") > 1, *re.findall(r"[?&](\w+)", line), *sorted(headers)))
    return found


async def test_each_header_that_a_server_may_want_signed_is_signed(kind, store):
    """Amazon S3 demands that of `Content-MD5` and `x-amz-`, and Ceph 19.2.6 of `Content-Type`."""
    await use(store)
    seen = set()
    for headers in kind.link.headers:
        signed = set(re.search("SignedHeaders=([^,]+)", headers["Authorization"])[1].split(";"))
        sent = {name.lower() for name in headers}
        assert sent - signed <= {"accept", "accept-encoding", "authorization", "content-length", "user-agent"}
        seen |= signed
    assert {"content-md5", "content-type", "x-amz-content-sha256"} <= seen


@pytest.mark.parametrize("ahead_s", [-200 * 86_400, 3600])
async def test_a_gateway_with_a_wrong_clock_signs_with_the_time_of_a_store_that_refuses_its_own(
    kind, store, monkeypatch, ahead_s
):
    """Ceph and Amazon S3 refuse a signature that is 15 minutes off."""
    monkeypatch.setattr(known_time, "now_s", lambda: time.time() + ahead_s)
    await use(store)


async def test_a_check_sends_each_kind_of_request_and_leaves_nothing(kind, store):
    await store.check()
    checked = shapes(kind.link)
    assert await kind.everything() == []
    await use(store)
    assert shapes(kind.link) == checked


async def test_a_check_fails_at_any_refused_request_and_the_next_process_removes_what_it_left(kind, store):
    await store.check()
    for refused in range(len(kind.link.asked)):
        answers = iter([None] * refused + [Answer(403)])
        kind.link.fault = lambda _, answers=answers: next(answers, None)
        with pytest.raises(DataUnavailable, match="store s denies access"):
            await store.check()
        async with store_of(kind) as restarted:
            await restarted.check()
        assert await kind.everything() == []


async def test_nothing_piles_up_in_a_bucket_that_refuses_aborts(kind, store):
    kind.link.fault = lambda line: Answer(403) if re.match("DELETE .*uploadId", line) else None
    for _ in range(3):
        with pytest.raises(DataUnavailable, match="DELETE"):
            await store.check()
    assert len(await kind.everything()) == 1


async def test_the_checks_of_several_gateways_do_not_disturb_each_other(kind):
    async with AsyncExitStack() as stack:
        stores = [open_data_store(kind.config(), LIMITS, user) for user in "abc"]
        for one in stores:
            stack.push_async_callback(one.close)
        for _ in range(5):
            await asyncio.gather(*(one.check() for one in stores))
    assert await kind.everything() == []


async def test_an_endpoint_that_ends_in_the_bucket_is_named_and_leaves_nothing(kind):
    async with store_of(kind, endpoint=f"{kind.link.url}/{kind.container}") as store:
        with pytest.raises(DataUnavailable, match=r"`endpoint`|Key is not expected"):  # the latter is Swift's
            await store.check()
    assert await kind.everything() == []
