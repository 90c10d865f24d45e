"""Which backup a server comes back from, and with which flavor, networks and groups."""

import re

import pytest

from raftreg.model.server_description import described
from tests.harness.servers.examples import DAY_S, ID, MONDAY_S, address, backup, server
from tests.harness.servers.restore_plans import flavor
from zonegw.errors import ConfigError
from zonegw.servers.jobs import Outcome
from zonegw.servers.model.backups import by_server
from zonegw.servers.model.topology import Group, Network, Pool, Subnet, Topology
from zonegw.servers.restore.existing_servers import end_if_existing
from zonegw.servers.restore.matching import Matcher, Offer
from zonegw.servers.restore.options import NameMap, RestoreOptions, read_map, unused_option_remarks
from zonegw.servers.restore.point_selection import choose_point
from zonegw.servers.restore.server_plan import ExistingServer, ServerPlan, loss_notes


def chosen(*backups, **options):
    (series,) = by_server(backups, ["admin"])
    outcome = Outcome(series.server, "", series.project)
    choose_point(series, RestoreOptions("fra", **options), lambda zone: zone == "ams", outcome)
    return outcome


@pytest.mark.parametrize("flaw", [{"copies": ["fra"]}, {"size": 0}, {"status": "deactivated"}])
def test_the_newest_backup_that_can_be_read_is_taken_also_a_kept_one(flaw):
    outcome = chosen(backup(0, kept="delay"), backup(1, kept="last"), backup(2, **flaw))
    assert (outcome.backup, outcome.name) == ("day 1", "web-frontend-01")
    assert "its newer backup" in outcome.notes[0]
    assert chosen(backup(**flaw)).result == "failed"


def test_a_point_in_time_takes_the_last_backup_until_then():
    backups = backup(0, kept="delay"), backup(1), backup(2)
    assert [chosen(*backups, at_s=MONDAY_S + s).backup for s in (-1, 0, DAY_S - 1, DAY_S)] == [
        None,
        "day 0",
        "day 0",
        "day 1",
    ]


def test_a_deleted_server_comes_back_only_by_its_id_or_from_before_its_delete():
    last = backup(1, copies=["fra"])
    last.properties["server_deleted"] = described(ID, MONDAY_S + 2 * DAY_S)
    assert chosen(backup(), last).result == chosen(backup(kept="delay")).result == "left out"
    assert chosen(backup(), last, at_s=MONDAY_S + 3 * DAY_S).result == "left out"
    assert (
        chosen(backup(), last, at_s=MONDAY_S + DAY_S).backup == chosen(backup(), last, servers=[ID]).backup == "day 0"
    )
    for inherited_or_edited in (described("another", MONDAY_S), f"{ID} soon", f"{ID} 0001-01-01T00:00:00Z"):
        last.properties["server_deleted"] = inherited_or_edited
        assert chosen(backup(), last).backup == "day 0"


def test_a_server_that_was_asked_for_and_does_not_come_back_is_never_just_left_out():
    assert chosen(backup(kept="delay"), any_copy=True).backup == "day 0"
    too_early = {"at_s": MONDAY_S - 1}
    assert chosen(backup(), **too_early).result == "skipped"
    assert chosen(backup(), servers=[ID], **too_early).result == "failed"
    assert chosen(backup(kept="delay"), servers=["web-frontend-01"]).result == "failed"


@pytest.mark.parametrize(
    ("found", "at_s", "result"),
    [
        ([], None, None),
        ([("ACTIVE", "day 1", False)], None, "there already"),
        ([("ERROR", "day 0", False)], None, "in the way"),
        ([("ERROR", "day 0", False), ("SHUTOFF", "day 0", False)], None, "there already"),
        ([("ACTIVE", "day 0", False)], MONDAY_S, "there already"),
        ([("ACTIVE", "day 1", False)], MONDAY_S, "in the way"),
        ([("BUILD", "day 1", True)], MONDAY_S, "in the way"),
        ([("BUILD", "day 0", True)], MONDAY_S, None),
        ([("ERROR", "day 1", True)], MONDAY_S, None),
    ],
)
def test_an_existing_server_counts_only_if_it_works_and_is_of_the_time_that_was_asked_for(found, at_s, result):
    (series,) = by_server([backup()], [])
    plan = ServerPlan(series, backup(), None, Outcome(ID, "", "", result=None))
    is_settled = end_if_existing(plan, [ExistingServer("new", *one) for one in found], RestoreOptions("fra", at_s=at_s))
    assert is_settled == (result == "there already")
    assert ("in the way" if plan.original else plan.outcome.result) == result


def test_a_newer_snapshot_gives_the_data_and_the_last_described_backup_the_rest():
    outcome = chosen(backup(0), backup(1, properties=backup(-9, server(name="stale")).properties))
    assert (outcome.backup, outcome.name) == ("day 1", "web-frontend-01")
    assert chosen(backup(properties={})).name == f"restored-{ID}"


def test_a_backup_from_before_the_first_description_gets_that_one():
    backups = backup(0, properties={}), backup(1, server(name="first")), backup(2)
    outcome = chosen(*backups, at_s=MONDAY_S)
    assert (outcome.backup, outcome.name, "networks come from" in outcome.notes[0]) == ("day 0", "first", True)


def test_only_an_administrators_image_can_be_the_backup_of_another_projects_server():
    forged, by_admin = backup(2, owner="mallory"), backup(1, owner="admin")
    found = {
        one.project: [image.id for image in one.backups] for one in by_server([backup(), by_admin, forged], ["admin"])
    }
    assert found == {"demo": ["day 1", "day 0"], "mallory": ["day 2"]}
    assert (chosen(forged).result, chosen(forged).backup) == ("failed", None)


def test_edited_names_and_ids_reach_nova_only_in_a_form_that_it_accepts():
    assert chosen(backup(shown=server(name=' "a"\n\x1b語😀 '))).name == '"a"  語'
    assert chosen(backup(server="../flavors?x,y")).result == "left out"


def network(name, **fields):
    return [
        Network(id=f"{name}-id", name=name, **fields),
        Subnet(
            id=name,
            network_id=f"{name}-id",
            cidr="192.168.1.0/24",
            allocation_pools=[Pool("192.168.1.2", "192.168.1.99")],
        ),
    ]


def matcher(names=None, flavors=None, networks=None, groups=("www",)):
    named = [Group(id=f"{name}-{number}", name=name) for number, name in enumerate(("default", *groups))]
    topology = Topology([*named, *(networks or network("private"))])
    return Matcher(
        Offer(flavors or [flavor("m1.small")], topology, 1, {}, bool), names or NameMap(), [], ["192.168.1.99"]
    )


def matched(matcher, **fields):
    one = backup(shown=server(**fields))
    return matcher.match_description(one, one.description(), None)


def ports(match):
    return [(new.network_id, new.addresses, new.security_groups) for _, new in match.wiring.ports]


def test_equal_names_match_and_one_server_gets_an_address():
    match = matched(both := matcher())
    assert (match.flavor.name, match.missing, match.exposures) == ("m1.small", [], [])
    assert ports(match) == [("private-id", ["192.168.1.77"], ["default-0", "www-1"])]
    others = matched(both), matched(both, addresses={"private": [address("10.0.0.1"), address("x")]})
    assert [ports(other)[0][1] for other in others] == [["192.168.1.98"], ["192.168.1.97", "192.168.1.96"]]
    assert all("does not keep the address" in other.notes[1] for other in others)
    assert [line.split()[1] for line in loss_notes(backup().description(), None)] == ["volume", "gets"]


def test_all_that_is_missing_is_named_and_nothing_is_guessed():
    shared = network("private", owner="admin", shared_with=["*"])
    assert matched(matcher(flavors=[flavor("alike")], networks=shared, groups=("www", "www"))).missing == [
        "flavor 'm1.small' (1 vCPU, 2048 MiB, 20 GiB, like alike)",
        "network 'private'",
        "the choice among 2 security groups 'www'",
    ]
    assert matched(matcher(flavors=[flavor("m1.small", disk=10)])).flavor is None


def test_a_backup_without_details_does_not_lose_its_firewall_either():
    assert matched(matcher(networks=network("private", port_security_enabled=False))).exposures


@pytest.mark.parametrize("name", ["theirs", "theirs-id"])
def test_only_the_map_leads_to_a_network_that_another_tenant_offers(name):
    wish, offered = {"addresses": {name: [address("10.0.0.1")]}}, network("theirs", owner="shop", shared_with=["demo"])
    assert ports(matched(matcher(networks=offered), **wish)) == []
    mapped = matcher(NameMap(networks={name: "theirs-id"}), networks=offered)
    assert ports(matched(mapped, **wish))[0][:2] == ("theirs-id", ["192.168.1.0/24"])


def test_the_map_replaces_and_leaves_out():
    names = NameMap({"m1.small": "id of large"}, security_groups={"default": "", "www": "web"})
    match = matched(matcher(names, flavors=[flavor("large", 4096)], groups=["web"]))
    assert (match.flavor.name, ports(match)[0][2]) == ("large", ["web-1"])
    assert "its flavor had 1 vCPU, 2048 MiB" in match.notes[1]
    assert ports(matched(matcher(NameMap(networks={"private": ""})))) == []


def test_names_and_options_that_apply_to_no_server_are_remarked():
    def remarks(*backups, **options):
        return list(unused_option_remarks(RestoreOptions("fra", **options), by_server(backups, [])))

    assert remarks(backup(), names=NameMap({"m1.small": "a"}, {"private": ""}, {"www": "b"})) == []
    mistyped = remarks(backup(), names=NameMap({"m1.smal": "a"}, {"privat": ""}, {"ww": "b"}))
    assert [one.partition("did you mean ")[2] for one in mistyped] == ["'m1.small'?", "'private'?", "'www'?"]
    assert "use --map" in remarks(backup(), network="provider")[0]
    assert remarks(backup(), backup(server="old", properties={}), network="provider") == []


def test_a_backup_without_a_description_gets_the_smallest_plain_flavor_that_fits():
    flavors = [flavor("none", disk=0), flavor("small", disk=10), flavor("gpu", 512, extra_specs={"a": "b"})]
    offered = matcher(flavors=[*flavors, flavor("huge", disk=80), flavor("fits")])
    assert offered.match_undescribed(backup(), None, None, None).flavor.name == "fits"
    assert ports(offered.match_undescribed(backup(), "huge", "private", None)) == [
        ("private-id", ["192.168.1.98"], ["default-0"])
    ]
    assert offered.match_undescribed(backup(virtual_size=99 << 30), None, None, None).missing == [
        "a flavor with 99 GiB of disk"
    ]


def test_a_map_is_read_as_people_type_it(tmp_path):
    (file := tmp_path / "map").write_bytes('\ufeff[flavors]\r\nm1.small = "a"\r\n"m1.large" = "b"\r\n'.encode())
    assert read_map(file) == NameMap({"m1.small": "a", "m1.large": "b"})


@pytest.mark.parametrize(
    ("text", "told"),
    [
        ('[flavours]\na = "b"', "flavors"),
        ("[flavors]\n\na = 1", ":3: flavors.a must be a name or ID in double quotes"),
        ("[flavors]\na = b", "put a string in double quotes"),
        ('[flavors]\na.b = "c"\n"a.b" = "d"', "flavors.a.b appears twice"),
        ('flavors = "b"', "flavors"),
        ("", "the map has no names"),
    ],
)
def test_a_wrong_map_is_refused_with_its_remedy(tmp_path, text, told):
    (file := tmp_path / "map").write_text(text)
    with pytest.raises(ConfigError, match=re.escape(told)):
        read_map(file)
