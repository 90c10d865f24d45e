"""The home zone tells the registry that a deleted backup has a successor."""

import pytest

from tests.harness.copies.replication import backup, reported
from tests.harness.gateway import PROMPT, running
from tests.harness.state.replication import BACKUPS


@pytest.mark.slow
@pytest.mark.parametrize("name", ["image_type", "instance_uuid"])
async def test_a_backup_that_has_lost_a_property_is_still_rotated(tmp_path, cluster, client, name):
    options = {"registry": cluster, **PROMPT}
    async with running(tmp_path / "fra", **options) as fra, running(tmp_path / "ams", zone="ams", **options) as ams:
        await ams.drained()
        await client.set_rule("backups", BACKUPS)
        monday = await backup(fra, 0)
        await reported(client, 1)
        await fra.create(name="unfinished", image_type="backup", instance_uuid="server")
        assert await fra.patch(monday, {"op": "remove", "path": f"/{name}"}) == 200
        assert await fra.status("DELETE", monday["self"]) == 204
        await fra.drained()
        assert [one["copy"]["uuid"] for one in (await client.servers())["servers"]] == [monday["id"]]
