"""A gateway that restarts without the registry still says how stale it is."""

import time

import pytest

from tests.harness.gateway import running, until
from tests.harness.restoring import restorable, zone_of
from zonegw.sync.last_contact import SAVE_EVERY_S, LastContact


@pytest.mark.slow
async def test_the_staleness_outlasts_restarts_and_counts_the_time_between_them(tmp_path):
    began = time.monotonic()
    async with restorable(tmp_path) as registry:
        async with zone_of(registry, tmp_path) as zone:
            await until(lambda: zone.gateway.db.feed_state.has_caught_up, "a heartbeat")
            await zone.create()
            await zone.drained()
            await registry.stop(zone)
        cut = time.monotonic()
        for _ in range(2):
            async with running(tmp_path / "fra", registry=registry.cluster) as zone:
                least_s = time.monotonic() - cut
                async with zone.ask("GET", "/v2/images") as answer:
                    assert least_s <= float(answer.headers["X-Zonegw-Staleness"]) <= time.monotonic() - began
                assert not zone.gateway.db.feed_state.has_caught_up, (
                    "data are removed only after a contact of this process"
                )


@pytest.mark.parametrize(
    ("later", "age_s"),
    [({"wall": 1500, "next boot": 9}, 600), ({"wall": 950, "boot": 700}, 600), ({"wall": 800, "next boot": 9}, None)],
    ids=["reboot", "clock set back", "both"],
)
def test_it_is_saved_now_and_then_and_dated_by_the_clocks_that_last(store, later, age_s):
    contact = LastContact(store, lambda: 100.0, lambda: {"wall": 1000, "boot": 200})
    assert contact.age_s() is None
    contact.save(0.0)
    contact.save(SAVE_EVERY_S / 2)
    assert LastContact(store, lambda: 5.0, lambda: later).age_s() == age_s
