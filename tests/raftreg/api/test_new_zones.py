"""No zone but the registry's first is registered unless an operator has chosen its projects."""

import asyncio
import contextlib
import json

import pytest

from raftreg import errors
from raftreg.cli.main import main
from raftreg.model.restrictions import projects_of
from raftreg.protocol import wire
from tests.harness.cli.in_process import output, raftreg
from tests.harness.registry import registry
from tests.harness.restoring import restorable

pytestmark = pytest.mark.slow

SESSION = {
    "gateway": "fra-1", "zone": "fra", "session": "5e551011-0000-4000-8000-000000000001",
    "highest_sequence": 0, "acked_sequence": 0, "acked_hash": wire.CHAIN_START.hex(),
}  # fmt: skip


async def reaches(cluster):
    async with cluster.client() as operator:
        return {name: projects_of(zone) for name, zone in (await operator.zones()).items()}


@pytest.mark.parametrize("level", [8, 9])
@pytest.mark.parametrize("caller", ["operator", "fra-1"])
async def test_no_request_registers_a_second_zone_without_a_choice(tmp_path, level, caller):
    batch = {"operations": [{"op": "register_zone", "zone": "fra"}]}
    async with registry(tmp_path, level=level) as cluster, cluster.http("ams-1") as first, cluster.http(caller) as ask:
        assert (await first("PUT", "zones/ams")).status == 200
        for method, path, body in [
            ("PUT", "zones/fra", {}),
            ("PUT", "zones/fra", {"all_projects": False}),
            ("PUT", "zones/fra/gateways/fra-1", {}),
            ("POST", "sessions", SESSION),
        ]:
            assert (await ask(method, path, body)).error["code"] == "zone_not_added", (path, body)
        for is_atomic in (False, True):
            assert (await ask("POST", "batch", {**batch, "atomic": is_atomic})).status in (400, 403)
        assert await reaches(cluster) == {"ams": None}


async def test_the_status_names_a_zone_while_its_gateway_waits_and_after_a_restore_none_is_the_first(tmp_path):
    async with restorable(tmp_path) as site:
        await site.restore(await site.save())
        await site.cluster.leader()
        async with site.cluster.http("fra-1") as gateway:
            assert (await gateway("PUT", "zones/fra")).error["code"] == "zone_not_added"
            assert "queue their writes: fra" in await raftreg(site.cluster, "status")
            await raftreg(site.cluster, "zone", "add", "fra")
            assert "queue their writes" not in await raftreg(site.cluster, "status")
            assert (await gateway("PUT", "zones/fra")).status == 200


async def test_the_command_refuses_a_second_zone_also_if_the_registry_would_not(tmp_path):
    """A registry without TLS accepts it, as a leader of the previous release does."""
    async with registry(tmp_path, api_tls=False) as cluster:
        await output(main, ["zone", "add", "ams", "--endpoint", cluster.url("a")], 0)
        assert "--all-projects" in await output(main, ["zone", "add", "fra", "--endpoint", cluster.url("a")], 1)


@pytest.mark.parametrize("choice", [{"all_projects": True}, {"projects": ["p"]}])
async def test_a_gateway_cannot_choose_its_own_projects(tmp_path, choice):
    async with registry(tmp_path) as cluster, cluster.http("fra-1") as gateway:
        assert (await gateway("PUT", "zones/fra", choice)).status == 403
        assert await reaches(cluster) == {}


async def test_of_zones_that_start_at_once_only_one_is_the_first(tmp_path):
    async with registry(tmp_path, "abc") as cluster, contextlib.AsyncExitStack() as stack:
        requests = []
        for peer in "abc":
            for zone in ("ams", "fra"):
                gateway = await stack.enter_async_context(cluster.http(f"{zone}-1", at=peer))
                requests.append(gateway("PUT", f"zones/{zone}"))
        assert {response.status for response in await asyncio.gather(*requests)} == {200, 403}
        assert len(await reaches(cluster)) == 1


async def test_a_gateway_reads_nothing_before_it_has_registered_the_first_zone(tmp_path):
    async with registry(tmp_path) as cluster, cluster.client("fra-1") as gateway:
        with pytest.raises(errors.ZoneNotAdded, match="raftreg zone add fra"):
            await gateway.list_images()
        await gateway.register_zone("fra")
        assert (await gateway.list_images())["images"] == []


@pytest.mark.parametrize("command", [("zone", "add", "{}"), ("gateway", "add", "{}-9", "--zone", "{}")])
async def test_the_commands_ask_for_the_projects_of_each_zone_but_the_first(tmp_path, command):
    async with registry(tmp_path) as cluster:

        async def add(zone, *options, status=0):
            return await raftreg(cluster, *(word.format(zone) for word in command), *options, status=status)

        await add("ams")
        refusal = await add("fra", status=1)
        assert "--project ID" in refusal
        assert "--all-projects" in refusal
        assert await reaches(cluster) == {"ams": None}
        await add("fra", "--all-projects")
        assert "own no image" in await add("lon", "--project", "q", "--project", "p")
        for zone, options in [
            ("fra", ()),
            ("lon", ()),
            ("ams", ["--all-projects"]),
            ("lon", ["--project=p", "--project=q"]),
        ]:
            await add(zone, *options)
        assert "zone unrestrict lon" in await add("lon", "--all-projects", status=1)
        assert "zone restrict fra" in await add("fra", "--project", "p", status=1)
        assert await reaches(cluster) == {"ams": None, "fra": None, "lon": ["p", "q"]}
        rows = [line.replace("│", " ").split() for line in (await raftreg(cluster, "zone", "list")).splitlines()]
        assert [row[3] for row in rows if row[:1] in (["ams"], ["lon"])][:2] == ["all", "2"]
        listed = json.loads(await raftreg(cluster, "certificate", "list", "--json"))["certificates"]
        assert {row["access"] for row in listed if row["name"] == "fra-1"} == {"zone fra: all projects"}
