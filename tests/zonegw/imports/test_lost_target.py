"""`copy-image` into a store that has lost the image's data."""

import pytest

from tests.harness.gateway import FORMATS, OCTETS, running, until
from tests.harness.registry import registry


@pytest.mark.slow
async def test_a_lost_copy_is_not_reported_as_present(tmp_path):
    async with (
        registry(tmp_path) as cluster,
        running(tmp_path / "fra", registry=cluster, lost_data_check_s=0.1) as zone,
    ):
        image = await zone.create(**FORMATS)
        assert await zone.status("PUT", image["file"], data=b"data", headers=OCTETS) == 204
        await zone.drained()

        async def refusal():
            body = {"method": {"name": "copy-image"}, "stores": ["fra"]}
            async with zone.ask("POST", f"{image['self']}/import", json=body, user="root") as response:
                assert response.status == 400
                return await response.text()

        assert "already present" in await refusal()
        (file,) = tmp_path.rglob(zone.known(image)["locations"][0]["key"])
        file.unlink()
        await until(lambda: zone.known(image)["locations"][0]["status"] == "pending", "the loss to be found")
        assert "missing or corrupt" in await refusal()
