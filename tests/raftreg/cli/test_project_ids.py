"""A project's UUID means that project with dashes or capitals too, unless a project really has that spelling."""

import json
import uuid

import pytest

from raftreg.cli import change, main
from raftreg.cli.connection import AT_RISK
from tests.harness.cli.in_process import run
from tests.harness.registry import LONG_LEASES, registry
from tests.harness.server_backups import back_up, live_zones

pytestmark = pytest.mark.slow

PROJECT = "3f1c9a7e5b2d4c6e8a0b1d3f5e7c9a2b"
DASHED = str(uuid.UUID(PROJECT))
CAPITALS = PROJECT.upper()


@pytest.fixture
async def cloud(tmp_path):
    async with registry(tmp_path, "a", limits=LONG_LEASES) as cluster, cluster.client() as client:
        yield cluster, client


async def result(cluster, line, status=0):
    return json.loads((await run(cluster, f"{line} --json", status)).out)


async def test_filters_select_the_id_as_typed_if_it_is_in_use_and_otherwise_that_of_keystone(cloud):
    cluster, client = cloud
    await live_zones(client, "fra")

    async def selected(typed):
        found = set()
        for line in (f"image list --owner {typed}", f"image list --filter owner={typed}"):
            (image,) = (await result(cluster, line))["images"]
            found.add(image["owner"])
        for line in ("server list", "server show id-1", "server show web"):
            (server,) = (await result(cluster, f"{line} --project {typed}", AT_RISK))["servers"]
            found.add(server["project"])
        found.add((await result(cluster, f"project show {typed}"))["project"])
        return found

    for owner in (PROJECT, "ab", "A-b"):
        await back_up(client, "id-1", "fra", server_name="web", owner=owner)
    assert await selected(DASHED) == await selected(CAPITALS) == {PROJECT}
    assert await selected("A-b") == {"A-b"}
    await back_up(client, "id-1", "fra", server_name="web", owner=DASHED)
    assert await selected(DASHED) == {DASHED}
    forgotten = await result(cluster, f"server forget id-1 --project {DASHED.upper()}")
    assert [server["project"] for server in forgotten["servers"]] == [PROJECT]


async def test_globalize_and_the_list_of_lost_images_find_a_respelled_owner(cloud):
    cluster, client = cloud
    await cluster.add_zones("lon")
    await client.register_gateway("lon", "lon-1", "https://lon.example:9293")  # it is not live
    image = await back_up(client, "id-1", "lon", owner=PROJECT)
    await client.update_image(image, {"listed_in": ["lon"]})
    assert [lost["uuid"] for lost in (await result(cluster, f"image lost --owner {DASHED}"))["images"]] == [image]
    assert await result(cluster, f"image globalize --zone lon --owner {DASHED}") == {"images": 1}


async def test_an_owner_loses_its_dashes_only_if_the_project_of_keystone_is_in_use(cloud):
    cluster, _ = cloud
    first = await run(cluster, f"image create --owner {DASHED} --json")
    image = json.loads(first.out)
    assert image["owner"] == DASHED
    assert f"would have the ID {PROJECT}" in first.err
    for options, owner in ((CAPITALS, PROJECT), (DASHED, PROJECT), (f"{DASHED} --exact", DASHED), ("A-b", "A-b")):
        assert (await result(cluster, f"image update {image['number']} --owner {options}"))["owner"] == owner
    assert (await result(cluster, f"image create --owner {CAPITALS}"))["owner"] == PROJECT
    assert (await result(cluster, f"image create --owner {CAPITALS} --exact"))["owner"] == CAPITALS
    assert (await result(cluster, f"image create --owner {CAPITALS}"))["owner"] == CAPITALS


async def test_a_restriction_admits_both_spellings_and_either_can_be_removed(cloud):
    cluster, _ = cloud
    await run(cluster, "zone add fra --all-projects")
    for options, projects in (
        (f"{DASHED} --exact", {DASHED}),
        (DASHED, {DASHED, PROJECT}),
        (f"{CAPITALS} --project A-b", {CAPITALS, PROJECT, "A-b"}),
        (PROJECT, {PROJECT}),
    ):
        printed = await run(cluster, f"zone restrict fra --project {options} --json")
        assert set(json.loads(printed.out)["zone"]["restriction"]["projects"]) == projects
        assert (f"also admits {PROJECT}" in printed.err) == (len(projects) > 1)


def test_the_changefeed_is_filtered_by_both_spellings():
    arguments = main.parser("change").parse_args(["change", "tail", "--tenant", DASHED, "--tenant", "A-b"])
    assert change._wanted(arguments).tenants == {DASHED, PROJECT, "A-b"}
