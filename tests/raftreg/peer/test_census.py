"""Lost images are counted in steps, as `raftreg image lost` lists them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest
from prometheus_client import generate_latest

from raftreg.api.metrics import census_metrics
from raftreg.listeners.metrics import AtScrape
from raftreg.peer import census
from raftreg.state.encoding.tables import View, image_key
from raftreg.state.images.listing import list_images
from tests.harness.background import working
from tests.harness.registry import until
from tests.harness.scrapes import samples
from tests.harness.state_life import Life, create, location, update

COPIES: list[list[dict[str, Any]]] = [
    [location("a", "fra")],
    [location("a", "ber")],
    [location("a", "ber"), location("b", "fra")],
    [{**location("a", "fra"), "status": "pending"}],
    [{**location("a", "fra"), "status": "pending"}, location("b", "ber")],
]


@pytest.fixture(autouse=True)
def images(life: Life, monkeypatch: pytest.MonkeyPatch) -> None:
    """One for each of COPIES, and one without data. Only fra is live."""
    monkeypatch.setattr(census, "STEP_ROWS", 2)
    for zone in ("fra", "ber"):
        life.ok({"op": "register_zone", "zone": zone})
    life.ok({"op": "set_zone_lease", "zone": "fra", "live": True})
    for number, copies in enumerate(COPIES, 1):
        locations = [{**copy, "key": f"{copy['key']}{number}"} for copy in copies]
        life.ok(create(str(number), disk_format="raw", container_format="bare", size=1))
        life.ok(update(number, set={"status": "active"}, add_locations=locations))
    life.ok(create("queued"))


def test_the_count_is_that_of_the_list(life: Life) -> None:
    steps = census.count_lost(lambda: life.view)
    assert [next(steps), next(steps)] == [None, None]
    with pytest.raises(StopIteration) as end:
        next(steps)
    assert end.value.value == {"zone_away": 2, "no_copy": 1, "zone_retired": 0}
    assert len(list_images(life.view, limit=10, lost=True)[0]) == 3


async def test_each_of_a_thousand_lost_zones_has_its_own_series(life: Life) -> None:
    names = [f"edge-{number}" for number in range(1000)]
    life.do(*({"op": "register_zone", "zone": name} for name in names))
    zones = census.Census(lambda: life.view, census.count_zones)
    await zones.worker().step()
    seen = samples(generate_latest(AtScrape(lambda: census_metrics(zones.latest(), None))).decode())
    assert seen.keys() >= {f'raftreg_zone_away_since_timestamp_seconds{{zone="{name}"}}' for name in names}


async def test_a_count_is_repeated_only_after_a_change_and_survives_a_damaged_row(life: Life) -> None:
    counts = 0

    def count(view: Callable[[], View]) -> census.Steps[dict[str, int]]:
        nonlocal counts
        counts += 1
        return census.count_lost(view)

    async def becomes(expected: dict[str, int] | None) -> None:
        async def is_so() -> bool:
            return lost.latest() == expected

        await until(is_so)

    lost = census.Census(lambda: life.view, count)
    async with working(lost.worker()):
        await becomes({"zone_away": 2, "no_copy": 1, "zone_retired": 0})
        await asyncio.sleep(0)  # it has been asked again
        life.ok({"op": "set_zone_lease", "zone": "ber", "live": True})
        await becomes({"zone_away": 0, "no_copy": 1, "zone_retired": 0})
        assert counts == 2
        life.ok({"op": "register_zone", "zone": "lon"})
        life.view.put(image_key(1), b"\xc1")
        await becomes(None)
