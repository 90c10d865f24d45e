"""Writes of one zone to an image don't conflict with each other, however many wait in the queue."""

from pathlib import Path
from typing import Any

import pytest

from tests.harness.gateway import running
from tests.harness.registry import Registry
from zonegw.database import overlay


@pytest.mark.slow
async def test_a_zone_that_was_cut_off_has_no_conflict_with_its_own_merged_changes(
    cluster: Registry, tmp_path: Path
) -> None:
    async with running(tmp_path, registry=cluster) as zone:
        image = await zone.create(p0="")
        await zone.drained()
    async with running(tmp_path) as zone:
        for n in range(overlay.OWN_VERSIONS_MAX + 5):
            added, removed = {"op": "add", "path": f"/p{n + 1}", "value": ""}, {"op": "remove", "path": f"/p{n}"}
            assert await zone.patch(image, added, removed) == 200
    async with running(tmp_path, registry=cluster) as zone:
        await zone.drained_but_parked()
        assert [row["reason"]["code"] for row in zone.parked()] == []


@pytest.mark.parametrize("foreign", [None, 2, 50, 400, 500])
def test_a_change_of_another_client_among_many_own_ones_still_conflicts(foreign: int | None) -> None:
    row = overlay.empty()
    overlay.add_own_versions(row, [version for version in range(2, 601) if version != foreign])
    image: Any = {"version": 600, "attribute_versions": {overlay.OTHERS: 500}}
    sent = overlay.base_version(image, row["own_versions"], 1, ["name"], overlay.own_run(row))
    assert sent == (600 if foreign is None else 1)
    overlay.forget_acks(row)
    assert not overlay.own_run(row)
