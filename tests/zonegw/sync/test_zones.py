"""Other zones come from the changefeed; the list of all is read only where that is not enough."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from tests.harness.background import working
from tests.harness.database.zone_list import ScriptedZoneList
from tests.harness.gateway import running, until
from tests.harness.registry import registry
from zonegw.config.limits import Limits
from zonegw.database import zone_end
from zonegw.database.local_store import LocalStore
from zonegw.sync.zones import FEED_TRUSTED_PERIODS, Zones


def ams(version: int) -> dict[str, Any]:
    return {"zone": "ams", "version": version, "gateways": {"ams-1": {"endpoint": f"https://ams:{version}"}}}


@pytest.fixture
async def listed(tmp_path: Path) -> AsyncIterator[ScriptedZoneList]:
    store = LocalStore(tmp_path, Limits())
    yield ScriptedZoneList(store)
    store.close()


async def test_a_gateway_learns_of_a_changed_zone_from_the_feed_and_reads_all_after_a_resync(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with (
        registry(tmp_path) as cluster,
        cluster.client() as operator,
        running(tmp_path / "fra", registry=cluster) as fra,
    ):
        await until(lambda: fra.gateway.db.feed_state.is_current, "the feed")
        asked: list[Zones] = []
        monkeypatch.setattr(Zones, "refresh_soon", lambda zones: asked.append(zones))
        await cluster.add_zones("ams")
        for endpoint in ("https://ams:1", "https://ams:2"):
            await operator.register_gateway("ams", "ams-1", endpoint)
            await until(lambda: fra.gateway.sync.zones.endpoints("ams") == [endpoint], endpoint)  # noqa: B023
        assert not asked
        fra.gateway.sync.feed.resync_soon()
        await until(lambda: bool(asked), "the list to be asked for")


async def test_a_feed_that_fails_in_any_way_is_not_current(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with registry(tmp_path) as cluster, running(tmp_path / "fra", registry=cluster) as fra:
        await until(lambda: fra.gateway.db.feed_state.is_current, "the feed")
        monkeypatch.setattr(fra.gateway.sync.feed, "_take", lambda _message: 1 / 0)
        await until(lambda: not fra.gateway.db.feed_state.is_current, "its failure")


@pytest.mark.parametrize(("fed", "in_list"), [(2, 3), (3, 2)])
@pytest.mark.parametrize("is_list_first", [False, True])
async def test_the_newer_version_counts_whether_list_or_feed_brings_it(
    listed: ScriptedZoneList, fed: int, in_list: int, is_list_first: bool
) -> None:
    refreshing = asyncio.create_task(listed.known.refresh())
    await until(lambda: listed.asked == 1, "the request")
    if not is_list_first:
        await listed.feed(ams(fed))
    listed.answers.put_nowait({"ams": ams(in_list)})
    await refreshing
    if is_list_first:
        await listed.feed(ams(fed))
    assert listed.known.endpoints("ams") == ["https://ams:3"]


async def test_a_restored_registry_takes_versions_back(listed: ScriptedZoneList) -> None:
    await listed.refresh({"ams": ams(8)})
    await listed.feed(ams(9))
    await listed.refresh({"ams": ams(2)})
    await listed.feed(ams(3))
    assert listed.known.endpoints("ams") == ["https://ams:3"]


async def test_only_the_leader_says_that_a_zone_is_retired(tmp_path: Path) -> None:
    """A stolen observer could otherwise make this zone refuse the other, and forget the data that it has there."""
    with contextlib.closing(LocalStore(tmp_path, Limits())) as store:
        listed = ScriptedZoneList(store, refresh_s=3600)
        async with working(listed.known.worker(lambda: True)):
            await until(lambda: listed.asked == 1, "the first request")
            await listed.feed(ams(9) | {"retired": {}})
            listed.answers.put_nowait({"ams": ams(2)})
            await until(lambda: listed.asked == 2, "the second request")
            assert zone_end.retired_zones(store.committed()) == []
            listed.answers.put_nowait({"ams": ams(3) | {"retired": {}}})
            await until(lambda: zone_end.retired_zones(store.committed()) == ["ams"], "the retirement")
            assert listed.known.endpoints("ams") == ["https://ams:3"]


@pytest.mark.parametrize("zone", [None, 7, {}, {"zone": 7}, {"zone": []}, {"zone": "bad", "gateways": ["x"]}])
async def test_a_zone_of_another_form_stops_no_feed(listed: ScriptedZoneList, zone: Any) -> None:
    await listed.feed(ams(1))
    await listed.feed(zone)
    assert listed.known.with_endpoints() == ["ams"]


async def test_a_damaged_row_of_zones_stops_no_feed(listed: ScriptedZoneList) -> None:
    with listed.store.transaction() as txn:
        txn.put("meta", b"zones", b"\xc1")
    await listed.feed(ams(1))


@pytest.mark.parametrize("current_for", [5, 10**6])
async def test_the_list_is_read_seldom_while_the_feed_is_current(listed: ScriptedZoneList, current_for: int) -> None:
    looks = 0

    def is_current() -> bool:
        nonlocal looks
        looks += 1
        return looks < current_for

    listed.answers.put_nowait({})
    async with working(listed.known.worker(is_current)):
        await until(lambda: listed.asked == 2, "the second request")
    assert looks == min(current_for, FEED_TRUSTED_PERIODS - 1)  # the last period ends with a request in any case


async def test_after_a_restart_the_list_is_read_only_if_the_stored_one_may_differ(listed: ScriptedZoneList) -> None:
    sent = []

    class Source:
        async def directory(self, known: str | None) -> tuple[str, dict[str, Any] | None]:
            sent.append(known != "digest")
            return "digest", {"ams": ams(1)} if sent[-1] else None

    for _ in range(2):
        await Zones(listed.store, Source(), Limits()).refresh()
    await listed.feed(ams(9))  # as a stolen observer might
    await Zones(listed.store, Source(), Limits()).refresh()
    assert (sent, listed.known.endpoints("ams")) == ([True, False, True], ["https://ams:1"])
