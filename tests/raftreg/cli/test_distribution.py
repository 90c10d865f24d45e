"""`raftreg image distribution`, and what other commands and the metrics show of it, with a real registry."""

import asyncio
import json

import pytest

from raftreg.cli import distribution
from raftreg.cli.connection import AT_RISK, FAILED
from raftreg.protocol.zone_report import ZoneReport
from raftreg.state.encoding.tables import FEATURE_LEVEL
from tests.harness.base_images import NAME, edge_site
from tests.harness.cli.in_process import run
from tests.harness.holdings import holding, publish
from tests.harness.registry import LONG_LEASES, registry, until
from tests.harness.scrapes import samples
from tests.harness.server_backups import ODD_NAMES, live_zones
from tests.harness.state_life import update

pytestmark = pytest.mark.slow


@pytest.fixture
async def cloud(tmp_path, monkeypatch):
    monkeypatch.setattr(distribution, "WAIT_S", 30)
    monkeypatch.setattr(distribution, "POLL_S", 0.02)
    monkeypatch.setattr(distribution, "SETTLE_S", 0.05)
    async with registry(tmp_path, "a", limits=LONG_LEASES) as cluster, cluster.client() as client:
        await live_zones(client, "ams", "fra")
        yield cluster, client


async def heartbeat(client, **queue):
    """Report the write queue of the publishing zone."""
    await client.heartbeat("ams", "ams-1", level=FEATURE_LEVEL, report=ZoneReport(state="online", every_s=1, **queue))


async def test_zones_are_grouped_by_reason_and_abbreviated_only_in_the_overview(cloud):
    cluster, client = cloud
    await live_zones(client, *(edges := [f"edge{serial}" for serial in range(7)]))
    for name in ("debian", *ODD_NAMES, ODD_NAMES[1]):
        await publish(client, name)
    await client.report_holdings("fra", holding(fetching=[1], replaced=[1]))
    shown = (await run(cluster, "image distribution", AT_RISK)).out
    for part in ("1 of 9", "edge4 and 2 more: the zone has not", "fra: it is being", "for it in fra", "are named 'two"):
        assert part in shown
    assert all(line.isprintable() for line in shown.splitlines())
    assert ", ".join(edges) in (await run(cluster, "image distribution debian", AT_RISK)).out
    report = json.loads((await run(cluster, "image distribution --json", AT_RISK)).out)
    assert report["images"][-1]["lacking"]["not_reported"]["names"] == edges
    assert "zones that lack base images: 8" in (await run(cluster, "zone list")).out


async def test_a_wait_that_begins_before_the_image_exists_ends_when_all_zones_have_it_and_the_name_stays(cloud):
    cluster, client = cloud
    waiting = asyncio.create_task(run(cluster, "image distribution debian --wait"))
    for step in (
        lambda: publish(client, "debian", status="queued"),
        lambda: client.batch([update(1, set={"status": "active"})]),
        lambda: client.report_holdings("fra", holding(fetching=[1])),
        lambda: client.report_holdings("fra", holding(1)),
        lambda: heartbeat(client, queue_depth=1),
        lambda: heartbeat(client, queue_depth=1, queue_oldest_s=600),
        lambda: heartbeat(client, queue_depth=1, queue_oldest_s=0),
    ):
        await asyncio.sleep(0.3)
        assert not waiting.done()
        await step()
    assert "2 of 2" in (await waiting).out


async def test_a_wait_fails_at_its_timeout_or_when_only_an_operator_can_help(cloud):
    cluster, client = cloud
    assert "no base images" in (await run(cluster, "image distribution")).out
    await run(cluster, "image distribution --wait 0", AT_RISK)
    await publish(client, "debian")
    assert "not complete after 1 second" in (await run(cluster, "image distribution --wait 1", AT_RISK)).err
    for reason in ("not_configured", "too_large"):
        await client.report_holdings("fra", holding(**{reason: [1]}))
        printed = await run(cluster, "image distribution --wait", AT_RISK)
        assert ("with --zone" in printed.out, "not complete after" in printed.err) == (True, False)
    await run(cluster, "image distribution --zone ams --wait")


async def test_what_is_no_base_image_or_no_zone_is_an_error(cloud):
    cluster, client = cloud
    await publish(client, "old", os_hidden=True)
    private = await publish(client, "own", visibility="private")
    for words, error in (
        ("old", "is hidden"),
        (f"{private['uuid']} --wait", "is private"),
        ("debain", "no image with the name or UUID 'debain'"),
        ("'' --wait 0", "no image"),
        ("x" * 600, "no image"),
        ("--zone far --wait", "'far' is not registered"),
    ):
        assert error in (await run(cluster, f"image distribution {words}", FAILED)).err


async def test_a_retirement_names_the_zones_that_hold_an_image_without_a_location(cloud):
    cluster, client = cloud
    image = await publish(client, "debian")
    await client.report_holdings("fra", holding(1))
    assert f"{image['uuid']} include fra\n" in (await run(cluster, "zone retire ams --new-home fra --dry-run")).out
    await cluster.peers["a"].proposer.propose([{"op": "set_zone_lease", "actor": {}, "zone": "fra", "live": False}])
    assert "as they last reported: fra." in (await run(cluster, "zone retire ams --new-home fra --dry-run")).out


async def test_unchanged_holdings_cost_no_log_entry(cloud):
    cluster, client = cloud
    before = cluster.peers["a"].raft.applied
    for _ in range(20):
        await client.report_holdings("fra", holding(1))
    assert cluster.peers["a"].raft.applied < before + 10  # the leader has entries of its own


async def test_only_zones_that_prefetch_have_a_series_for_the_alert(cloud):
    cluster, client = cloud
    await live_zones(client, "lon", "older", "unconfigured")
    for _ in range(2):
        await publish(client, "debian")
    await client.report_holdings("unconfigured", holding(prefetches=False, not_configured=[1]))
    for zone in ("fra", "lon"):
        await client.report_holdings(zone, holding(1, no_space=[2]))

    async def are_counted():
        async with cluster.http("app", at="a") as http:
            seen = samples((await http("GET", "/metrics")).body).items()
        return {name.partition("base_images")[2]: value for name, value in seen if "_base_" in name and value} == {
            '{state="incomplete"}': 2, "_equal_names": 2, '_lacking{zone="fra"}': 1, '_lacking{zone="lon"}': 1,
            '_missing_copies{reason="no_space"}': 2, '_missing_copies{reason="not_configured"}': 1,
            '_missing_copies{reason="not_reported"}': 3,
        }  # fmt: skip

    await until(are_counted)


@pytest.mark.release
async def test_a_wait_for_a_name_needs_the_publishing_zone_whichever_peer_is_asked(tmp_path, monkeypatch):
    monkeypatch.setattr(distribution, "POLL_S", 0.02)
    monkeypatch.setattr(distribution, "SETTLE_S", 0.2)
    async with edge_site(tmp_path, peers="abc") as edge:
        cluster = edge.registry.cluster
        old = await edge.held(await edge.publish())
        for peer in "abc":
            await run(cluster, f"image distribution '{NAME}' --wait 30s --endpoint {cluster.url(peer)}")
        await edge.fra.stop()
        printed = await run(cluster, f"image distribution '{NAME}' --wait 0", AT_RISK)
        assert "zone fra has yet to confirm" in printed.out
        await run(cluster, f"image distribution {old['id']} --wait 0")
