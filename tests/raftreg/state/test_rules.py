"""Replication rules in apply. `Life` compares sums, index and quotas with the images after each entry."""

import itertools
import random

import pytest

from raftreg.model import retention
from raftreg.model.feature_levels import FEATURE_LEVEL_MIN
from raftreg.state import queries
from raftreg.state.copies import replication
from raftreg.state.servers import retained_copies
from raftreg.state.validators.rule_format import RULES_MAX
from raftreg.state.zones import retirement
from tests.harness.state.replication import ZONES, copy, joining, retire, rule, settle
from tests.harness.state_life import Life, a_state, create, delete, location, update


@pytest.fixture
def life(tmp_path, monkeypatch):
    monkeypatch.setattr(retirement, "RETIREMENT_IMAGES_MAX", 3)
    with a_state(tmp_path) as view:
        life = Life(view)
        life.do(*map(joining, ZONES))
        yield life


def backup(life, zone="fra", **more):
    alias = f"backup {life.index}"
    fields = {"owner": "p", "status": "active", "size": 1, "home_zone": zone, "locations": [location(alias, zone)]}
    return life.ok(create(alias, **fields | more))["number"]


def wanted(life, number):
    return life.image(number).get("replication", {}).get("zones", {})


def missing(life, name="r"):
    found, after = [], b""
    while after is not None:
        page, after = replication.missing_images(life.view, name, after, 2)
        found += [image["number"] for image in page]
    return found


def test_a_rule_covers_the_images_with_data_that_match_all_its_conditions(life):
    life.ok(rule(from_zones=["fra", "ams"], projects=["p"], tags=["a"], properties={"k": "v"}, to_zones=["ams"]))
    match = {"tags": ["b", "a"], "properties": {"k": "v", "l": ""}}
    covered = backup(life, **match)
    for other in (
        {"zone": "ber"}, {"zone": "ams"}, {"owner": "q"}, {"tags": []}, {"properties": {"k": "w"}},
        {"status": "queued"},
    ):  # fmt: skip
        assert "replication" not in life.image(backup(life, **match | other))
    assert missing(life) == [covered]


def test_a_new_rule_reaches_existing_images_and_the_report_has_the_age_of_the_oldest(life):
    numbers = [backup(life) for _ in range(7)]
    life.ok(rule(to_zones=["ams"]))
    assert replication.report(life.view, life.now_us)["applying"]
    settle(life)
    life.now_us += 5_000_000
    life.do(copy(1, "ams"), delete(2), update(3, set={"name": "still waits"}))
    assert missing(life) == numbers[2:]
    sums = {"images": 6, "bytes": 6, "missing": 5, "missing_bytes": 5, "oldest_missing_s": 5, "without_data": 0}
    report = replication.report(life.view, life.now_us)
    assert report == {"rules": {"r": {"rule": {"to_zones": ["ams"]}, **sums}}, "applying": False}
    life.ok(copy(1, "ams", status="pending"))
    assert missing(life) == [*numbers[2:], 1]


def test_copies_cost_no_quota_and_keep_their_delay_also_after_their_rule(life):
    life.do(rule(to_zones=["ams", "ber"], keep_s=9), {"op": "set_quota", "project": "p", "bytes_max": 1})
    life.ok(copy(backup(life), "ams"))
    life.ok(rule())
    settle(life)
    assert life.image(1)["replication"] == {"rules": {}, "zones": {"ams": {"keep_s": 9}}}
    for zone in ("ams", "lon"):
        assert life.refused(update(1, add_locations=[location("by hand", zone)]))["code"] == "quota_exceeded"
    retire(life, "fra", "ams")
    assert queries.get_project(life.view, "p")["bytes"] == 1


@pytest.mark.parametrize("other", [{"keep_s": 0}, {"keep_s": 2}])
@pytest.mark.parametrize("change", [rule(), rule(to_zones=["ams"], keep_s=1), update(1, set={"tags": []})])
def test_the_delay_of_a_copy_that_exists_only_grows_also_beside_another_rule(life, other, change):
    life.do(rule(to_zones=["ams"], tags=["t"], keep_s=9), rule("other", to_zones=["ams"], **other))
    life.ok(copy(backup(life, tags=["t"]), "ams"))
    for command, keep_s in ((change, 9), (update(1, set={"name": "x"}), 9), (rule(copies=2, keep_s=20), 20)):
        life.ok(command)
        settle(life)
        assert wanted(life, 1) == {"ams": {"keep_s": keep_s}}


PERIODS = [{}, {"keep_s": 0}, {"keep_s": 9}, {"keep_s": 30 * 86_400}]


@pytest.mark.parametrize(("first", "second"), [*itertools.product(PERIODS, repeat=2)], ids=str)
def test_no_period_is_a_week_and_zero_is_none_in_any_combination_of_rules(life, first, second):
    first_s, second_s = (fields.get("keep_s", 7 * 86_400) for fields in (first, second))
    life.ok(rule(to_zones=["ams"], **first))
    earlier = backup(life)
    life.ok(copy(earlier, "ams"))
    life.ok(rule(to_zones=["ams"], **second))
    settle(life)
    later = backup(life)
    life.ok(copy(later, "ams"))
    assert retention.period_s(wanted(life, earlier)["ams"]) == max(first_s, second_s)
    assert retention.period_s(wanted(life, later)["ams"]) == second_s
    life.ok(delete(later))
    assert (retained_copies.get(life.view, "ams", later) is not None) == bool(second_s)
    life.ok(rule("beside", to_zones=["ams"], **first))
    assert retention.period_s(wanted(life, backup(life))["ams"]) == max(first_s, second_s)


@pytest.mark.parametrize("fields", PERIODS[:2], ids=str)
def test_copies_of_the_previous_level_have_the_default_period_and_keep_it(tmp_path, fields):
    with a_state(tmp_path, level=FEATURE_LEVEL_MIN) as view:
        life = Life(view)
        life.do(*map(joining, ZONES), rule(to_zones=["ams"], **fields))
        life.ok(copy(backup(life), "ams"))
        assert wanted(life, 1) == {"ams": {}}  # as the previous release writes it
        while life.ok({"op": "raise_level", "level": FEATURE_LEVEL_MIN + 1})["more"]:
            pass
        life.ok(rule(to_zones=["ams"], keep_s=1))
        settle(life)
        assert retention.period_s(wanted(life, 1)["ams"]) == 7 * 86_400


def test_a_shorter_delay_holds_for_copies_that_are_still_to_be_made(life):
    life.ok(rule(to_zones=["ams"], keep_s=9))
    backup(life)
    life.ok(rule(to_zones=["ams"], keep_s=1))
    settle(life)
    assert wanted(life, 1) == {"ams": {"keep_s": 1}}


def test_while_the_home_zone_is_away_another_one_may_only_register_the_copy_that_it_owes(life):
    life.ok(rule(to_zones=["ams"]))
    number = backup(life)
    for command in (copy(number, "ber"), copy(number, "ams") | {"set": {"name": "x"}}):
        assert life.refused(command)["code"] == "home_zone_away"
    life.ok(copy(number, "ams"))


def test_rules_share_copies_and_the_longest_delay_holds(life):
    life.do(rule("a", copies=2, keep_s=7), rule("b", to_zones=["ber"], keep_s=3, store="s3"))
    assert wanted(life, backup(life)) == {"ber": {"keep_s": 7, "store": "s3", "or_stores": [None]}}


def test_images_of_a_retired_zone_get_a_further_copy_as_soon_as_there_is_a_zone_for_it(life):
    life.ok(rule(from_zones=["fra"], copies=2))
    life.ok(copy(backup(life), "lon"))
    assert (list(wanted(life, 1)), missing(life)) == (["lon"], [])
    for zone in ("fra", "ams", "ber"):
        retire(life, zone, "lon")
    assert (list(wanted(life, 1)), missing(life)) == (["lon"], [1])
    life.ok(joining("par"))
    settle(life)
    assert set(wanted(life, 1)) == {"lon", "par"}
    life.ok(joining("rom"))
    assert not replication.report(life.view, 0)["applying"], "a zone that no image needs must cost no pass"


@pytest.mark.parametrize(("level", "counted"), [(8, [1, 2]), (9, [])])
def test_a_rule_misses_no_copy_that_a_retirement_has_made_impossible(tmp_path, level, counted):
    with a_state(tmp_path, level=level) as view:
        life = Life(view)
        life.do(*map(joining, ZONES), rule(to_zones=["ams"]))
        life.ok(copy(backup(life), "ams"))
        backup(life)
        retire(life, "fra", "ams")
        assert sorted(missing(life)) == counted


@pytest.mark.parametrize(("new_home", "zones"), [("ber", ["ber"]), ("fra", [])])
def test_the_new_home_stands_in_for_a_retired_target_unless_it_has_the_original(life, new_home, zones):
    life.ok(rule(to_zones=["ams"]))
    life.ok(copy(backup(life), "ams"))
    backup(life)
    retire(life, "ams", new_home)
    assert [list(wanted(life, number)) for number in missing(life)] == [zones, zones]
    assert life.refused(rule("new", to_zones=["ams"]))["code"] == "zone_retired"


def test_rules_that_cannot_work_are_refused(life):
    for fields, words in (
        ({"tags": ["a"]}, "must say where"), ({"copies": 1}, "2 to 16"), ({"to_zones": []}, "at least one"),
        ({"to_zones": ["ams"], "copies": 3}, "need 2 zones"), ({"to_zones": ["asm"]}, "not registered"),
        ({"to_zones": ["ams"], "from_zones": ["ams"]}, "to itself"),
        ({"copies": 2, "tags": [f"{n:200}" for n in range(30)]}, "split it"),
    ):  # fmt: skip
        assert words in life.refused(rule(**fields))["message"]
    life.do(*(rule(f"r{n}", copies=2) for n in range(RULES_MAX)))
    assert life.refused(rule(copies=2))["code"] == "too_many_rules"
    assert life.ok(rule("r0", copies=3))["changed"]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_after_any_history_the_wanted_copies_satisfy_the_rules_and_nothing_changes_any_more(life, seed):
    chance, numbers = random.Random(seed), [backup(life)]
    for _ in range(30):
        zone, number, name = chance.choice(ZONES), chance.choice(numbers), chance.choice("ab")
        if chance.random() < 0.2:
            numbers.append(backup(life, zone))
        where = chance.choice(({}, {"copies": 3}, {"copies": 2, "to_zones": ["ams", "ber"]}, {"to_zones": ["ber"]}))
        steps = rule(name, **where), copy(number, zone), copy(number, zone, status="pending"), {"op": "apply_rules"}
        life.do(chance.choice(steps))
    life.ok(rule(copies=2))
    retire(life, "lon", "fra")
    for number in numbers:
        for zone in wanted(life, number):
            life.ok(copy(number, zone))
        assert len({at["zone"] for at in life.image(number)["locations"] if at["status"] == "active"}) >= 2
    assert [missing(life, name) for name in "abr"] == [[], [], []]
    revision = life.ok(rule("other", copies=2, tags=["none has it"]))["revision"]
    settle(life)
    assert queries.revision(life.view) == revision
