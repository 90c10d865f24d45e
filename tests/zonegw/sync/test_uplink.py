"""The link to a registry that has forgotten the zone, as after a restore of an older backup."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from raftreg import errors
from raftreg.client.client import Client
from raftreg.credentials.revocations import RevocationList
from raftreg.model.feature_levels import FEATURE_LEVEL
from tests.harness.gateway import settings, until
from zonegw.config.limits import Limits
from zonegw.sync.uplink import Uplink

LEASE = {"state": None, "level": FEATURE_LEVEL, "zones": 1, "lease_s": 10, "time_us": 0}


class Restored(Client):
    """Loses its zones in the first heartbeat."""

    def __init__(self) -> None:
        super().__init__(["http://registry:1"])
        self._zones: set[str] = set()
        self._is_restored = False

    async def register_zone(self, zone: str, **_fields: Any) -> Any:
        self._zones.add(zone)

    async def register_gateway(self, zone: str, gateway: str, endpoint: str) -> Any:
        return None

    async def heartbeat(self, zone: str, gateway: str, *, deadline_s: float | None = None, **_others: object) -> Any:
        if not self._is_restored:
            self._is_restored = True
            self._zones.clear()
            raise errors.Unreachable("the registry is restored")
        if zone not in self._zones:
            raise errors.NotFound(f"zone {zone} is not registered", code="zone_not_found")
        return LEASE


class WithoutQuorum(Client):
    """Tries until its deadline, which is that of the uplink."""

    async def register_zone(self, zone, **_fields):
        await asyncio.sleep(0.06)
        raise errors.NoQuorum("c knows no leader")


async def test_a_link_that_is_down_names_the_cause_that_the_client_found(tmp_path):
    config = settings(tmp_path)
    config = replace(config, limits=replace(config.limits, uplink_deadline_s=0.05))
    uplink = Uplink(config, WithoutQuorum(["http://registry:1"]))
    before, probing = uplink.problem.text, asyncio.create_task(uplink.run_heartbeats())
    await until(lambda: uplink.problem.text != before, "the first attempt")
    probing.cancel()
    assert uplink.problem.text == "no_quorum: c knows no leader"


async def test_a_gateway_registers_again_at_a_registry_that_forgot_its_zone(tmp_path: Path) -> None:
    config = settings(tmp_path)
    config = replace(config, limits=replace(config.limits, heartbeat_interval_s=0))
    uplink, up = Uplink(config, Restored()), asyncio.Event()
    uplink.on_link_change(lambda is_up: up.set() if is_up else None)
    probing = asyncio.create_task(uplink.run_heartbeats())
    try:
        async with asyncio.timeout(20):
            await up.wait()
    finally:
        probing.cancel()


async def test_the_wait_for_a_heartbeat_counts_over_failures_and_ends_with_an_answer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    waits: list[float] = []
    monkeypatch.setattr("zonegw.sync.uplink.age_now", lambda: len(waits))  # a second for each attempt

    class Watched(Restored):
        async def register_zone(self, zone: str, **_fields: Any) -> Any:
            waits.append(uplink.unanswered_s())
            await super().register_zone(zone)

    config = settings(tmp_path)
    config = replace(config, limits=replace(config.limits, heartbeat_interval_s=0))
    uplink, up = Uplink(config, Watched()), asyncio.get_running_loop().create_future()
    uplink.on_link_change(lambda _: up.set_result(uplink.unanswered_s()))
    probing = asyncio.create_task(uplink.run_heartbeats())
    try:
        assert await asyncio.wait_for(up, 20) == 0
    finally:
        probing.cancel()
    assert waits == [0, 1]


@pytest.mark.parametrize(("round_trip_s", "deadline_s"), [(0, 1.5), (0.6, 2.7), (4, 3)])
async def test_a_heartbeat_has_time_for_a_new_connection(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, round_trip_s: float, deadline_s: float
) -> None:
    deadlines: list[float | None] = []
    second = asyncio.Event()
    monkeypatch.setattr("zonegw.sync.uplink.age_now", lambda: len(deadlines) * round_trip_s)

    class Distant(Restored):
        async def heartbeat(self, zone: str, gateway: str, *, deadline_s: float | None = None, **_: object) -> Any:
            deadlines.append(deadline_s)
            if len(deadlines) == 2:
                second.set()
            return LEASE

    config = settings(tmp_path)
    config = replace(config, limits=replace(config.limits, heartbeat_interval_s=0))
    probing = asyncio.create_task(Uplink(config, Distant()).run_heartbeats())
    try:
        await asyncio.wait_for(second.wait(), 20)
    finally:
        probing.cancel()
    assert deadlines[1] == pytest.approx(deadline_s)


@pytest.mark.parametrize(("zones", "takes_s", "waits_s"), [(249, 5, []), (1000, 0.1, []), (1000, 5, [60, 60])])
async def test_only_a_gateway_that_finds_a_large_registry_crowded_delays_its_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, zones: int, takes_s: float, waits_s: list[float]
) -> None:
    knocks, waited = [], []

    class Crowded(Restored):
        async def request(self, method: str, path: str, **_options: Any) -> Any:
            if path == "/healthcheck":
                knocks.append(takes_s)

        async def poll_revocations(self, known: RevocationList, deadline_s: float, **_options: Any) -> Any:
            return []

    async def sleep(seconds: float) -> None:
        waited.append(seconds)

    uplink = Uplink(replace(settings(tmp_path), limits=Limits()), Crowded())
    uplink.expect_zones(zones)
    with monkeypatch.context() as patch:
        patch.setattr("zonegw.sync.uplink.age_now", lambda: sum(knocks))
        patch.setattr("random.uniform", max)
        patch.setattr("asyncio.sleep", sleep)
        await asyncio.gather(uplink.revocations(RevocationList()), uplink.revocations(RevocationList()))
    assert (len(knocks), waited) == (zones >= 250, waits_s)


@pytest.mark.parametrize(("zones", "pauses_s"), [(249, [0.5] * 5), (1000, [8, 16, 32, 60, 60])])
async def test_only_in_a_large_cloud_a_gateway_backs_off_while_its_link_is_down(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, zones: int, pauses_s: list[float]
) -> None:
    waited = []

    class Away(Restored):
        async def request(self, *_arguments: Any, **_options: Any) -> Any:
            raise errors.Unreachable("no answer")

        heartbeat = request

    async def sleep(seconds: float) -> None:
        waited.append(seconds)
        if len(waited) == len(pauses_s):
            raise EOFError

    uplink = Uplink(replace(settings(tmp_path), limits=Limits()), Away())
    uplink.expect_zones(zones)
    with monkeypatch.context() as patch:
        patch.setattr("zonegw.sync.uplink.age_now", lambda: 0)
        patch.setattr("random.uniform", max)
        patch.setattr("asyncio.sleep", sleep)
        with pytest.raises(EOFError):
            await uplink.run_heartbeats()
    assert waited == pauses_s
