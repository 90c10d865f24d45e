"""A machine that returns to a snapshot looks like one that was restarted. Cut off, it shows image numbers again."""

from pathlib import Path

import pytest

from raftreg.client.client import Client
from tests.harness.gateway import running, until
from tests.harness.parked import operator, retry_lost
from tests.harness.registry import Registry
from tests.harness.uplink import PROMPT_RETRIES


@pytest.mark.slow
@pytest.mark.parametrize("in_place", [True, False])
async def test_a_number_that_is_shown_again_is_not_bound_twice_and_its_image_is_not_lost(
    cluster: Registry, client: Client, tmp_path: Path, in_place: bool
) -> None:
    """Not `in_place`: the operator has replaced the file by a copy of it, as the guide says."""
    directory = tmp_path / "fra"
    file = directory / "data" / "store" / "data.mdb"
    async with running(directory, registry=cluster) as zone:
        await zone.drained()
    snapshot = file.read_bytes()
    async with running(directory, registry=cluster) as zone:
        earlier = await zone.create(name="earlier")
        await zone.drained()
    number = earlier["os_glance_v1_id"]
    file.write_bytes(snapshot)
    if not in_place:
        copy = file.with_suffix(".new")
        copy.write_bytes(snapshot)
        copy.replace(file)
    async with running(directory) as zone:
        later = await zone.create_active(b"data", name="later")
        assert later["os_glance_v1_id"] == (number if in_place else None)
    async with running(directory, registry=cluster, **PROMPT_RETRIES) as zone:
        await until(lambda: len(zone.visibly_parked()) == 2, "the writes to be parked")
        await zone.drained_but_parked()
        assert "session_diverged" in zone.gateway.status.document()["sessions_lost"][0]["reason"]
        assert await zone.data(later) == b"data"
        assert await retry_lost(zone) == {}
        await zone.drained()
        registered = await client.get_image(later["id"])
        assert (registered["status"], await zone.data(later)) == ("active", b"data")
        assert registered["number"] != number
        assert (await client.get_image(number))["uuid"] == earlier["id"]
        async with zone.ask("HEAD", f"/v1/images/{number}") as answer:
            assert answer.headers["x-image-meta-name"] == "earlier"
        renumbered = [(row["was"], row["number"]) for row in (await operator(zone, "GET", "/ids"))["renumbered"]]
        assert renumbered == ([(number, registered["number"])] if in_place else [])
