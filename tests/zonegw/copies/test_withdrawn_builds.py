"""A zone that has caught up never serves a withdrawn or deleted build. Its operator can withdraw one in a partition."""

import contextlib
import random

import pytest

from tests.harness.base_images import NAME, PINS, edge_site
from tests.harness.cli.in_process import output, raftreg
from tests.harness.registry import until
from tests.harness.seeds import SEED
from zonegw.cli import main as zonegw_command

pytestmark = pytest.mark.slow
ZONES = {
    "single": {},
    "group": {"has_group": True},
    "pins": {"holds": False, "store": PINS},
    "some tenants": {"limits": {"tenants": ["demo"]}},
}
FAULTS = ("none", "partition", "resync", "restore", "restore in a partition")
# What the publisher does to an old build. Each name has one of these ends in each round.
ENDS = ((), ("hide",), ("delete",), ("deactivate",), ("private",), ("deactivate", "delete"), ("private", "delete"))


class Publisher:
    """Replaces builds in random ways, and remembers which of them it has withdrawn."""

    def __init__(self, zone, draw):
        self.zone = zone
        self.draw = draw
        self.current = {}
        self.withdrawn = set()

    async def publish(self, name):
        attributes = {"name": name, "visibility": "public", "owner": "other"}
        return await self.zone.create_active(self.draw.randbytes(100), user="root", **attributes)

    async def change(self, build, attribute, value):
        assert await self.zone.patch(build, {"op": "add", "path": f"/{attribute}", "value": value}, user="root") == 200

    async def request(self, method, path):
        assert await self.zone.status(method, path, user="root") == 204

    def plan(self):
        """Return (name, old build, action) for a rollout of every name, interleaved at random."""
        plans = []
        for (name, old), end in zip(self.current.items(), self.draw.sample(ENDS, len(ENDS)), strict=True):
            swap = ("publish dated", "rename old", "rename new")
            actions = self.draw.choice([(*swap, *end), ("publish", *end), (*end, "publish")])
            plans.append([(name, old, action) for action in actions])
        turns = [plan for plan in plans for _ in plan]
        self.draw.shuffle(turns)
        return [plan.pop(0) for plan in turns]

    async def act(self, name, old, action):
        print(name, old["id"], action)
        match action:
            case "publish":
                self.current[name] = await self.publish(name)
            case "publish dated":
                self.current[name] = await self.publish(f"{name} (new)")
            case "rename old":
                await self.change(old, "name", f"{name} ({old['id']})")
            case "rename new":
                await self.change(self.current[name], "name", name)
            case "hide":
                await self.change(old, "os_hidden", True)
            case "delete":
                await self.request("DELETE", old["self"])
                self.withdrawn.add(old["id"])
            case "deactivate":
                await self.request("POST", f"{old['self']}/actions/deactivate")
                self.withdrawn.add(old["id"])
            case "private":
                await self.change(old, "visibility", "private")
                self.withdrawn.add(old["id"])


async def assert_not_served(edge, *uuids):
    listed = {image["id"] for image in await edge.ams.clients.all_pages("?status=active")}
    for uuid in uuids:
        assert uuid not in listed, "a withdrawn build is listed as active"
        assert await edge.ams.clients.status("GET", f"/v2/images/{uuid}/file") in (403, 404)


@pytest.mark.parametrize(
    "zone", [pytest.param(zone, marks=() if zone == "single" else pytest.mark.release) for zone in ZONES]
)
async def test_a_zone_that_has_caught_up_serves_no_withdrawn_build(tmp_path, zone):
    print(f"SEED={SEED} make test-all ARGS=tests/zonegw/copies/test_withdrawn_builds.py")
    draw = random.Random(f"{SEED} {zone}")
    async with edge_site(tmp_path, **ZONES[zone]) as edge:
        publisher = Publisher(edge.fra.clients, draw)
        for serial in range(len(ENDS)):
            publisher.current[f"OS {serial}"] = await publisher.publish(f"OS {serial}")
        stand_ins = 0
        for month, fault in enumerate(draw.sample(FAULTS, len(FAULTS))):
            if month == 0 or fault == "resync" or draw.random() < 0.8:
                await edge.heal()
                for build in publisher.current.values():
                    await edge.held(build)
            await edge.fra.link.disable()
            resyncs = edge.ams.role.sync.feed.resyncs
            steps = publisher.plan()
            fault_at = draw.randrange(len(steps) // 3)
            backup_at = draw.randrange(len(steps))
            async with contextlib.AsyncExitStack() as faults:
                for position, step in enumerate(steps):
                    if position in (fault_at, backup_at):
                        await edge.synced()
                    if position == fault_at and fault not in ("none", "restore"):
                        print(fault)
                        await faults.enter_async_context(edge.disconnected())
                    if position == backup_at and "restore" in fault:
                        print("backup")
                        await edge.registry.save(f"month {month}")
                    await publisher.act(*step)
                await edge.synced()
                if fault == "resync":
                    await edge.compact()
                if "restore" in fault:
                    await edge.restore(f"month {month}")
            await edge.caught_up()
            assert fault != "resync" or edge.ams.role.sync.feed.resyncs > resyncs
            await assert_not_served(edge, *publisher.withdrawn)
            stand_ins += sum("os_glance_predecessor_of" in image for image in await edge.ams.clients.all_pages(""))
        assert stand_ins, "no predecessor has stood in, so the run proves nothing"


async def reported(edge, text):
    """Wait until `raftreg image distribution` prints the text."""

    async def is_printed():
        return text in await raftreg(edge.registry.cluster, "image", "distribution", status=5)

    await until(is_printed, 60)


@pytest.mark.parametrize("zone", ["single", pytest.param("group", marks=pytest.mark.release)])
async def test_a_withdrawal_in_a_partition_lasts_until_the_operator_undoes_it(tmp_path, zone):
    async with edge_site(tmp_path, **ZONES[zone]) as edge:
        current = await edge.held(await edge.publish("Rocky"))
        replaced = await edge.held(await edge.publish())
        await edge.swap(replaced)
        await reported(edge, "In ams, its predecessor stands in until")
        await edge.registry.save("backup")
        uuids = current["id"], replaced["id"]
        config = edge.ams.directory / ("c" if zone == "group" else "a") / "zonegw.toml"
        async with edge.disconnected():
            assert (await edge.boot("Rocky"), await edge.boot()) == uuids
            for uuid in uuids:
                await output(zonegw_command.main, ["data", "withdraw", uuid.upper(), "--config", config], 0)
            await assert_not_served(edge, *uuids)
            assert edge.verdicts() == {replaced["id"]: "withdrawn"}
            await edge.ams.stop()
            await edge.ams.start()
            await edge.restore("backup")
        await assert_not_served(edge, *uuids)
        await reported(edge, "ams: the zone's operator has withdrawn it")
        async with edge.registry.cluster.client() as client:
            (shown,) = (await client.distribution([current["id"]]))["images"]
        assert (shown["lacking"], shown["withdrawn"]["names"], shown["complete"]) == ({}, ["ams"], False)
        assert (await edge.fra.clients.get(current["self"]))["status"] == "active"
        assert await edge.ams.clients.status("POST", f"{current['self']}/actions/reactivate", user="root") == 409
        await edge.ams.zonegw("data", "withdraw", "--undo", current["id"])
        assert await edge.boot("Rocky") == current["id"]


@pytest.mark.release
async def test_a_withdrawal_that_may_have_no_effect_fails(tmp_path):
    async with edge_site(tmp_path, has_group=True) as edge:
        image = await edge.publish()
        for arguments, error in (
            ([NAME], "is not a UUID"),
            (["0b1c2d3e-0000-4000-8000-00000000000a"], "knows no image"),
            (["--undo", image["id"]], "is not withdrawn"),
        ):
            command = ["data", "withdraw", *arguments, "--config", edge.ams.home / "zonegw.toml"]
            assert error in await output(zonegw_command.main, command, 1)

        command = ["data", "withdraw", image["id"], "--config", edge.ams.home / "zonegw.toml"]
        assert "is withdrawn" in await output(zonegw_command.main, command, 0)
        await assert_not_served(edge, image["id"])
        await edge.ams.group.crash("c")
        assert "may still serve the image: c." in await output(zonegw_command.main, command, 1)
