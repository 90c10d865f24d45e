"""How long requests to a store are repeated with the default limits, on a simulated clock."""

import contextlib

import pytest

from zonegw.config.limits import Limits
from zonegw.stores.retries import Retries, Temporary, Unanswered

THROTTLED, DOWN = Temporary("busy", cause=""), Unanswered("down", cause="")


class Store:
    def __init__(self):
        self.now = 0
        self.retries = Retries(Limits(), lambda: self.now, self.sleep)

    async def sleep(self, seconds):
        self.now += seconds

    async def request(self, error, for_s, *, is_write=True):
        """Whether it succeeds at a store that fails for so long; `now` is then the time that it took."""
        self.now = 0

        async def attempt():
            if self.now < for_s:
                raise error
            return True

        with contextlib.suppress(Temporary):
            return await self.retries.run(attempt, is_write=is_write)
        return False


@pytest.mark.parametrize(("is_write", "patience_s"), [(True, 180), (False, 30)])
async def test_throttling_is_borne_for_a_bounded_time(is_write, patience_s):
    store = Store()
    assert await store.request(THROTTLED, patience_s - 10, is_write=is_write)
    assert not await store.request(THROTTLED, patience_s + 1, is_write=is_write)


async def test_only_writes_wait_for_a_restart_and_none_for_a_store_that_stays_down():
    store = Store()
    assert not await store.request(DOWN, 2), "it has never worked"
    assert await store.request(DOWN, 0)
    assert not await store.request(DOWN, 2, is_write=False)
    assert await store.request(DOWN, 170)
    assert not await store.request(DOWN, 181)
    assert not await store.request(DOWN, 2)


async def test_the_pause_that_a_store_asks_for_is_kept():
    store = Store()
    assert await store.request(Temporary("busy", cause="", wait_s=42), 1)
    assert store.now == 42
