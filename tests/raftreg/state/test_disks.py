"""A recovery point with several disks counts as one, in the report and in last copies."""

from itertools import permutations
from random import Random

import pytest

from raftreg.model.server_disks import TEMPORARY, shares_value, stated_size
from raftreg.state.servers import changes, standing
from tests.harness.disks import disk_properties
from tests.harness.seeds import SEED
from tests.harness.state.replication import BACKUPS, copy, lease, rule, settle
from tests.harness.state.servers import (
    ADMIN,
    HOUR_US,
    backup,
    finding,
    last_in,
    life,
    listed,
    report_health,
    restores_from,
    states,
    sums,
    the_server,
    with_data,
)
from tests.harness.state_life import delete, update

__all__ = ["life"]  # a fixture

RARELY = [pytest.mark.slow, pytest.mark.release]


def night(life, count=3, *, made=None, copied=None, server="web", to=("ams",), **of_root):
    """Upload the disks `made`, an hour apart and with unchanged data. Returns their numbers."""
    taken_s, numbers = life.now_us / 1e6, []
    for disk in made or range(1, count + 1):
        properties = disk_properties(server, disk, count, taken_s, (life.now_us + HOUR_US) / 1e6)
        zones = to if copied is None or disk in copied else ()
        numbers.append(with_data(life, "same", to=zones, properties=properties | (of_root if disk == 1 else {})))
    return numbers


def remove(life, numbers, **more):
    for number in numbers:
        life.ok(delete(number, **more))


def last(life, numbers):
    return [number for number in numbers if last_in(life, number)]


@pytest.mark.slow
@pytest.mark.parametrize("count", [2, 18])
def test_a_night_stays_whole_until_all_disks_of_a_later_one_have_arrived(life, count):
    monday = night(life, count)
    uuids = [life.image(number)["uuid"] for number in monday]
    tuesday = night(life, 2, copied=[1])
    for number in monday:
        life.ok(delete(number))
        assert (the_server(life)["disks"], the_server(life)["copy"]["deleted"]) == (uuids, True)
    assert the_server(life)["reason"] == "its newest backup has not arrived in ams (disk 2 of 2)"
    wednesday = night(life, count, copied=range(2, count + 1))
    remove(life, tuesday)
    assert (the_server(life)["disks"], last(life, monday)) == (uuids, monday)
    life.ok({"op": "record_drill", "zone": "ams", "backup": uuids[0], "failure": None})
    life.ok(copy(wednesday[0], "ams"))
    assert (states(life), last(life, monday + tuesday)) == (["safe"], [])


@pytest.mark.parametrize("seed", [SEED, *(pytest.param(SEED + more, marks=RARELY) for more in range(1, 50))])
def test_a_zone_keeps_exactly_its_newest_whole_night_and_what_follows_it(life, seed):
    """Runs fail, copies lag, and rotation deletes in any order."""
    dice, nights, uuids, live, rotated = Random(seed), [], {}, set(), set()
    arrived = {"ams": set(), "lon": set()}
    life.ok(rule(**BACKUPS | {"to_zones": [*arrived]}, keep_s=dice.choice([0, 60])))
    for step in dice.choices(["night", "copy", "delete"], [1, 5, 3], k=50):
        zone, count = dice.choice([*arrived]), dice.randint(1, 3)
        if step == "night" or not live:
            made = dice.sample(range(1, count + 1), dice.choice([count, count, 1]))
            numbers = night(life, count, made=made, copied=())
            uuids |= {number: life.image(number)["uuid"] for number in numbers}
            if len(made) == count:
                nights.append([number for _, number in sorted(zip(made, numbers, strict=True))])
                rotated |= live
            live |= {*numbers}
        elif step == "copy" and live - arrived[zone]:
            life.ok(copy(number := dice.choice(sorted(live - arrived[zone])), zone))
            arrived[zone].add(number)
        elif step == "delete" and live & rotated:
            life.ok(delete(number := dice.choice(sorted(live & rotated))))
            live.remove(number)
        whole = {at: max(filter(there.issuperset, nights), default=[]) for at, there in arrived.items()}
        for at, there in arrived.items():
            wanted = {number for number in there - live if number >= min(whole[at], default=0)}
            assert {number for number in there - live if at in last_in(life, number)} == wanted
        assert the_server(life)["disks"] == [uuids[number] for number in max(whole.values())]


def test_the_report_takes_the_root_disk_and_the_time_of_the_snapshots(life):
    _, root, _ = night(life, made=[3, 1, 2], server_quiesced="true")
    server = the_server(life)
    assert (server["state"], server["quiesced"], server["newest"]["uuid"]) == ("safe", True, life.image(root)["uuid"])
    assert server["age_s"] // 3600 == sums(life)["oldest_s"] // 3600 == 3
    night(life, server_0='{"volumes":["encrypted"]}', server_quiesced="false")
    assert (states(life), the_server(life)["quiesced"]) == (["volumes"], False)


def test_some_disks_of_a_failed_run_hide_no_failure_and_their_delete_gives_up_nothing(life):
    monday = night(life)
    finding(life, "web", "failed")
    leftovers = night(life, made=[1, 3])
    assert states(life) == ["backup_failed"]
    finding(life, "web", "pending")
    assert the_server(life)["reason"] == "its newest backup has only 2 of 3 disks"
    remove(life, monday + leftovers)
    assert (last(life, monday), the_server(life)["restorable"]) == (monday, True)


def test_a_server_is_given_up_in_any_order_of_its_disks(life):
    for order in permutations(range(3)):
        monday, tuesday = night(life, 2), night(life, copied=[2])
        remove(life, monday + [tuesday[disk] for disk in order])
        assert (listed(life), last(life, monday + tuesday)) == ([], [])


def test_a_point_with_an_unreadable_last_copy_supersedes_nothing(life):
    monday, tuesday = night(life), night(life)
    named = {name: life.image(monday[0])[name] for name in ("uuid", "created_at", "backup_of")}
    remove(life, monday + tuesday[:2], rotated=True)
    assert [len(point) for point in standing.standing_of(life.view, "ams", named)["successors"]] == [3]
    report_health(life, kept=[tuesday[1]])
    assert standing.standing_of(life.view, "ams", named)["standing"] == "unrecorded"


def test_last_copies_stay_until_a_whole_night_is_in_the_zone_of_a_new_rule(life):
    remove(life, monday := night(life), rotated=True)
    life.ok(rule(**BACKUPS | {"to_zones": ["lon"]}))
    settle(life)
    tuesday = night(life, to=["lon"], copied=[1, 2])
    assert last(life, monday) == monday
    life.ok(copy(tuesday[2], "lon"))
    assert last(life, monday) == []


def test_no_other_image_joins_or_replaces_a_recovery_point(life):
    backup(life, to=["ams"], properties={"server_disk_bytes": stated_size(1, "its description was removed")})
    backup(life, "", size=0, properties=TEMPORARY | {"block_device_mapping": "[]"})
    assert listed(life) == []
    root, data = night(life, 2)
    before = the_server(life)["disks"]
    life.now_us -= HOUR_US
    with_data(life, "other data", properties=life.image(data)["properties"])
    with_data(life, "a tenant's backup of the root disk")
    assert (states(life), restores_from(life, root), the_server(life)["disks"]) == (["safe"], True, before)


def test_a_snapshot_of_volumes_is_no_server_once_its_zone_has_nightly_runs(life):
    night(life, 1)
    finding(life, "web", "backed_up", last_run=life.now_us)
    for inherited in ("", "web"):
        backup(life, inherited, size=0, properties={"image_type": "", "block_device_mapping": "[]"})
    assert states(life) == ["safe"]


def test_a_server_is_not_safe_once_the_other_server_no_longer_saves_one_of_its_shared_volumes(life):
    night(life, 3, server="db")
    night(life, 1, server_shares=shares_value([("db", "3-db"), ("db", "2-db")]))
    assert states(life) == ["safe", "safe"]
    night(life, 2, server="db")
    assert {server["server"]: server["state"] for server in listed(life)} == {"web": "volumes", "db": "safe"}


@pytest.mark.parametrize("at_once", [16, 0])
def test_a_server_is_safe_only_with_the_backups_that_hold_its_shared_volume(life, monkeypatch, at_once):
    def web():
        settle(life)
        return next(server for server in listed(life) if server["server"] == "web")

    monkeypatch.setattr(changes, "_DEPENDENTS_MAX", at_once)
    life.ok(rule(**BACKUPS | {"to_zones": ["ams", "lon"]}))
    backup(life, "db", to=["ams"])  # without volumes
    holder = night(life, 2, server="db", copied=[1], server_shares="web/1-web")
    own = night(life, 1, to=["ams", "lon"], server_shares="db/2-db")
    assert (web()["state"], "server 'db'" in web()["reason"]) == ("volumes", True)
    life.ok(copy(holder[1], "ams"))
    assert (web()["state"], web()["copy"]["zones"], web()["age_s"] // 3600) == ("safe", ["ams"], 3)
    life.ok(lease("ams", live=False))
    assert web()["state"] == "zone_away"
    life.ok(lease("ams"))
    note = life.image(holder[1])["properties"]["server_described"]
    life.ok(update(holder[1], set={"properties.server_deleted": note}, actor=ADMIN))
    assert web()["state"] == "volumes"
    remove(life, own + holder)
    assert [server["server"] for server in listed(life)] == ["db"]
