"""A disk that answers with errors makes data unavailable. It causes no 500 and stops no background task."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from tests.harness.gateway import Zone
from tests.harness.stores.data_files import files


def spoil(directory: Path) -> None:
    """Calls below this directory fail from now on, for root too."""
    shutil.rmtree(directory)
    directory.touch()


@pytest.mark.slow
async def test_data_in_a_directory_that_fails_count_as_lost(fra: Zone) -> None:
    image = await fra.create_active(b"good", name="n")
    await fra.drained()
    spoil(files(fra)[0].parent)
    assert await fra.status("GET", f"{image['self']}/file") == 503
    await fra.gateway.copies.lost_data.check()
    assert fra.gateway.copies.lost_data.count == 1


@pytest.mark.slow
async def test_a_store_whose_identity_can_not_be_read_has_lost_nothing(fra: Zone) -> None:
    await fra.create_active(b"good", name="n")
    await fra.drained()
    spoil(files(fra)[0].parent)
    identity = fra.gateway.blobs.own_stores.local.directory / "store.id"
    identity.unlink()
    identity.mkdir()
    await fra.gateway.copies.lost_data.check()
    assert fra.gateway.copies.lost_data.count == 0


@pytest.mark.slow
async def test_data_of_other_zones_stream_past_a_cache_that_fails(fra: Zone, ams: Zone) -> None:
    image = await fra.create_active(b"good", name="n")
    await ams.seen(image, status="active")
    assert await ams.data(image) == b"good"
    spoil(ams.gateway.config.data_dir / "cache")
    assert await ams.data(image) == b"good"
