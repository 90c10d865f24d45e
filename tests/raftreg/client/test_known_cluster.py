"""A client refuses peers of another cluster, and of an epoch that has ended."""

import asyncio

import pytest

from raftreg import errors
from raftreg.client import Client
from raftreg.protocol import wire
from tests.harness.registry import registry
from tests.harness.registry_api.endpoints import prefer_endpoint


async def test_a_peer_of_another_cluster_is_passed_over_and_applies_nothing(tmp_path):
    async with (
        registry(tmp_path / "own", api_tls=False) as own,
        registry(tmp_path / "other", api_tls=False) as other,
        Client([*own.urls, *other.urls], attempt_s=10) as client,
        Client(other.urls) as of_other,
    ):
        for number, url in enumerate([*own.urls, *other.urls], 1):
            prefer_endpoint(client, url)
            assert await client.allocate_ids() == (number, number)
        assert await of_other.allocate_ids() == (1, 1)


async def test_writes_reads_and_the_changefeed_of_another_cluster_are_refused(cluster):
    async with cluster.client(cluster_id="another") as client:
        calls = *(client.allocate_ids() for _ in range(3)), client.list_images(), anext(client.changes("1.0"))
        for error in await asyncio.gather(*calls, return_exceptions=True):
            assert isinstance(error, errors.WrongCluster)
            assert error.definite
        assert (await client.peer_status())[cluster.url("a")]["name"] == "a"


async def test_the_response_of_a_peer_that_ignores_the_header_is_discarded(cluster):
    async def without_header(request, handler):
        del request.headers[wire.HEADER_EXPECT]
        return await handler(request)

    async with cluster.client(cluster_id="another") as client:
        client.http()._middlewares += (without_header,)
        with pytest.raises(errors.WrongCluster) as refused:
            await client.allocate_ids()
    assert not refused.value.definite


async def test_a_repeated_key_returns_its_lower_ids(client):
    assert [(await client.allocate_ids(key=key))[0] for key in ("a", None, "a", None)] == [1, 2, 1, 3]


@pytest.mark.parametrize("header", ["a b", "a -1", "a 1 2", "ä", "a " + "9" * 5000])
def test_a_malformed_expectation_is_a_bad_request(header):
    with pytest.raises(errors.BadRequest):
        wire.check_expected(header, "a", 1)
