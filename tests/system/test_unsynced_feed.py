"""A gateway is killed right after it has shown a change of the feed, and starts again without the registry."""

import asyncio

import pytest

from chaos.cluster.processes import until
from chaos.workloads.images_api import ImagesApi
from tests.harness.process_cluster import started

pytestmark = pytest.mark.slow
SOON_S = 60
ATTRIBUTES = {"name": "image", "disk_format": "raw", "container_format": "bare"}


async def has_status(api, image, status):
    return (await api.request("GET", f"/v2/images/{image['uuid']}")).status == status


async def test_no_access_that_was_taken_away_returns_and_lost_changes_are_fetched_again(make_cluster):
    cluster = await started(make_cluster, gateways={"fra-1": "fra"})
    zone = cluster.zones["fra"]
    async with cluster.client() as registry, ImagesApi(zone) as api:
        project = (await api.expect(201, "POST", "/v2/images", json=ATTRIBUTES)).document()["owner"]

        async def offered(members=(), **attributes):
            image = await registry.create_image(attributes=ATTRIBUTES | {"owner": "another"} | attributes)
            if members:
                await registry.update_image(image["uuid"], set_members={member: {} for member in members})
            await until(lambda: has_status(api, image, 200), SOON_S, 0.01)
            return image

        async def crash_when_hidden(image):
            await until(lambda: has_status(api, image, 404), SOON_S, 0.01)
            cluster.kill("fra-1", *cluster.peers)
            cluster.start_process("fra-1")
            await asyncio.to_thread(
                cluster.processes["fra-1"].wait_listening, cluster.wiring.listen("images-fra-1"), SOON_S
            )
            assert await has_status(api, image, 404)
            await asyncio.to_thread(cluster.start_and_wait, *cluster.peers)

            async def is_online():
                return (await api.status())["state"] == "online"

            await until(is_online, SOON_S)

        shared = await offered([project], visibility="shared")
        await registry.update_image(shared["uuid"], remove_members=[project])
        await crash_when_hidden(shared)

        base = await offered(visibility="public")
        await registry.delete_image(base["uuid"])
        await crash_when_hidden(base)

        own = await offered(owner=project, visibility="private")
        cluster.kill("fra-1")
        await asyncio.to_thread(cluster.start_and_wait, "fra-1")
        await until(lambda: has_status(api, own, 200), SOON_S)
