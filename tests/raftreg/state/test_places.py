"""Stores of several zones that are one place, in apply."""

import pytest

from raftreg.state.copies import places, replication
from tests.harness.state.replication import lease, retire, rule, settle
from tests.harness.state.servers import backup, life, the_server
from tests.harness.state_life import delete, imported, update

__all__ = ["life"]  # a fixture


def report(life, zone, **stores):
    life.ok({"op": "set_places", "zone": zone, "places": stores})
    settle(life)


def missing(life):
    return sum(one["missing"] for one in replication.report(life.view, life.now_us)["rules"].values())


def store_of_copy(life, number):
    return next(at["store"] for at in life.image(number)["locations"] if at["zone"] == "ams")


def test_rules_and_servers_follow_what_the_zones_report(life):
    store = store_of_copy(life, backup(life, to=["ams"]))
    report(life, "fra", fra=["1"])
    for stores, wanted in (
        ({store: ["2"]}, (0, "safe")), ({store: ["2", "1"]}, (1, "behind")), ({store: None}, (1, "behind")),
        ({}, (1, "behind")), ({store: [""]}, (0, "safe")),
    ):  # fmt: skip
        report(life, "ams", **stores)
        assert (missing(life), the_server(life)["state"]) == wanted, stores


@pytest.mark.parametrize(("place", "is_restorable"), [("1", False), ("2", True)])
def test_a_last_copy_in_the_place_of_its_zone_restores_nothing(life, place, is_restorable):
    number = backup(life, to=["ams"])
    report(life, "fra", fra=["1"])
    report(life, "ams", **{store_of_copy(life, number): [place]})
    life.ok(delete(number, rotated=True))
    assert the_server(life)["restorable"] == is_restorable


def test_objects_with_one_name_count_once_until_their_places_are_known_to_differ(life):
    life.do(rule(copies=2), imported("a"), imported("a", "ams"))
    report(life, "fra", default=["1"])
    for ids, wanted in ((None, 1), (["2", ""], 1), (["2"], 0), (["1"], 1)):
        report(life, "ams", default=ids)
        assert missing(life) == wanted, ids


def test_a_second_zone_gets_an_object_only_when_the_first_has_given_up_the_store(life):
    for zone in ("fra", "ams"):
        report(life, zone, default=["1"])
    life.do(imported("a", checksum=None), imported("a", "ams", checksum=None))
    image = life.image(1)
    assert (image["listed_in"], [at["zone"] for at in image["locations"]]) == (["fra", "ams"], ["fra"])
    theirs = imported("a", "ams")["image"]["locations"][0] | {"size": 1}
    assert life.refused(update(1, add_locations=[theirs]))["code"] == "data_key_taken"
    report(life, "fra")
    life.ok(imported("a", "ams"))
    assert [at["zone"] for at in life.image(1)["locations"]] == ["fra", "ams"]


def test_the_only_data_of_a_backup_from_one_glance_are_no_copy_of_the_zone_that_imported_it_first(life):
    fields = {"properties": {"image_type": "backup", "instance_uuid": "web"}, "checksum": None}
    first, second = imported("a", locations=[], **fields), imported("a", "ams", **fields)
    life.do(first, second | {"mark": first["mark"]})
    assert (life.image(1)["home_zone"], the_server(life)["zone"], the_server(life)["copy"]) == ("ams", "ams", None)
    assert life.ok(first)["outcome"] == "unchanged"


def test_a_retired_zone_shares_nothing(life):
    for zone in ("fra", "ams"):
        report(life, zone, default=["1"])
    ours = places.places_of(life.view, "fra").values()
    assert list(places.sharers(life.view, "fra", ours)) == ["ams"]
    life.ok(lease("ams", live=False))
    retire(life, "ams", "fra")
    assert list(places.sharers(life.view, "fra", ours)) == []
