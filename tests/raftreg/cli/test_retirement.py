"""`raftreg zone retire` and `restrict` lose nothing without a confirmation, and a retirement leaves no useless rule."""

import asyncio
import io
import json

import pytest

from raftreg.cli import retirement
from raftreg.cli.connection import AT_RISK, FAILED
from raftreg.model import retention
from raftreg.protocol.zone_report import ZoneReport
from raftreg.state.encoding.tables import FEATURE_LEVEL
from tests.harness.cli.in_process import run
from tests.harness.registry import LONG_LEASES, registry, until

pytestmark = pytest.mark.slow
RETIRE = "zone retire fra --new-home ams"


@pytest.fixture
async def cloud(tmp_path):
    """A registry with the zones fra and ams, which have no gateway."""
    async with registry(tmp_path, "a", limits=LONG_LEASES) as cluster, cluster.client() as client:
        for zone in ("fra", "ams"):
            await client.register_zone(zone, all_projects=True)
        yield cluster, client


async def image_in(client, *zones, **attributes):
    """Create an image with a copy in each zone, at home in the first. Return its UUID."""
    serial = (await client.status())["revision"]
    locations = [{"zone": zone, "store": "default", "key": f"{zone}{serial}", "size": 1} for zone in zones]
    attributes = {"status": "active", "size": 1, "owner": "p"} | attributes
    await client.batch(
        [{"op": "create_image", "home_zone": zones[0], "attributes": attributes, "locations": locations}]
    )
    return max((await client.list_images())["images"], key=lambda image: image["number"])["uuid"]


async def set_lease(cluster, zone, live):
    await cluster.peers["a"].proposer.propose([{"op": "set_zone_lease", "actor": {}, "zone": zone, "live": live}])


async def is_retired(client):
    return "retired" in await client.zone("fra")


class Terminal(io.StringIO):
    """A user who gives `answers`, and before the first of them waits for the coroutine function `meanwhile`."""

    def __init__(self, *answers, meanwhile=None):
        super().__init__("".join(f"{answer}\n" for answer in answers))
        self._loop = asyncio.get_running_loop()
        self._meanwhile = meanwhile

    def isatty(self):
        return True

    def readline(self, *arguments):
        if self._meanwhile and self.tell() == 0:
            asyncio.run_coroutine_threadsafe(self._meanwhile(), self._loop).result()
        return super().readline(*arguments)


async def test_a_zone_that_loses_nothing_is_retired_without_a_question(cloud):
    cluster, client = cloud
    await image_in(client, "fra", "ams")
    said = await run(cluster, RETIRE)
    assert ("zone fra is retired" in said.out, said.err) == (True, "")


async def test_a_silent_zone_needs_a_confirmation_although_the_report_shows_no_loss(cloud):
    cluster, client = cloud
    await client.register_gateway("fra", "fra-1", "https://fra:1")
    report = ZoneReport(state="online", every_s=1, queue_depth=3, parked=2)
    await client.heartbeat("fra", "fra-1", level=FEATURE_LEVEL, report=report)
    assert "[zone_live]" in (await run(cluster, f"{RETIRE} --yes", FAILED)).err
    assert "is live, and accepts writes" in (await run(cluster, f"{RETIRE} --force", FAILED)).err
    await set_lease(cluster, "fra", False)
    said = await run(cluster, RETIRE, FAILED)
    for part in ("another zone: 0", "only partitioned", "3 pending and 2 parked", "never return", "--yes"):
        assert part in said.err
    assert "only partitioned" in (await run(cluster, f"{RETIRE} --dry-run")).out
    assert not await is_retired(client)
    assert json.loads((await run(cluster, f"{RETIRE} --yes --json")).out)["unannounced"] == []
    assert await is_retired(client)


@pytest.mark.parametrize(("answer", "status"), [("", FAILED), ("yes", FAILED), ("ams", FAILED), ("fra", 0)])
async def test_the_report_comes_first_and_only_the_name_of_the_zone_confirms_it(cloud, monkeypatch, answer, status):
    cluster, client = cloud
    uuid = await image_in(client, "fra")
    monkeypatch.setattr("sys.stdin", Terminal(answer))
    said = await run(cluster, RETIRE, status)
    assert said.err.index(uuid) < said.err.index("Type fra")
    assert await is_retired(client) == (status == 0)


async def test_an_interrupted_retirement_continues_without_a_question(cloud):
    cluster, client = cloud
    uuid = await image_in(client, "fra")
    await client.set_rule("closing", {"from_zones": ["fra"], "to_zones": ["ams"]})
    await client.retire_zone("fra", "ams")
    assert uuid in (await run(cluster, RETIRE)).out
    assert ((await client.zone("fra"))["retired"]["next_number"], (await client.rules())["rules"]) == (None, {})


@pytest.mark.parametrize("change", ["image", "return"])
@pytest.mark.parametrize("answers", [["fra"], ["fra", "fra"]])
async def test_the_user_is_asked_again_if_more_may_be_lost_after_the_answer(cloud, monkeypatch, change, answers):
    cluster, client = cloud
    await image_in(client, "fra")

    async def meanwhile():
        if change == "image":
            await image_in(client, "fra")
        else:
            await set_lease(cluster, "fra", True)
            await set_lease(cluster, "fra", False)

    monkeypatch.setattr("sys.stdin", Terminal(*answers, meanwhile=meanwhile))
    said = await run(cluster, RETIRE, 0 if len(answers) == 2 else FAILED)
    assert (said.err.count("Type fra"), "has changed since that report" in said.err) == (2, True)
    assert await is_retired(client) == (len(answers) == 2)


async def test_a_loss_that_arises_after_the_last_check_is_named_and_fails_the_command(cloud, monkeypatch):
    cluster, _ = cloud
    carry_out = retirement._carry_out
    late = []

    async def after_an_upload(client, *arguments):
        late.append(await image_in(client, "fra"))
        return await carry_out(client, *arguments)

    monkeypatch.setattr(retirement, "_carry_out", after_an_upload)
    said = await run(cluster, RETIRE, AT_RISK)
    assert f"also lost, after the first report: the data of image {late[0]}" in said.out


async def test_the_rules_that_can_copy_nothing_are_deleted_and_the_others_miss_nothing(cloud):
    cluster, client = cloud
    await client.register_zone("lon", all_projects=True)
    ending = {
        "closing": {"from_zones": ["fra"], "to_zones": ["ams"], "keep_s": 9},
        "any": {"from_zones": ["fra"], "copies": 2},
        "reverse": {"from_zones": ["ams"], "to_zones": ["fra"]},
    }
    staying = {
        "hub": {"to_zones": ["ams"]},
        "both": {"from_zones": ["fra", "lon"], "to_zones": ["ams"]},
        "redirected": {"from_zones": ["lon"], "to_zones": ["fra"]},
    }
    for name, rule in (ending | staying).items():
        await client.set_rule(name, rule)
    copied = await image_in(client, "fra", "ams")
    await image_in(client, "fra")
    await image_in(client, "ams", "fra")
    assert "deletes rule closing; its copies stay" in (await run(cluster, f"{RETIRE} --dry-run")).out
    assert len((await client.rules())["rules"]) == 6
    assert json.loads((await run(cluster, f"{RETIRE} --yes --json")).out)["ended_rules"].keys() == ending.keys()

    async def is_applied():
        return not (await client.rules())["applying"]

    await until(is_applied)
    rules = (await client.rules())["rules"]
    assert {name: sums["missing"] for name, sums in rules.items()} == dict.fromkeys(staying, 0)
    assert retention.period_s((await client.get_image(copied))["replication"]["zones"]["ams"]) >= 9


async def test_narrowing_a_zone_asks_if_its_cache_may_have_the_last_copy_of_an_image(cloud):
    cluster, client = cloud
    await client.register_gateway("ams", "ams-1", "https://ams:1")
    await image_in(client, "fra", owner="stays")
    await image_in(client, "fra", "ams", owner="goes")
    await image_in(client, "fra", owner="goes", visibility="public")
    endangered = await image_in(client, "fra", owner="later")
    await run(cluster, "zone restrict ams --project stays --project later")
    said = await run(cluster, "zone restrict ams --project stays", FAILED)
    assert (endangered in said.err, "goes" in said.err) == (True, False)
    assert (await client.zone("ams"))["restriction"]["projects"] == ["later", "stays"]
    await run(cluster, "zone restrict ams --project stays --yes")
    await run(cluster, "zone restrict ams --project stays")
