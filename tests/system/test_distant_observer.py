"""An observer behind the worst supported link, which is emulated packet by packet."""

import asyncio
import secrets

import pytest

from chaos.cluster.cluster import Cluster, started
from chaos.cluster.processes import until
from chaos.cluster.wan.profiles import FAST, WORST, Profile
from raftreg import errors

IMAGES = 1000
WAIT_S = 300
THIN = Profile(down_mbit_per_s=2, up_mbit_per_s=2, round_trip_ms=200)
TERM_S = 15
ENTRIES_PER_TERM = 150


@pytest.mark.release
@pytest.mark.needs("wan")
@pytest.mark.timeout(900)
async def test_an_observer_resumes_its_snapshot_follows_the_log_and_serves_reads(tmp_path):
    limits = {"log_keep_entries": 100}
    planned = Cluster(tmp_path, peers=["a"], gateways={}, observers=["o1"], wan={"o1": FAST}, peer_limits=limits)
    async with started(planned) as cluster, cluster.client(at="a") as leader, cluster.client(at="o1") as observer:
        link = cluster.wan["o1"]

        async def create(random_bytes):
            return await leader.create_image(attributes={}, properties={"note": secrets.token_hex(random_bytes)})

        async def serves(image, consistency):
            try:
                return await observer.get_image(image["number"], consistency=consistency) == image
            except errors.RegistryError:
                return False

        async def is_disconnected():
            return not (await leader.status()).get("observers")

        async def has_received(size_bytes):
            return link.sent_bytes()["down"] >= size_bytes

        link.cut()
        await until(is_disconnected, WAIT_S)
        for _ in range(IMAGES):
            await create(200)
        before_bytes = link.sent_bytes()["down"]
        link.change(WORST)
        link.heal()
        await until(lambda: has_received(before_bytes + 350_000), WAIT_S)

        link.cut()
        await until(is_disconnected, WAIT_S)
        (spool,) = cluster.wiring.peer_dir("a").rglob("spool/*")
        image = await create(200)
        before_bytes = link.sent_bytes()["down"]
        link.heal()
        await until(lambda: serves(image, "stale"), WAIT_S)
        assert link.sent_bytes()["down"] - before_bytes < spool.stat().st_size, "the snapshot began again"

        largest = await create(130_000)
        async with asyncio.timeout(WAIT_S):
            while not await serves(largest, "stale"):
                assert not await is_disconnected()
                await asyncio.sleep(0.5)
        await until(lambda: serves(largest, "linearizable"), WAIT_S)


@pytest.mark.release
@pytest.mark.needs("wan")
@pytest.mark.timeout(600)
async def test_an_observers_snapshot_arrives_although_the_leader_changes_more_often(tmp_path):
    limits = {"log_keep_entries": 100}
    planned = Cluster(tmp_path, peers=list("abc"), gateways={}, observers=["o1"], wan={"o1": FAST}, peer_limits=limits)
    async with started(planned) as cluster, cluster.client() as registry, cluster.client(at="o1") as observer:
        link = cluster.wan["o1"]
        errors_seen = []

        async def create(random_bytes):
            return await registry.create_image(attributes={}, properties={"note": secrets.token_hex(random_bytes)})

        async def serves(image):
            errors_seen.extend((await observer.status())["errors"])
            try:
                return await observer.get_image(image["number"], consistency="stale") == image
            except errors.RegistryError:
                return False

        link.cut()
        for _ in range(IMAGES):
            image = await create(14_000)
        link.change(THIN)
        link.heal()
        transfers = 0
        async with asyncio.timeout(WAIT_S):
            while not await serves(image):
                for _ in range(ENTRIES_PER_TERM):
                    await create(1)
                    await asyncio.sleep(TERM_S / ENTRIES_PER_TERM)
                await registry.transfer_leadership()
                transfers += 1
        assert transfers > 3, "the snapshot was too short to show anything"
        assert any("receiving a snapshot" in error for error in errors_seen)
        assert not any("Restarts" in error for error in errors_seen)
