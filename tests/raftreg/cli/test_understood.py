"""Commands for rules and quotas say what they understood, what that ends, and what they can't know."""

import json
import uuid

import pytest

from raftreg import errors
from raftreg.cli import rule, rule_mistakes, unreachable_zones
from raftreg.protocol.zone_report import ZoneReport
from raftreg.state.encoding.tables import FEATURE_LEVEL
from tests.harness.cli.in_process import run
from tests.harness.registry import LONG_LEASES, registry, until

pytestmark = pytest.mark.slow

DEMO, SHOP, ADMIN = "0b7e54a1d3c84e6e9a2f61c08d4b93f5", "5d1f0c6be2a94c0f8f3b7a41c9e0d277", "ad" * 16
BACKUP = "--property image_type=backup"


async def documented(cluster, line):
    return json.loads((await run(cluster, f"{line} --json")).out)


async def add(client, owner=DEMO, zone="fra", tags=(), **properties):
    key = uuid.uuid4().hex
    image = await client.create_image(
        attributes={"name": "daily", "owner": owner, "visibility": "private", "size": 1000, "status": "active"},
        home_zone=zone, tags=list(tags), properties=properties,
        locations=[{"zone": zone, "store": "default", "key": key, "size": 1000, "status": "active"}],
    )  # fmt: skip
    return image["number"]


async def beat(client, zone, stores=""):
    report = ZoneReport(state="online", every_s=1, stores=stores)
    await client.heartbeat(zone, f"{zone}-1", level=FEATURE_LEVEL, report=report)


async def populate(client):
    """Project demo has two servers in fra, and project shop one in lon. No zone is live."""
    for zone in ("ams", "fra", "lon"):
        await client.register_zone(zone, all_projects=True)
        await client.register_gateway(zone, f"{zone}-1", f"https://{zone}.example:9293")
    for server in ("web", "web", "db"):
        await add(client, image_type="backup", instance_uuid=server, owner_project_name="demo", owner_id=DEMO)
    await add(client, SHOP, "lon", ["gold"], image_type="snapshot", instance_uuid="till", owner_project_name="shop")
    await add(client, SHOP, "lon", ["gold", "a,b"], instance_uuid="no server", note=" x, y=z")
    await client.create_image(attributes={"owner": DEMO}, home_zone="fra", properties={"image_type": "backup"})


@pytest.fixture
async def cluster(tmp_path):
    async with registry(tmp_path, limits=LONG_LEASES) as cluster:
        yield cluster


@pytest.fixture
async def client(client):
    await populate(client)
    return client


async def applied(client):
    async def is_applied():
        return not (await client.rules())["applying"]

    await until(is_applied)
    return (await client.rules())["rules"]


# -- rule set and rule delete -------------------------------------------------------------------------------------


async def test_a_rule_is_said_in_words_with_what_the_registry_then_counts(cluster, client):
    line = f"rule set backups {BACKUP} --from fra --to ams --keep 1w"
    tried = await run(cluster, f"{line} --dry-run")
    assert await applied(client) == {}
    done = await run(cluster, line)
    for said in (tried, done):
        assert "Images from zone fra with the property image_type=backup get a copy in ams." in said.out
        assert "outlives its image by 7 days.\nIt covers 3 images and 2 servers." in said.out
        assert said.err == ""
    assert "nothing was changed" in tried.out
    again = await documented(cluster, line)
    assert (again["name"], again["changed"], type(again["revision"])) == ("backups", False, int)
    assert again["covers"]["images"] == (await applied(client))["backups"]["images"]
    assert "covers" not in await documented(cluster, f"{line} --no-count")


async def test_replacing_or_deleting_a_rule_says_what_that_ends(cluster, client):
    await client.set_rule("all", {"to_zones": ["ams"], "keep_s": 86_400})
    await client.set_rule("shop", {"projects": [SHOP], "copies": 2})
    said = (await run(cluster, "rule set all --property instance_uuid=db --to lon --keep 1h --yes")).out
    assert "It replaces: All images get a copy in ams. A copy outlives its image by 1 day." in said
    assert "4 images and 2 servers lose this coverage; of those, no other rule covers 2 images and 1 server." in said
    assert "--keep gets shorter: 1 hour in place of 1 day" in said
    assert "no more copies in ams" in said
    for option, left in (("--dry-run", {"all", "shop"}), ("--yes", {"all"})):
        said = (await run(cluster, f"rule delete shop {option}")).out
        assert f"The rule was: Images of project {SHOP} live in 2 zones" in said
        assert "no other rule covers 2 images and 1 server" in said
        assert (await applied(client)).keys() == left
    assert "did you mean all?" in (await run(cluster, "rule delete ALL --dry-run", 1)).err


SLIPS = {
    "--project demo": f"that is a project's name. Did you mean --project {DEMO}",
    "--project Shop": f"that is a project's name. Did you mean --project {SHOP}",
    "--project dmeo": f"Did you mean --project {DEMO}",
    f"--project {DEMO[:-1]}": f"Did you mean --project {DEMO}?",
    f"--project {DEMO},{SHOP} --exact": f"Did you mean --project {DEMO} --project {SHOP}?",
    "--property image_type=Backup": f"Did you mean {BACKUP}?",
    "--property Image_Type=backup": f"Did you mean {BACKUP}?",
    "--property image-type=backup": f"Did you mean {BACKUP}?",
    "--property image_type=backups": f"Did you mean {BACKUP}?",
    "--property type=backup": f"Did you mean {BACKUP}?",
    "--property backup=image_type": f"Did you mean {BACKUP}?",
    "--property image_type==backup": f"Did you mean {BACKUP}?",
    "--property 'image_type=\"backup\"'": f"Did you mean {BACKUP}?",
    "--property image_type=“backup”": f"Did you mean {BACKUP}?",
    "--property image_type=back*": f"no wildcards. Did you mean {BACKUP}?",
    "--property image_type=backup,snapshot": "Set a rule for each",
    "--property image_type=zzz": "Images have backup or snapshot",
    "--property visibility=private": "visibility is an attribute, not a property",
    "--property name=daily": "name is an attribute, not a property",
    f"--property owner={DEMO}": f"Did you mean --project {DEMO}?",
    "--property project=demo": f"Did you mean --project {DEMO}",
    "--property tags=gold": "Did you mean --tag gold?",
    "--tag backup": f"Did you mean {BACKUP}?",
    "--tag backups": f"Did you mean {BACKUP}?",
    "--tag image_type=backup": f"Did you mean {BACKUP}?",
    "--tag Gold": "Did you mean --tag gold?",
    "--tag private": "a value of the attribute visibility",
    f"{BACKUP} --to fra": "from fra: --to names the zone that gets the copies",
    f"{BACKUP} --from ams --to fra": "from fra: --to names the zone that gets the copies",
    f"{BACKUP} --tag gold": f"each option matches some. It would cover some without --tag gold or {BACKUP}",
    f"{BACKUP} --from lon": "each option matches some",
}


@pytest.mark.parametrize("typed", SLIPS)
async def test_an_ordinary_slip_gets_a_warning_with_what_was_meant(cluster, client, typed):
    said = await run(cluster, f"rule set slip {typed} {'' if '--to' in typed else '--to ams'}")
    assert "It covers 0 images and 0 servers" in said.out
    assert SLIPS[typed] in said.err


async def test_a_slip_is_found_beside_a_selector_that_matches_and_among_many_values(cluster, client, monkeypatch):
    monkeypatch.setattr(rule_mistakes, "_VALUES_MAX", 1)
    said = await run(cluster, f"rule set two --project {DEMO},shop --to ams")
    assert "It covers 3 images" in said.out
    assert f"Did you mean --project {SHOP}" in said.err
    said = await run(cluster, "rule set one --property instance_uuid=TILL --to ams")
    assert "Did you mean --property instance_uuid=till?" in said.err


async def test_text_of_tenants_does_not_control_the_terminal(cluster, client):
    await add(client, "evil\x1b[2J", tags=["silver\x1b[2J"], owner_project_name="evil", k="\x1b[2J")
    for typed in ("--tag silver", "--project evil", "--property k=other", "--tag 'silver\x1b[2J'"):
        said = await run(cluster, f"rule set r {typed} --to ams")
        assert "\\x1b[2J" in said.out + said.err
        assert "\x1b" not in said.out + said.err


@pytest.mark.parametrize("by", ["owner_id", "member"])
async def test_backups_that_an_administrator_has_made_are_named(cluster, client, by):
    marks = {"owner_id": DEMO} if by == "owner_id" else {}
    number = await add(client, ADMIN, image_type="backup", instance_uuid="mail", **marks)
    if by == "member":
        await client.update_image(number, {"visibility": "shared"}, set_members={DEMO: {}})
    said = await run(cluster, f"rule set r {BACKUP} --project {DEMO} --to ams")
    assert f"leaves out 1 image that project {ADMIN} owns" in said.err
    assert (await run(cluster, f"rule set r {BACKUP} --project {DEMO},{ADMIN} --to ams")).err == ""


MEANT = {
    f"--project '{DEMO}, {SHOP}' --project {DEMO}": {"projects": [DEMO, SHOP]},
    f"--project '{DEMO.upper()} {uuid.UUID(SHOP)}'": {"projects": [DEMO, SHOP]},
    "--from 'FRA, lon' --from ' Lon'": {"from_zones": ["fra", "lon"]},
    "--property 'image_type = backup '": {"properties": {"image_type": "backup"}},
    "--property 'image_type=backup, instance_uuid=db'": {"properties": {"image_type": "backup", "instance_uuid": "db"}},
    "--tag 'gold, new,'": {"tags": ["gold", "new"]},
    # Images have these as they are typed.
    "--tag a,b": {"tags": ["a,b"]},
    "--property 'note= x, y=z'": {"properties": {"note": " x, y=z"}},
    "--tag c,d --exact": {"tags": ["c,d"]},
    "--project ,": {"projects": [","]},
}


@pytest.mark.parametrize("typed", MEANT)
async def test_lists_spaces_and_capitals_are_taken_as_meant_unless_they_match_as_typed(cluster, client, typed):
    await run(cluster, f"rule set r {typed} --to AMS,")
    assert (await client.rules())["rules"]["r"]["rule"] == MEANT[typed] | {"to_zones": ["ams"]}


async def test_no_value_is_changed_or_guessed_silently(cluster, client):
    assert "--tag c,d is read as --tag c --tag d" in (await run(cluster, "rule set r --tag c,d --to ams")).out
    await client.set_rule("r", {"tags": ["c,d"], "to_zones": ["ams"]})
    assert "is unchanged" in (await run(cluster, "rule set r --tag c,d --to ams")).out
    assert "set a rule for each" in (await run(cluster, "rule set r --property a=1,a=2 --to ams", 2)).err
    assert "did you mean ams?" in (await run(cluster, "rule set r --to amss --dry-run", 1)).err


# -- stores and zones ---------------------------------------------------------------------------------------------


async def test_a_store_that_a_target_lacks_is_refused_through_any_peer(tmp_path):
    async with registry(tmp_path, "abc", limits=LONG_LEASES) as cluster, cluster.client() as client:
        await populate(client)
        await beat(client, "ams", "default,fast")
        follower = min({*"abc"} - {await cluster.leader()})
        async with cluster.client(at=follower) as far:
            for ask in (far.check_rule, far.set_rule):
                with pytest.raises(errors.Conflict, match="zone ams has no store cold, only default, fast"):
                    await ask("yearly", {"to_zones": ["lon", "ams"], "store": "cold"})
        assert await applied(client) == {}


async def test_only_the_stores_of_a_rules_targets_count_and_unknown_ones_get_a_warning(cluster, client):
    cold = "rule set r --store cold --no-count"
    assert "unknown whether zone ams has the store cold" in (await run(cluster, f"{cold} --to ams")).err
    for zone, stores in {"ams": "default", "fra": "", "lon": "cold"}.items():
        await beat(client, zone, stores)
    assert "zone ams has no store cold" in (await run(cluster, f"{cold} --to ams")).err  # it is in force already
    assert "unknown whether zone fra" in (await run(cluster, f"{cold} --to fra")).err
    assert (await run(cluster, f"{cold} --from fra --copies 2")).err == ""
    for options in ("--from lon --copies 2", "--copies 2", "--to ams --dry-run"):
        assert "zone ams has no store cold, only default" in (await run(cluster, f"{cold} {options}", 1)).err


async def test_a_retired_zone_is_named_as_source_and_refused_as_target(cluster, client):
    await client.set_rule("backups", {"from_zones": ["fra"], "to_zones": ["ams"]})
    await applied(client)
    await run(cluster, "zone retire fra --new-home lon --yes")
    assert await applied(client) == {}
    said = await run(cluster, "rule set backups --from fra --to ams")
    assert "zone fra is retired, so no new backup is from there" in said.err
    assert f"It covers {(await applied(client))['backups']['images']} images" in said.out
    assert "its images went to zone lon" in (await run(cluster, "rule set r --to fra --dry-run", 1)).err
    listed = (await run(cluster, "rule list")).out
    assert "backups: zone fra is retired, so the rule covers no new backup" in listed
    assert "zone fra has been unreachable" not in listed


@pytest.mark.parametrize("command", ["status", "rule list", "rule missing backups"])
async def test_reports_name_the_zones_that_are_away(cluster, client, command):
    await client.set_rule("backups", {"from_zones": ["fra"], "to_zones": ["ams"]})
    since = (await client.zone("fra"))["since"]
    await beat(client, "ams")
    said = (await run(cluster, command)).out
    assert "zone fra has been unreachable since 2" in said
    assert "doesn't know the later backups" in said
    assert "zone ams" not in said
    document = await documented(cluster, command)
    (document,) = document.values() if command == "status" else [document]
    assert document["zones_away"]["count"] == 2
    assert document["zones_away"]["zones"][0] == {"zone": "fra", "since": since}


def test_of_thousands_of_zones_that_are_away_few_are_named_and_those_of_the_rule_first():
    found = unreachable_zones.find_unreachable(
        {f"z{n}": {"zone": f"z{n}", "live": False, "since": n} for n in range(5000)}, {"z4000"}
    )
    lines = unreachable_zones.describe_unreachable(found)
    assert (found["count"], len(found["zones"]), len(lines)) == (5000, 100, 12)
    assert lines[0].startswith("zone z4000 ")
    assert "4,990 more zones" in lines[10]


@pytest.mark.parametrize(("sums", "is_named"), [({"without_data": 0}, False), ({"without_data": 2}, True)])
def test_the_list_says_that_volumes_are_not_protected(sums, is_named):
    remarks = " ".join(rule._remarks("r", {"rule": {"copies": 2}, "sources_retired": False, **sums}))
    assert ("NOT protected. See `raftreg server list --state volumes`" in remarks) == is_named


# -- project set --------------------------------------------------------------------------------------------------


async def test_a_quota_is_said_with_the_old_one_and_what_the_project_uses(cluster, client):
    said = await run(cluster, f"project set ' {str(uuid.UUID(DEMO)).upper()}' --bytes '2 TB' --images 10")
    assert f"is read as {DEMO}" in said.out
    assert "2 TB (1.82 TiB); before: no limit. It uses 3 kB" in said.out
    assert said.err == ""
    said = await run(cluster, f"project set {DEMO} --images 2 --dry-run")
    assert "2 images; before: 10 images. It uses 4 images" in said.out
    assert "above its limit of images" in said.err
    kept = await client.project(DEMO)
    assert (kept["images_max"], kept["bytes_max"]) == (10, 2 * 10**12)
    done = await documented(cluster, f"project set {DEMO} --bytes 1k --images None")
    assert (done["bytes_max"], done["images_max"], done["above"]) == (1024, None, ["bytes"])


@pytest.mark.parametrize("typed", ["demo", "Demo", DEMO[1:], DEMO[:-1] + "0"])
async def test_a_quota_for_a_project_that_owns_nothing_names_the_nearest(cluster, client, typed):
    assert f"Did you mean {DEMO}?" in (await run(cluster, f"project set {typed} --images 5")).err


async def test_a_project_that_really_has_dashes_keeps_them(cluster, client):
    dashed = str(uuid.UUID(DEMO))
    assert (await documented(cluster, f"project set {dashed} --images 5 --exact"))["project"] == dashed
    assert (await documented(cluster, f"project set {dashed} --images 6"))["project"] == dashed
