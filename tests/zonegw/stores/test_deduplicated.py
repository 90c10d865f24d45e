"""Deduplication in a real Swift and a real S3."""

import pytest

from tests.harness.cli.in_process import command
from tests.harness.dedup.backups import day, quick_and_small, rotation, swept
from tests.harness.dedup.corruption import late_repair
from tests.harness.gateway import running
from tests.harness.stores.entries import entry
from tests.harness.stores.kinds import case
from zonegw.blobs.remote.expected import Copy
from zonegw.blobs.remote.link import from_shared_store
from zonegw.stores.interface import is_container, mint_key

__all__ = ["quick_and_small"]  # a fixture

pytestmark = [pytest.mark.release, pytest.mark.timeout(300)]


@pytest.fixture(params=[*map(case, ("swift", "seaweed", "rgw"))])
def service(request):
    return "swift" if request.param == "swift" else "s3", request.getfixturevalue(f"{request.param}_server")


async def test_backups_are_rotated_read_without_their_gateway_and_leave_nothing(service, tmp_path):
    (kind, server), container = service, f"images-{mint_key()}"
    await server.ask("PUT", container)
    store, alone = entry(kind, server, container, name="far", deduplicate=True), tmp_path / "stores.toml"
    alone.write_text(store)
    async with running(tmp_path, more=store) as zone:
        image = await rotation(zone)
        await command("extract", "--config", alone, "--store", "far", image["id"], "--output", tmp_path / "disk")
        assert (tmp_path / "disk").read_bytes() == day(3)
        far, size = zone.gateway.blobs.own_stores.get("far"), len(day(3))
        pieces = from_shared_store(far, Copy("fra", zone.known(image)["locations"][0]["key"]), size, [(7, size)])
        assert b"".join([piece async for piece in pieces]) == day(3)[7:]
        assert await zone.status("DELETE", image["self"]) == 204
        assert await swept(zone.gateway, 0) == 0
        assert not any(map(is_container, await server.names(container)))


async def test_a_late_partial_repair_does_not_replace_the_complete_one(service, tmp_path, cluster):
    (kind, server), container = service, f"images-{mint_key()}"
    await server.ask("PUT", container)
    await late_repair(tmp_path, cluster, entry(kind, server, container, name="default", deduplicate=True))
