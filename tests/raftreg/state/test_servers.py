"""Servers in apply. After each entry, `Life` compares their indexes and sums with their backups."""

import pytest

from ops.bench import servers as bench
from raftreg.state.copies import replication
from raftreg.state.servers import changes, retained_copies
from raftreg.state.servers.report import Report
from raftreg.state.steps import finish
from tests.harness.state.replication import BACKUPS, copy, lease, retire, rule, settle
from tests.harness.state.servers import (
    ADMIN,
    HOUR_US,
    NO_DOUBTS,
    TENANT,
    backup,
    last_in,
    life,
    listed,
    naming,
    report_health,
    the_server,
)
from tests.harness.state_life import create, delete, location, update

__all__ = ["life"]  # a fixture


def test_the_last_copy_outlives_several_rotations_until_a_newer_backup_has_arrived(life):
    monday = backup(life, to=["ams"])
    assert the_server(life)["state"] == "safe"
    named, newest = the_server(life)["copy"], monday
    for _ in range(3):
        newest, old = backup(life), newest
        life.ok(delete(old))
        assert last_in(life, monday) == ["ams"]
    server = the_server(life)
    assert (server["state"], server["age_s"], server["restorable"]) == ("behind", 3 * 3600, True)
    assert server["copy"] == named | {"deleted": True}
    life.ok(copy(newest, "ams"))
    assert (last_in(life, monday), the_server(life)["state"]) == ([], "safe")


@pytest.mark.parametrize(
    "successor",
    [
        {"size": 0, "to": ["ams"]},
        {"size": 0, "to": ["ams"], "properties": {"block_device_mapping": "[]"}},
        {"to": ["lon"]},
        {"properties": {"backup_type": "weekly"}},
    ],
)
def test_only_a_whole_backup_in_that_zone_is_a_successor(life, successor):
    monday = backup(life, to=["ams"])
    backup(life, **successor)
    life.ok(delete(monday))
    assert last_in(life, monday) == ["ams"]


@pytest.mark.parametrize("newest_first", [False, True])
def test_a_copy_that_no_rule_protects_does_not_replace_the_last_one(life, newest_first):
    life.ok(rule(**BACKUPS, tags=["chosen"]))
    chosen, others = (lambda: backup(life, tags=["chosen"], to=["ams"])), (lambda: backup(life, to=["ams"]))
    if newest_first:
        unprotected, protected = others(), chosen()
    else:
        protected, unprotected = chosen(), others()
    life.ok(delete(protected))
    backup(life)
    life.ok(delete(unprotected))
    assert last_in(life, protected) == ["ams"]


def test_a_copy_that_no_rule_protects_does_not_make_a_server_safe(life):
    monday = backup(life, to=["lon"])
    assert the_server(life)["reason"] == "its newest backup has not arrived in ams"
    life.ok(copy(monday, "ams"))
    assert the_server(life)["state"] == "safe"


def test_another_project_cannot_add_a_successor(life):
    monday, _ = backup(life, to=["ams"]), backup(life)
    life.ok(delete(monday))
    forger = {"project": "q", "roles": ["member"]}
    backup(life, owner="q", actor=forger, properties={"owner_id": "p"}, members=["p"], to=["ams"])
    assert last_in(life, monday) == ["ams"]
    assert {one["project"]: one["state"] for one in listed(life)} == {"p": "behind", "q": "safe"}


@pytest.mark.parametrize(("owner_id", "members"), [("p", ["p"]), ("p", []), ("its ID in the zone's Keystone", ["p"])])
def test_an_administrators_backup_is_the_servers_and_is_named_if_the_rule_leaves_it_out(life, owner_id, members):
    life.ok(rule(**BACKUPS, projects=["p"]))
    monday = backup(life, actor=TENANT, to=["ams"])
    backup(life, owner="admin", actor=ADMIN, properties={"owner_id": owner_id}, members=members)
    life.ok(delete(monday))
    server = the_server(life)
    assert (server["project"], server["state"], last_in(life, monday)) == ("p", "no_rule", ["ams"])
    assert "an administrator made it, so it belongs to project admin" in server["reason"]


def test_a_backup_keeps_its_server_when_its_properties_change_and_follows_its_owner(life):
    monday, tuesday = backup(life, to=["ams"]), backup(life)
    life.ok(update(monday, unset=["properties.image_type", "properties.instance_uuid"], actor=TENANT))
    for number in (monday, tuesday):
        life.ok(update(number, set={"owner": "mapped"}))
    life.ok(delete(monday))
    assert (the_server(life)["project"], last_in(life, monday)) == ("mapped", ["ams"])


@pytest.mark.parametrize("newest_first", [False, True])
def test_deleting_all_backups_ends_the_server_and_its_last_copy(life, newest_first):
    numbers = [backup(life, to=["ams"]), backup(life)]
    for number in sorted(numbers, reverse=newest_first):
        life.ok(delete(number))
    assert (listed(life), last_in(life, numbers[0])) == ([], [])


def test_the_newest_backup_goes_only_where_an_older_one_remains(life):
    life.ok(rule(**BACKUPS | {"to_zones": ["ams", "lon"]}))
    backup(life, to=["ams"])
    life.ok(delete(newest := backup(life, to=["ams", "lon"])))
    assert last_in(life, newest) == ["lon"]


def test_the_home_zone_may_know_of_a_successor_that_the_registry_lacks(life):
    life.ok(delete(monday := backup(life, to=["ams"]), rotated=True))
    server = the_server(life)
    assert (server["state"], server["newest"], server["zone"], last_in(life, monday)) == (
        "behind",
        None,
        "fra",
        ["ams"],
    )
    assert life.ok({"op": "forget_servers", "servers": [{"server": "web", "project": "p"}]})["forgotten"] == 1
    assert (listed(life), last_in(life, monday)) == ([], [])


@pytest.mark.parametrize("fate", ["empty", "away", "retired"])
def test_whoever_deletes_a_useless_backup_does_not_give_up_the_last_copy(life, fate):
    monday, tuesday = backup(life, to=["ams"]), backup(life, size=int(fate != "empty"))
    life.ok(delete(monday))
    life.ok(lease("fra", fate == "empty"))
    if fate == "retired":
        retire(life, "fra", "ams")
    life.ok(delete(tuesday))
    assert last_in(life, monday) == ["ams"]
    assert the_server(life)["restorable"]


def test_a_last_copy_ends_when_the_rule_has_brought_a_newer_backup_to_another_zone_but_not_with_the_rule(life):
    monday, tuesday = backup(life, to=["ams"]), backup(life)
    life.do(delete(monday), rule())
    settle(life)
    assert (last_in(life, monday), the_server(life)["state"]) == (["ams"], "no_rule")
    life.ok(rule(**BACKUPS | {"to_zones": ["lon"]}))
    settle(life)
    assert last_in(life, monday) == ["ams"]
    life.ok(copy(tuesday, "lon"))
    assert last_in(life, monday) == []


@pytest.mark.parametrize("actor", [{"admin": True}, {"zone": "ams", **ADMIN}, {"zone": "ams", **TENANT}])
def test_only_the_zone_itself_takes_a_protected_copy_away(life, actor):
    number = backup(life, to=["ams"])
    at = life.image(number)["locations"][1]
    life.ok(rule())
    settle(life)
    for change in (
        {"remove_locations": [at["key"]]},
        *({"add_locations": [at | one]} for one in ({"status": "deleted"}, {"store": "x"})),
    ):
        assert "zonegw data remove" in life.refused(update(number, actor=actor, **change))["message"]
    life.ok(update(number, actor={"zone": "ams", "project": ""}, remove_locations=[at["key"]]))
    assert the_server(life)["copy"] is None


def test_the_registry_has_a_kept_copy_whole_until_its_zone_confirms_the_removal(life):
    life.ok(rule(**BACKUPS, keep_s=60))
    numbers = [backup(life, f"server {n}", to=["ams"]) for n in range(3)]
    images = [life.image(number) for number in numbers]
    life.do(*map(delete, numbers), {"op": "confirm_deletions", "zone": "ams", "numbers": numbers[:1]})
    first, after = retained_copies.page(life.view, "ams", 0, 1)
    assert first + retained_copies.page(life.view, "ams", after, 9)[0] == [
        one | {"locations": one["locations"][1:]} for one in images[1:]
    ]
    life.ok(lease("ams", False))
    retire(life, "ams", "lon")
    assert retained_copies.page(life.view, "ams", 0, 9) == ([], None)


def test_what_zones_doubt_and_what_the_registry_cannot_know_is_never_safe(life):
    for number in range(5):
        backup(life, f"server {number}", to=["ams"])

    def states():
        sums = finish(Report(lambda: life.view, life.now_us).sums())
        assert (
            sum(one["servers"] for one in sums["ages"])
            == 5 - sums["without_copy"]
            == sum(one["restorable"] for one in listed(life))
        )
        return {(one["state"], one["restorable"]) for one in listed(life)}

    report_health(life, owners=["p"])
    assert states() == {("owner_unknown", False)}
    report_health(life, problem="store s3 is empty")
    assert states() == {("unreadable", False)}
    assert "store s3 is empty" in listed(life)[0]["reason"]
    report_health(life)
    for zone, restorable in (("fra", True), ("ams", False)):
        assert states() == {("safe", True)}
        life.ok(lease(zone, False))
        assert states() == {("zone_away", restorable)}
        assert f"zone {zone} has been unreachable since 2" in listed(life, states=["zone_away"])[0]["reason"]
        life.ok(lease(zone))


def test_a_copy_has_the_scrub_time_of_its_own_store_also_as_a_last_copy(life):
    monday = backup(life, to=["ams"])
    (never,) = the_server(life)["scrubs"]
    assert (never["zone"], never["verified_at"]) == ("ams", None)
    for zone, store, found in (("fra", never["store"], None), ("ams", "another", None), ("ams", never["store"], 7)):
        assert life.ok({"op": "set_doubts", "zone": zone, "doubts": NO_DOUBTS, "verified": {store: 7}})["changed"]
        assert not changes.has_work(life.view)
        assert the_server(life)["scrubs"] == [never | {"verified_at": found}]
    backup(life)
    life.ok(delete(monday))
    assert the_server(life)["scrubs"] == [never | {"verified_at": 7}]
    report_health(life)
    assert the_server(life)["scrubs"] == [never]


@pytest.mark.parametrize("loss", ["doubted", "purged", "retired"])
def test_a_last_copy_that_is_lost_is_not_named(life, loss):
    monday, _ = backup(life, to=["ams"]), backup(life)
    life.ok(delete(monday))
    if loss == "doubted":
        report_health(life, kept=[monday])
    elif loss == "purged":
        life.ok({"op": "confirm_deletions", "zone": "ams", "numbers": [monday]})
    else:
        life.ok(lease("ams", False))
        retire(life, "ams", "lon")
    assert the_server(life)["copy"] is None
    assert finish(Report(lambda: life.view, life.now_us).sums())["without_copy"] == 1


def test_after_the_loss_of_its_zone_a_server_names_its_backup_and_the_rule_misses_no_copy(life):
    life.ok(rule(**BACKUPS, from_zones=["fra"]))
    number = backup(life, to=["ams"])
    life.ok(lease("fra", False))
    retire(life, "fra", "ams")
    server = the_server(life)
    assert (server["zone"], server["state"], server["copy"]["uuid"]) == (
        "fra",
        "zone_retired",
        life.image(number)["uuid"],
    )
    assert replication.report(life.view, life.now_us)["rules"]["r"]["missing"] == 0


def test_snapshots_count_under_a_rule_and_those_of_volumes_are_never_safe(life):
    backup(life, properties={"image_type": "snapshot"})
    assert listed(life) == []
    volumes = backup(life, "", size=0, to=["ams"], properties={"image_type": "", "block_device_mapping": "[]"})
    life.ok(rule(projects=["p"], to_zones=["ams"]))
    settle(life)
    states = {one["server"]: (one["state"], one["copy"]) for one in listed(life)}
    assert states == {"web": ("behind", None), life.image(volumes)["uuid"]: ("volumes", None)}
    assert "`raftreg server forget`" in listed(life)[0]["reason"]
    assert replication.report(life.view, life.now_us)["rules"]["r"]["without_data"] == 1


def test_the_list_has_the_least_protected_first_and_its_filters_and_sums_agree(life):
    for server, owner, zone, to in (("a", "p", "fra", ["ams"]), ("b", "q", "lon", ["ams"]), ("c", "q", "fra", [])):
        backup(life, server, owner=owner, zone=zone, to=to)
        life.now_us += 9 * HOUR_US

    def names(**selection):
        return "".join(one["server"] for one in listed(life, **selection))

    assert (names(), names(project="q"), names(zones=["fra"]), names(states=["safe"])) == ("cab", "cb", "ca", "ab")
    assert (names(project="q", zones=["lon"], states=["safe"]), names(only_in="ams"), names(project="r")) == (
        "b",
        "ab",
        "",
    )
    report_health(life, owners=["q"])
    assert names() == "bca"
    report_health(life)
    sums = finish(Report(lambda: life.view, life.now_us).sums())
    assert (sums["oldest_s"], sums["without_copy"], sums["zones"]["lon"]["oldest_s"]) == (29 * 3600, 1, 19 * 3600)
    assert [one["servers"] for one in sums["ages"]] == [0, 0, 1, 1, 0, 0]


def test_a_deactivated_backup_is_not_safe(life):
    life.ok(update(backup(life, to=["ams"]), set={"status": "deactivated"}))
    assert (the_server(life)["state"], the_server(life)["reason"]) == ("behind", "its newest backup is deactivated")


def test_a_base_image_that_would_burn_is_noted(life):
    base = life.ok(create("base", status="active", size=1, locations=[location("base")], home_zone="fra"))
    backup(life, to=["ams"], properties={"base_image_ref": base["uuid"]})
    assert [base["uuid"] in note for note in the_server(life)["notes"]] == [True]
    life.ok(copy(base["number"], "ams"))
    assert the_server(life)["notes"] == []


def test_a_base_image_is_not_noted_while_another_zone_has_prefetched_it(life):
    base = life.ok(create("base", status="active", size=1, locations=[location("base")], home_zone="fra"))
    backup(life, to=["ams"], properties={"base_image_ref": base["uuid"]})
    for prefetched, notes in ((location("held", "ams") | {"size": 1}, 0), (None, 1)):
        life.ok({"op": "set_prefetched", "zone": "ams", "uuid": base["uuid"], "location": prefetched})
        assert len(the_server(life)["notes"]) == notes


def test_the_wait_for_a_copy_counts_from_the_backup_and_the_target_lists_it(life):
    number = life.ok(
        create("late", home_zone="fra", properties={"image_type": "backup", "instance_uuid": "web"})
        | {"listed_in": ["fra"]}
    )["number"]
    life.now_us += HOUR_US
    life.ok(update(number, set={"status": "active", "size": 1}, add_locations=[location("late")]))
    assert replication.report(life.view, life.now_us)["rules"]["r"]["oldest_missing_s"] == 3600
    assert life.ok(copy(number, "ams"))["image"]["listed_in"] == ["fra", "ams"]


def drill(life, number, failure=None):
    life.ok({"op": "record_drill", "zone": "ams", "backup": life.image(number)["uuid"], "failure": failure})


def test_the_name_is_that_of_the_newest_description_which_was_not_inherited(life):
    first = naming(life, "old")
    backup(life, properties=first)
    backup(life, properties=naming(life, "new"))
    backup(life, properties=first)  # after a rebuild from the first backup
    backup(life, "clone", properties=naming(life, "new"))
    assert {one["server"]: one["name"] for one in listed(life)} == {"web": "new", "clone": None}


def test_a_last_copy_keeps_the_name(life):
    monday = backup(life, to=["ams"], properties=naming(life, "shop"))
    life.ok(delete(monday, rotated=True))
    assert (the_server(life)["name"], the_server(life)["newest"]) == ("shop", None)


def test_a_drill_outlasts_its_backup_until_the_server_is_forgotten(life):
    monday = backup(life, to=["ams"])
    drill(life, monday)
    passed = the_server(life)["drill"]
    assert passed == {
        "passed": True, "failure": None, "zone": "ams", "backup": life.image(monday)["uuid"],
        "time": life.now_us // 1_000_000 * 1_000_000,
    }  # fmt: skip
    backup(life, to=["ams"])
    life.ok(delete(monday))
    assert (the_server(life)["state"], the_server(life)["drill"]) == ("safe", passed)
    life.ok({"op": "forget_servers", "servers": [{"server": "web", "project": "p"}]})
    backup(life)
    assert the_server(life)["drill"] is None


def test_a_server_is_not_safe_from_a_failed_drill_until_one_passes(life):
    backup(life, "older", to=["ams"])
    drill(life, backup(life, to=["ams"]), "no output")
    tuesday = backup(life, to=["ams"])
    assert [(one["server"], one["state"]) for one in listed(life)] == [("web", "drill_failed"), ("older", "safe")]
    life.ok(lease("ams", live=False))
    assert [(one["state"], one["restorable"]) for one in listed(life)] == [("zone_away", False)] * 2
    life.ok(lease("ams"))
    drill(life, tuesday)
    assert [one["state"] for one in listed(life)] == ["safe", "safe"]


def test_the_drill_of_another_projects_image_says_nothing_of_a_server(life):
    backup(life, to=["ams"])
    claims = naming(life, "theirs") | {"owner_id": "p"}
    drill(life, backup(life, owner="q", actor={"project": "q", "roles": ["member"]}, properties=claims, members=["p"]))
    found = {one["project"]: (one["name"], bool(one["drill"])) for one in listed(life)}
    assert found == {"p": (None, False), "q": ("theirs", True)}


@pytest.mark.release
def test_a_server_with_a_week_of_backups_adds_few_bytes():
    """Whole pages are counted. With a few hundred servers, the same rows differ by 10 % in how they fill them."""
    assert (size := bench.bytes_of_server(2400, 7)) <= bench.BYTES_MAX
    assert size < bench.bytes_of_server(2400, 7, drilled=True) <= size + bench.DRILL_BYTES_MAX
