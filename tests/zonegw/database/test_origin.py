"""`images.hold_public = "if-new"` follows the release that created the zone's database."""

from dataclasses import replace

import pytest

from tests.harness.gateway import running
from zonegw.database import origin, schema


async def effective(zone):
    await zone.create()
    await zone.drained()
    config, read = zone.gateway.config, zone.gateway.store.committed()
    return [origin.holds_public(replace(config, hold_public=value), read) for value in (True, False, "if-new")]


@pytest.mark.slow
async def test_a_new_database_holds_the_public_images_and_an_upgraded_one_does_not(cluster, tmp_path):
    async with running(tmp_path / "fra", registry=cluster) as fra:
        assert await effective(fra) == [True, False, True]
    async with running(tmp_path / "fra", registry=cluster) as fra:
        assert await effective(fra) == [True, False, True]
        with fra.gateway.store.transaction() as txn:
            txn.delete(schema.HOLDS_PUBLIC)  # as release 0.3.0 leaves the database
    async with running(tmp_path / "fra", registry=cluster) as fra:
        assert await effective(fra) == [True, False, False]
