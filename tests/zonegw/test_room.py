"""A gateway's limits follow its disk, and its status says when one will be reached."""

from raftreg.service.capacity import defaults
from raftreg.service.capacity.forecast import FreeSpaceForecast
from tests.harness.gateway import running
from zonegw.blobs import subsystem
from zonegw.config import gateway
from zonegw.config.limits import GIB


def test_the_limits_follow_the_disk_of_the_data_directory(tmp_path, monkeypatch):
    monkeypatch.setattr(defaults, "disk_bytes", {tmp_path / "data": 90 * GIB}.get)
    raw = {
        "zone": "fra", "gateway": "fra-1", "data_dir": "data", "images": {"listen": "127.0.0.1:1"},
        "registry": {"endpoints": ["http://127.0.0.1:2"]}, "auth": {"methods": ["none"]},
    }  # fmt: skip
    limits = gateway.parse(raw, tmp_path).limits
    assert (limits.store_soft_limit_bytes, limits.store_map_size_bytes) == (30 * GIB, 90 * GIB)


async def test_a_store_that_got_a_quarter_of_its_limit_in_a_day_is_full_in_three(tmp_path, monkeypatch):
    monkeypatch.setattr(subsystem, "free_bytes", lambda _directory: GIB)  # other programs write to this disk
    async with running(tmp_path, data_store_max_bytes=4 << 20) as zone:
        blobs, days = zone.gateway.blobs, iter((0, 86_400))
        blobs.forecast = FreeSpaceForecast(blobs.free_space, lambda: next(days))
        blobs.forecast.sample()
        await zone.upload(await zone.create(disk_format="raw", container_format="bare"), b"x" * (1 << 20))
        blobs.forecast.sample()
        shown = await zone.get("/zonegw/v1/status")
        assert (shown["full_first"], shown["full_in_s"]) == ("max_bytes of store default", 3 * 86_400)
        assert zone.gateway.status.figures()["full_in_s"] == 3 * 86_400
