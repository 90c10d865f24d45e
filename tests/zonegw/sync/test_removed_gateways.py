"""A running gateway keeps its name in use, and a gateway that was removed can return."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftreg.state import limits
from tests.harness.gateway import running, until
from tests.harness.registry import Registry
from zonegw.sync import uplink

pytestmark = pytest.mark.slow


async def test_a_running_gateway_removes_an_unused_one_which_returns_with_its_pending_write_parked(
    cluster: Registry, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    old = {"zone": "ams", "gateway": "ams-1", "registry": cluster}
    async with running(tmp_path / "old", **old) as first:
        await first.create(name="acknowledged")
        await first.drained()
        await cluster.stop("a")
        await first.create(name="pending")
    await cluster.start("a")
    await cluster.leader()
    monkeypatch.setattr(uplink, "REGISTER_EVERY_S", 0.05)
    async with running(tmp_path / "new", zone="ams", gateway="ams-2", registry=cluster) as second:
        await second.drained()
        zones = second.gateway.sync.zones
        await until(lambda: len(zones.endpoints("ams")) == 2, "both gateways")
        with monkeypatch.context() as patch:
            patch.setattr(limits, "UNUSED_GATEWAY_KEPT_US", 0)
            await until(lambda: len(zones.endpoints("ams")) == 1, "the removal")
    async with running(tmp_path / "old", **old) as first, cluster.client() as operator:
        await first.drained_but_parked()
        assert len(first.parked()) == 1
        await first.create(name="afterwards")
        await first.drained_but_parked()
        assert {image["name"] for image in (await operator.list_images())["images"]} == {"acknowledged", "afterwards"}
