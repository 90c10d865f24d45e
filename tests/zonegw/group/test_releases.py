"""A group whose gateways run different releases, and the feature level that it reports."""

import pytest

from raftreg.model.feature_levels import FEATURE_LEVEL, FEATURE_LEVEL_MIN
from tests.harness import next_release
from tests.harness.gateway import FORMATS, OCTETS, PROMPT, until
from tests.harness.group import group
from tests.harness.release_gateways import PREVIOUS, release_gateway, source_or_skip

pytestmark = pytest.mark.slow

NEXT = FEATURE_LEVEL + 1


async def restart_with_level(zone, name, level, monkeypatch):
    if name in zone.running:
        await zone.stop_and_wait(name)
    monkeypatch.setattr("zonegw.group.replica.FEATURE_LEVEL", level)
    await zone.start(name)
    await zone.settled()


async def reported_level(zone, monkeypatch):
    """Return the level in the next heartbeat of the group's leader."""
    client = zone.gateway(await zone.leader()).roles.current.uplink._client
    heartbeat = client.heartbeat
    levels = []

    async def record(*arguments, level, **options):
        levels.append(level)
        return await heartbeat(*arguments, level=level, **options)

    with monkeypatch.context() as patch:
        patch.setattr(client, "heartbeat", record)
        await until(lambda: len(levels) >= 2, "two heartbeats")
    return levels[-1]


async def test_the_leader_reports_the_lowest_level_of_all_gateways(cluster, tmp_path, monkeypatch):
    monkeypatch.setattr("zonegw.group.replica.FEATURE_LEVEL", NEXT)
    async with group(tmp_path / "fra", "abcW", registry=cluster, **PROMPT) as zone:
        await restart_with_level(zone, "W", FEATURE_LEVEL, monkeypatch)
        await until(lambda: zone.gateway("a").peers.lowest_level(FEATURE_LEVEL) == NEXT, "the hellos")
        assert await reported_level(zone, monkeypatch) == NEXT

        await restart_with_level(zone, "c", FEATURE_LEVEL, monkeypatch)
        assert await reported_level(zone, monkeypatch) == FEATURE_LEVEL
        await zone.stop_and_wait("c")
        assert await reported_level(zone, monkeypatch) == FEATURE_LEVEL

        await restart_with_level(zone, "c", NEXT, monkeypatch)
        await zone.stop_and_wait("c")
        assert await reported_level(zone, monkeypatch) == NEXT


async def test_a_gateway_that_the_leader_has_not_seen_counts_with_the_level_in_force(cluster, tmp_path, monkeypatch):
    monkeypatch.setattr("zonegw.group.replica.FEATURE_LEVEL", NEXT)
    async with group(tmp_path / "fra", registry=cluster, **PROMPT) as zone:
        await zone.stop_and_wait("c")
        await zone.stop_and_wait("b")
        await zone.start("b")
        await zone.elect("b")
        await until(lambda: zone.gateway("b").roles.current.leads, "the new leader")
        assert await reported_level(zone, monkeypatch) == FEATURE_LEVEL


async def test_a_lost_gateway_does_not_lock_its_zone_out_after_a_raise(cluster, client, tmp_path, monkeypatch):
    monkeypatch.setattr("zonegw.sync.uplink.FEATURE_LEVEL", NEXT)
    monkeypatch.setattr("zonegw.group.replica.FEATURE_LEVEL", NEXT)
    async with group(tmp_path / "fra", registry=cluster, **PROMPT) as zone:
        await restart_with_level(zone, "c", FEATURE_LEVEL, monkeypatch)
        await zone.stop_and_wait("c")
        next_release.pretend(monkeypatch)
        raise_level = {"op": "raise_level", "actor": {"certificate": "operator"}, "level": NEXT}
        await cluster.peers["a"].proposer.propose([raise_level])  # as while this zone was partitioned
        uplink = zone.gateway("a").roles.current.uplink
        await until(lambda: uplink.level == NEXT and uplink.up and not uplink.problem.text, "a heartbeat at the level")
        assert await reported_level(zone, monkeypatch) == NEXT


@pytest.mark.needs("git")
async def test_the_previous_release_follows_leads_and_leaves_a_log_that_this_one_applies(tmp_path, monkeypatch):
    monkeypatch.setattr("tests.harness.gateway.FEATURE_LEVEL", FEATURE_LEVEL_MIN)  # the level that the zone knows
    source = source_or_skip(PREVIOUS, tmp_path / "source")
    async with group(tmp_path, "ab") as zone:
        await zone.add("c")
        await zone.stop_and_wait("c")
        a = zone.gateway("a")
        async with release_gateway(zone, "c", source) as c:
            await until(lambda: a.replica.can_lead("c"), "the probe of the previous release")
            _, first = await c.ask("POST", "/v2/images", json=FORMATS)
            assert await c.ask("PUT", first["file"], OCTETS, data=b"at a follower") == (204, b"")
            await a.roles.transfer_leadership("c")
            second = await zone["b"].create_active(b"under the previous release")
            assert await c.ask("GET", second["file"]) == (200, b"under the previous release")
            assert (a.status.document()["group"]["older_gateways"], a.peers.too_old) == (0, set())
        await zone.start("c")  # after SIGKILL
        await zone.elect("c")
        assert [await zone["c"].data(image) for image in (first, second)] == [
            b"at a follower",
            b"under the previous release",
        ]


@pytest.mark.needs("git")
async def test_an_older_release_is_refused_until_it_is_upgraded(tmp_path, monkeypatch):
    monkeypatch.setattr("tests.harness.gateway.FEATURE_LEVEL", FEATURE_LEVEL_MIN)  # the level that the zone knows
    source = source_or_skip("d10d4f1", tmp_path / "source")
    async with group(tmp_path) as zone:
        await zone.stop_and_wait("c")
        a = zone.gateway("a")
        async with release_gateway(zone, "c", source) as c:
            await until(lambda: a.peers.too_old == {"c"}, "the refusal")
            status = a.status.document()
            assert "c: the gateway's release is too old for this group: upgrade it" in status["errors"]["group"]
            assert (status["group"]["older_gateways"], a.replica.can_lead("c")) == (1, False)
            await c.until_answered("/v2/images")
            code, body = await c.ask("POST", "/v2/images", json={})
            assert (code, b"too old for this group" in body) == (503, True)
            await zone["b"].create_active(b"two copies")
            assert zone.holders(b"two copies") == ["a", "b"]
        await until(lambda: not a.peers.too_old, "the end of its link")
        await zone.start("c")
        await zone.settled()
        assert await zone["c"].status("POST", "/v2/images", json={}) == 201
