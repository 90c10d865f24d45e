"""Counters and histograms start at zero, so that Prometheus sees the first burst of each kind of event."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from raftreg import errors
from raftreg.client.client import Client
from tests.harness.gateway import Zone
from tests.harness.group import group
from tests.harness.registry import Registry
from tests.harness.scrapes import BREAKDOWNS, samples

pytestmark = pytest.mark.slow

Counters = dict[str, dict[str, float]]
"""The series of each counter and histogram of a scrape."""


def counters_in(scrape: str) -> Counters:
    """Return the counters and histograms, and check that all but the breakdowns have series, with numbers."""
    series = samples(scrape)
    counters = {
        name: {key: value for key, value in series.items() if re.fullmatch(rf"{name}(_bucket|_count)?({{.*)?", key)}
        for name in re.findall(r"^# TYPE (\w+) (?:counter|histogram)$", scrape, re.MULTILINE)
    }
    assert [name for name, found in counters.items() if not found and name not in BREAKDOWNS] == []
    assert [key for found in counters.values() for key, value in found.items() if not value >= 0] == []
    return counters


def increases(before: Counters, after: Counters) -> dict[str, float]:
    """Return what Prometheus sees of each series, and check that only breakdowns have gained series."""
    assert {name for name in after if after[name].keys() - before.get(name, {}).keys()} <= BREAKDOWNS.keys()
    return {key: after[name][key] - value for name, found in before.items() for key, value in found.items()}


async def of_gateway(zone: Zone) -> Counters:
    async with zone.http.get(f"{zone.url}/metrics") as response:
        return counters_in(await response.text())


async def of_peer(cluster: Registry) -> Counters:
    async with cluster.http("app", at="a") as http:
        return counters_in((await http("GET", "/metrics")).body)


async def test_the_first_transfers_and_failures_of_a_gateway_increase_series_that_exist(fra: Zone, ams: Zone) -> None:
    images = [await fra.create_active(data) for data in (b"first", b"second")]
    before = await of_gateway(ams)
    for image in images:
        await ams.seen(image, status="active")
    assert await ams.data(images[0]) == b"first"
    assert await ams.status("GET", "/v2/images") == 200
    await fra.close()
    assert await ams.status("GET", f"{images[1]['self']}/file") == 503
    ams.gateway.connections.closed["connections_max"] += 20

    seen = increases(before, await of_gateway(ams))
    assert seen['zonegw_api_responses_total{class="5xx"}'] == 1
    assert seen['zonegw_fetches_total{outcome="failed"}'] == 1
    assert seen['zonegw_interzone_bytes_total{kind="received"}'] > 0
    assert seen['zonegw_connections_closed_total{reason="connections_max"}'] == 20
    assert seen["zonegw_api_duration_seconds_count"] == seen['zonegw_api_duration_seconds_bucket{le="+Inf"}'] > 0


async def test_monitoring_and_unknown_paths_are_not_part_of_the_totals(zone: Zone) -> None:
    before = await of_gateway(zone)
    for path in ("/readyz", "/healthcheck", "/unknown", "/v2/images"):
        await zone.status("GET", path)
    seen = increases(before, await of_gateway(zone))
    responses = {key: count for key, count in seen.items() if key.startswith("zonegw_api_responses") and count}
    assert responses == {'zonegw_api_responses_total{class="2xx"}': 1}
    assert seen["zonegw_api_duration_seconds_count"] == 1


async def test_the_first_refused_write_of_a_peer_increases_series_that_exist(
    cluster: Registry, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = await of_peer(cluster)
    monkeypatch.setattr(cluster.peers["a"].proposer, "_full", lambda: "the disk is full")
    with pytest.raises(errors.StorageFull):
        await client.create_image(attributes={"name": "refused"})

    seen = increases(before, await of_peer(cluster))
    assert seen['raftreg_proposals_total{outcome="storage_full"}'] == 1
    assert seen['raftreg_http_api_responses_total{class="5xx"}'] == 1
    assert seen["raftreg_http_api_duration_seconds_count"] == 1


async def test_the_leader_and_the_follower_of_a_group_have_the_counters_of_all_events(tmp_path: Path) -> None:
    async with group(tmp_path, "ab") as zone:
        leader, follower = [await of_gateway(zone[name]) for name in "ab"]
    # Some workers run only at the leader. Their series begin when they start.
    assert leader.keys() == follower.keys()
    for name in leader.keys() - BREAKDOWNS.keys():
        assert name.startswith("zonegw_worker_") or leader[name].keys() == follower[name].keys()
