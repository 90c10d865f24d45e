"""A leader hands over by itself, and only to a gateway that does better."""

import asyncio

import pytest

from raftreg.raft.slowness import Blocking
from raftreg.service.workers import Worker
from tests.harness.gateway import NOWHERE, until
from tests.harness.group import group
from zonegw.group import fitness


@pytest.fixture(autouse=True)
def quick_rounds(monkeypatch):
    monkeypatch.setattr(fitness, "_ROUND_PAUSE_S", 0)
    monkeypatch.setattr(fitness, "_STALLED_MAX_S", float("inf"))


async def leader_after_probes(zone):
    await zone.gateway(await zone.leader()).fitness.examine()
    return await zone.leader()


@pytest.mark.release
async def test_leadership_leaves_a_failed_data_store_and_does_not_flap_in_a_cut_off_zone(tmp_path):
    async with group(tmp_path, store_probe_keep_s=3600, uplink_deadline_s=0.1) as zone:
        incoming = {name: tmp_path / name / "data/data/incoming" for name in "abc"}
        assert await leader_after_probes(zone) == "a"
        for directory in incoming.values():
            directory.rmdir()
        assert await leader_after_probes(zone) == "a"
        incoming["c"].mkdir()
        assert await leader_after_probes(zone) == "c"
        incoming["c"].rename(incoming["a"])
        assert await leader_after_probes(zone) == "c"  # a has only just handed over
        incoming["b"].mkdir()
        assert await leader_after_probes(zone) == "b"


@pytest.mark.release
async def test_a_leader_that_alone_is_cut_off_from_the_registry_hands_over(tmp_path, cluster):
    async with group(tmp_path, "ab", registry=cluster, store_probe_keep_s=0.2, uplink_deadline_s=2) as zone:
        await zone.stop_and_wait("b")
        settings = zone.file("b").read_text()
        for url in cluster.urls:
            settings = settings.replace(url, NOWHERE.replace("http:", "https:"))
        zone.file("b").write_text(settings)
        (tmp_path / "b/data/registry-endpoints.json").unlink(missing_ok=True)
        await zone.start("b")
        await zone.settled()
        assert await zone.gateway("a").roles.transfer_leadership() == "b"
        await until(lambda: zone.gateway("a").roles.current.leads, "a to lead again")
        await until(lambda: zone.gateway("b").status.state == "online", "the zone to be online")


@pytest.mark.release
async def test_a_leader_with_a_slow_disk_hands_over_to_a_gateway_and_not_to_a_witness(tmp_path):
    async with group(tmp_path, "aWb") as zone:
        replica, term = zone.gateway("a").replica, zone.gateway("a").replica.raft.term

        def has_left():
            for _ in range(6):
                replica.raft.pace.committed(60)
                replica.succession.record_commit(60)
            return not replica.raft.is_leader

        await until(has_left, "a to hand over")
        assert (await zone.leader(), replica.raft.term) == ("b", term + 1)


@pytest.mark.slow
async def test_a_starved_leader_hands_over_before_its_background_tasks_have_ended(tmp_path, monkeypatch):
    may_end = asyncio.Event()

    async def end_slowly():
        try:
            await asyncio.Event().wait()
        finally:
            await may_end.wait()

    async with group(tmp_path, "ab", shutdown_grace_s=3600) as zone:
        leader = zone.gateway("a")
        leader.roles.current.background.start({"slow to end": Worker(end_slowly)}, print)
        slowness = leader.replica.raft.slowness
        for total_s in (1000, 1001, 1002):
            slowness.sample(Blocking(observed_s=total_s, blocked_s=total_s))
        monkeypatch.setattr(slowness, "sample", lambda _total: None)
        try:
            await until(lambda: zone.gateway("b").roles.current.leads, "b to lead")
        finally:
            may_end.set()
