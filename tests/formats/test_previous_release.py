"""Peers of this release and of its predecessor form one registry, whichever has created it, leads, or is empty."""

import pytest

from chaos.checkout import ROOT
from ops.soak.releases import PREVIOUS
from tests.formats.site import site, source_of

pytestmark = [pytest.mark.needs("git"), pytest.mark.release]


@pytest.fixture
def previous(tmp_path):
    return source_of(PREVIOUS, tmp_path / "source") or pytest.skip(f"the history of this checkout lacks {PREVIOUS}")


async def write_and_compare(mixed, leader):
    async with mixed.client() as client:
        await client.transfer_leadership(leader)
        await client.create_image(attributes={"name": f"under {leader}"})
    mixed.run("raftreg", "verify", "--scrub")


@pytest.mark.parametrize("is_created_by_previous", [True, False])
async def test_an_empty_peer_of_the_other_release_catches_up_with_a_complete_log(
    is_created_by_previous, previous, tmp_path
):
    creator, other = (previous, ROOT) if is_created_by_previous else (ROOT, previous)
    async with site(tmp_path / "site", creator, "abc", ["--level=8"]) as mixed:
        await write_and_compare(mixed, "b")
        mixed.stop("a")
        mixed.source = other
        mixed.run("raftreg", "rejoin", "--replace", "registry/a")
        await mixed.start("a")
        for leader in "bab":
            await write_and_compare(mixed, leader)
        mixed.stop("a")
        mixed.source = creator
        await mixed.start("a")
        await write_and_compare(mixed, "a")


async def test_a_voter_that_first_starts_with_this_release_joins_a_cluster_of_the_previous_one(previous, tmp_path):
    async with site(tmp_path / "site", previous, "abc", late="c") as mixed:
        await mixed.upload("before")
        await mixed.drained()
        mixed.source = ROOT
        await mixed.start("c")
        await mixed.until("c", lambda status: status["log_first"] > 3)
        for leader in "ca":
            await write_and_compare(mixed, leader)
