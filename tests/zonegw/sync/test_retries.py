"""Retries of parked writes that overlap, and the bound on what they remember."""

import pytest

from tests.harness.gateway import until
from tests.harness.parked import parked_create, retry_lost

pytestmark = pytest.mark.slow


async def test_of_two_retries_of_one_write_only_the_first_requeues_it(fra, client):
    image = await parked_create(fra, "backup")
    (row,) = fra.parked()
    for requeued in (1, 0):
        assert await fra.gateway.sync.retries.retry(row, image["id"]) == requeued
        await fra.drained()
    assert fra.parked() == []
    assert [image["name"] for image in (await client.list_images())["images"]] == ["backup"]


@pytest.mark.parametrize("limits", [{"renumbered_max": 2}])
async def test_only_the_latest_former_numbers_of_retried_creates_are_remembered(fra):
    numbers = []
    for name in ("first", "second", "third"):
        await until(lambda: fra.gateway.db.ids.on_hand(fra.gateway.store.read()) > 0, "an ID block")
        numbers.append((await parked_create(fra, name))["os_glance_v1_id"])
    assert await retry_lost(fra) == {}
    remembered = [int.from_bytes(key, "big") for key, _ in fra.gateway.store.read().scan("renumbered")]
    assert remembered == numbers[1:]
