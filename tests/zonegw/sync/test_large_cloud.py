"""Real gateways with the timing and the routes of a cloud of many zones."""

import pytest

from raftreg.api.forward import Forwarder
from raftreg.protocol import cloud_size
from tests.harness.gateway import running, until
from tests.harness.registry import registry


@pytest.mark.slow
async def test_a_backup_passes_a_follower_and_lives_its_life_in_the_other_zone(tmp_path, monkeypatch):
    forward, forwarded = Forwarder.forward, []

    async def noted(self, request, not_leader):
        forwarded.append(request.path.rpartition("/")[2])
        return await forward(self, request, not_leader)

    monkeypatch.setattr(Forwarder, "forward", noted)
    monkeypatch.setattr(cloud_size, "ZONES_PER_S", 1)
    async with (
        registry(tmp_path / "registry", "abc") as cluster,
        running(tmp_path / "fra", zone="fra", registry=cluster) as fra,
        running(tmp_path / "ams", zone="ams", registry=cluster) as ams,
    ):
        await fra.drained()
        await ams.drained()
        await until(
            lambda: fra.gateway.uplink.slack_s == 2 and fra.gateway.uplink._client.follower is not None, "a relay"
        )
        image = await fra.create_active(b"backup", name="first")
        await fra.rename(image, "second")
        await fra.drained()
        await ams.seen(image, name="second", status="active")
        await until(lambda: bool(ams.gateway.sync.zones.endpoints("fra")), "the directory")
        assert await ams.data(image) == b"backup"

        assert await fra.status("DELETE", image["self"]) == 204
        await ams.gone(image)
        await fra.drained()
        assert "operations" in forwarded
        assert fra.parked() == []
