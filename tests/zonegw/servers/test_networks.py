"""The details in a backup, and the decisions about networks. tests/nova/test_networks.py has the real Neutron."""

import base64
import random
import zlib
from ipaddress import ip_address, ip_network
from itertools import product

import msgspec
import pytest
from msgspec.structs import replace

from tests.harness.servers.examples import ID, MONDAY_S, address, backup, nova_server
from tests.harness.servers.restore_plans import DETAILS, FLAVOR, PORT, PUBLIC, SOURCE, matched
from zonegw.servers.backup.server_settings import details_of
from zonegw.servers.model.backups import by_server
from zonegw.servers.model.description import Description, properties_of
from zonegw.servers.model.details import FORMAT, UNATTACHED_FORMAT, KeyPair, details_in, pieces_of
from zonegw.servers.model.topology import (
    Group,
    Interface,
    Network,
    Pair,
    Port,
    Router,
    Rule,
    Subnet,
    Topology,
)
from zonegw.servers.restore.networks.counterparts import Counterparts
from zonegw.servers.restore.networks.firewall import uncovered_rules
from zonegw.servers.restore.networks.missing_resources import plan_missing_resources
from zonegw.servers.restore.newer_backups import NewerBackups, added_exposures

pytestmark = pytest.mark.slow


def read(pieces, version=FORMAT):
    return details_in(pieces, Description(FLAVOR, details=(version, len(pieces))))


def packed(data):
    return {"server_more_0": base64.b64encode(zlib.compress(data)).decode()}


def supplied(target, details=DETAILS, names=None):
    return plan_missing_resources(details.topology(), Counterparts(details.topology(), target, names or {}, []))


def test_details_hold_the_whole_project_and_count_only_in_their_format_and_complete():
    pieces = pieces_of(DETAILS)
    assert read(pieces) == DETAILS
    assert {row.id for row in DETAILS.resources} - {row.id for row in DETAILS.used()} == {"unused"}
    assert read(pieces, UNATTACHED_FORMAT + 1) is read({"server_more_0": pieces["server_more_0"]}) is None
    assert read(packed(b"{}" + b" " * 10**7)) is None
    costly = DETAILS.holding(Topology([*SOURCE, replace(PORT, security_groups=["www"] * 9999)]))
    assert read(packed(msgspec.json.encode(costly))) is None


@pytest.mark.parametrize(("count", "fits"), [(500, True), (2000, False)])
def test_details_hold_as_many_rules_as_the_guide_says(count, fits):
    draw = random.Random(1)
    sources = [(draw.randint(1, 9999), f"{ip_address(draw.getrandbits(32))}/32") for _ in range(count)]
    group = Group(id="large", rules=[Rule("ingress", "IPv4", "tcp", port, port, cidr) for port, cidr in sources])
    assert (
        bool(
            pieces_of(
                details_of(nova_server(), Topology([*SOURCE, replace(group, rules=sorted(group.rules, key=str))]))
            )
        )
        == fits
    )


def test_no_edit_of_one_string_breaks_the_plan():
    parts, results = msgspec.json.encode(DETAILS).decode().split('"'), set()
    for place, value in product(
        range(1, len(parts), 2), ["", "../x", "net", "www", "::", "::/0", "0.0.0.0/0", "Group"]
    ):
        if details := read(packed('"'.join([*parts[:place], value, *parts[place + 1 :]]).encode())):
            supplied(target := Topology([PUBLIC]), details)
            results.add(bool(matched(target, details, has_ovn=True, has_dvr=True).missing))
    assert results == {True, False}


def test_what_is_supplied_leaves_no_difference_and_is_not_supplied_again():
    target = Topology([PUBLIC])
    assert len(supplied(target).resources) == 7
    match = matched(target)
    assert (match.missing, match.exposures, match.notes, supplied(target).resources) == ([], [], [], [])
    assert matched(target, hosts=0).missing == ["a further compute host for server group 'apart' (anti-affinity)"]
    special = replace(DETAILS, extra_specs={"resources:VGPU": "1"}, key_pair=KeyPair("key", "tenant's"))
    assert matched(target, special, pairs={"key": KeyPair("key", "operator's")}).notes == [
        "its flavor lacks the extra specs resources:VGPU=1",
        "its key pair gets another name: this login has its own pair 'key'",
    ]


def test_an_external_network_of_another_name_needs_the_map():
    target = Topology([replace(PUBLIC, id="ext", name="internet")])
    assert supplied(target).missing == ["external network 'public' (the map can choose among 'internet')"]
    router, _ = supplied(target, names={Network: {"public": "internet"}}).resources
    assert router.gateway == "ext"


@pytest.mark.parametrize(("networks", "is_certain"), [("ab", True), ("bb", True), ("baa", True), ("aab", False)])
def test_an_order_of_ports_that_nova_does_not_show_is_remarked(networks, is_certain):
    ports = [replace(PORT, id=f"p{n}", mac_address=f"m{n}", network_id=name) for n, name in enumerate(networks)]
    shown = {name: [address("x", port.mac_address) for port in ports if port.network_id == name] for name in networks}
    details = details_of(
        nova_server(addresses=shown), Topology([*(Network(id=name, name=name) for name in "ab"), *ports[::-1]])
    )
    assert (details.ports, not details.remarks) == ([port.id for port in ports], is_certain)


def test_a_rule_is_covered_exactly_if_it_admits_no_further_packet():
    kinds = [
        (None,),
        ("tcp",),
        ("6", 1, 65535),
        ("tcp", 8, 8),
        ("tcp", 8, 22),
        ("udp", 8, 8),
        ("icmp",),
        ("1", 8),
        ("icmp", 0),
        ("icmp", 8, 0),
    ]
    remotes = [(None, None), ("0.0.0.0/0", None), ("10.0.0.1/8", None), ("10.1.0.0/16", None), (None, "a"), (None, "b")]
    rules = [
        Rule(way, "IPv4", *(*kind, None, None)[:3], *remote)
        for way in ("ingress", "egress")
        for kind in kinds
        for remote in remotes
    ]

    def admitted(rule):
        low, high, cidr = (
            rule.port_range_min,
            rule.port_range_max,
            ip_network(rule.remote_ip_prefix or "0.0.0.0/0", False),
        )
        flows = [
            (name, port) for name in ("tcp", "udp") for port in (1, 8, 22, 99) if (low or 0) <= port <= (high or 99)
        ]
        flows += [
            ("icmp", kind, code) for kind in (0, 8) for code in (0, 1) if low in (None, kind) and high in (None, code)
        ]
        flows = [
            flow for flow in flows if {"6": "tcp", "1": "icmp"}.get(rule.protocol, rule.protocol) in (None, flow[0])
        ]
        hosts = [host for host in ("10.1.0.1", "10.2.0.1", "192.0.2.1") if ip_address(host) in cidr]
        return set(product([rule.direction], flows, hosts, rule.remote_group_id or "ab"))

    packets = {rule: admitted(rule) for rule in rules}
    for new, old in product(rules, rules):
        assert bool(uncovered_rules([new], [old])) == bool(packets[new] - packets[old]), (new, old)


def after_a_later_backup(*changed, at_s=None):
    pieces = pieces_of(DETAILS.holding(Topology([*SOURCE, *changed])))
    described = properties_of(ID, "web", Description(FLAVOR, details=(FORMAT, len(pieces))), backup(1).created_s)
    later = backup(1, properties={"instance_uuid": ID} | described | pieces)
    return NewerBackups(by_server([later], []), at_s).update_details(DETAILS, MONDAY_S)


def test_a_group_has_the_rules_of_the_newest_backup_of_its_project():
    changed = Group(id="www", name="www", rules=[Rule("ingress", "IPv4", "tcp", 443, 443, None, "lb")]), Group(id="lb")
    assert after_a_later_backup() == after_a_later_backup(*changed, at_s=MONDAY_S) == DETAILS
    details = after_a_later_backup(*changed)
    supplied(prepared := Topology([PUBLIC]))
    assert "also allows IPv4 tcp 80" in matched(prepared, details).exposures[0]
    supplied(empty := Topology([PUBLIC]), details)
    match = matched(empty, details)
    assert match.missing == match.exposures == []
    assert match.notes == ["security group 'www' has changed since its backup: the rules in a later backup apply"]


def test_a_rule_that_was_added_after_a_servers_backup_is_an_exposure_and_a_removed_one_is_none():
    wider = after_a_later_backup(Group(id="www", name="www", rules=[Rule("ingress", "IPv4", "tcp", 22, 22)]))
    assert list(added_exposures(DETAILS, wider)) == [
        "security group 'www' also allows IPv4 tcp 22 from anywhere since its backup"
    ]
    assert not list(added_exposures(DETAILS, after_a_later_backup(Group(id="www", name="www"))))


def test_a_floating_ip_belongs_to_the_port_that_had_it_last():
    supplied(target := Topology([PUBLIC]))
    match = matched(target, after_a_later_backup(replace(SOURCE[-1], port_id="another")))
    assert not match.wiring.floating
    assert "has moved to another port" in match.notes[0]


def test_no_server_takes_the_group_default_before_it_has_its_rules():
    old = Group(id="www", name="default", rules=[Rule("ingress", "IPv4", "tcp", 22, 22)])
    details = DETAILS.holding(Topology([*SOURCE, old]))
    target = Topology(
        [
            *(row for row in SOURCE if not isinstance(row, Group | Port)),
            Group(id="fresh", name="default", is_untouched=True),
        ]
    )
    assert matched(target, details, hosts=2).missing == ["security group 'default' with its old rules"]
    supplied(target, details)
    assert matched(target, details, hosts=2).missing == []


def test_a_network_without_a_name_is_shown_by_its_id():
    details = DETAILS.holding(Topology([*SOURCE, Network(id="net")]))
    supplied(target := Topology([PUBLIC]), details)
    assert matched(target, details).labels == ["net=192.168.1.77"]


def with_a_second_network(name, router):
    network, subnet = Network(id=name, name=name), Subnet(id=name, network_id=name, cidr="10.7.0.0/24")
    link = Interface(id=name, router_id=router, subnet_id=name, address="10.7.0.1")
    return DETAILS.holding(Topology([Router(id=router, name=router), *SOURCE, network, subnet, link]))


def test_networks_that_were_separated_or_joined_after_the_preparation_are_reported():
    joined, separated = with_a_second_network("stage", "router"), with_a_second_network("stage", "other")
    supplied(target := Topology([PUBLIC]), joined)
    assert matched(target, separated).exposures == [
        "a router connects network 'private' to subnet 10.7.0.0/24, and did not before"
    ]
    supplied(target := Topology([PUBLIC]), separated)
    assert matched(target, joined).notes == ["no router connects network 'private' to subnet 10.7.0.0/24 any longer"]


def test_the_plan_foresees_that_a_prepared_router_has_an_overlapping_subnet():
    supplied(target := Topology([PUBLIC]), with_a_second_network("old", "router"))
    (missing,) = supplied(target, with_a_second_network("rebuilt", "router")).missing
    assert "detach network 'old', which overlaps" in missing


def planned_with(*resources, **port_fields):
    """Return a target with the planned networks, and the details of a server whose port has these fields."""
    details = DETAILS.holding(Topology([*DETAILS.resources, *resources, replace(PORT, **port_fields)]))
    target = Topology([PUBLIC])
    supplied(target, details)
    return target, details


@pytest.mark.parametrize(
    ("saved", "with_ovn"),
    [
        (["192.168.1.77", "192.168.1.78"], ["192.168.1.77/32", "192.168.1.78/32"]),
        (["192.168.1.78", "192.168.1.78/32"], ["192.168.1.78/32"]),
        (["fd00::5"], ["fd00::5/128"]),
        (["10.0.0.1", "192.168.1.0/25", "192.168.1.250"], ["10.0.0.1", "192.168.1.0/25", "192.168.1.250"]),
    ],
)
def test_only_with_ovn_an_address_pair_that_may_name_a_server_gets_a_prefix_length(saved, with_ovn):
    virtual = Port(id="virtual", network_id="net", addresses=["192.168.1.250"])
    subnet = Subnet(id="six", network_id="net", cidr="fd00::/64")
    target, details = planned_with(virtual, subnet, allowed_address_pairs=list(map(Pair, saved)))
    for has_ovn, expected in ((False, saved), (True, with_ovn)):
        match = matched(target, details, has_ovn=has_ovn)
        ((_, port),) = match.wiring.ports
        assert port.allowed_address_pairs == list(map(Pair, expected))
        assert match.missing == match.exposures == match.notes == []


def test_only_with_ovn_another_ports_address_pair_is_an_obstacle():
    target, details = planned_with()
    target.add(Port(id="peer", network_id="new:net", device="other", allowed_address_pairs=[Pair("192.168.1.77")]))
    assert matched(target, details).missing == []
    (missing,) = matched(target, details, has_ovn=True).missing
    assert missing.startswith("the address pair 192.168.1.77/32 instead of 192.168.1.77 on port peer")


@pytest.mark.parametrize(("mac", "is_noted"), [("", False), ("00:00:5E:00:01:07", False), ("02:00:00:00:00:07", True)])
def test_only_with_ovn_a_foreign_mac_address_in_an_address_pair_is_an_obstacle(mac, is_noted):
    target, details = planned_with(allowed_address_pairs=[Pair("10.0.0.1", mac)])
    assert matched(target, details).wiring.probably_missing == []
    assert bool(matched(target, details, has_ovn=True).wiring.probably_missing) == is_noted


def test_a_distributed_router_is_noted_only_where_its_snat_port_can_take_the_address():
    def warnings(target, details, has_dvr=True):
        return [note for note in matched(target, details, has_dvr=has_dvr).notes if "may take" in note]

    target, details = planned_with(addresses=["192.168.1.5"])
    (warning,) = warnings(target, details)
    assert warning.startswith("the SNAT port of a distributed router may take its address 192.168.1.5")
    assert not warnings(target, details, has_dvr=False)
    prepared = Topology(resource for resource in SOURCE if not isinstance(resource, Port))
    assert not warnings(prepared, details)
    assert not warnings(*planned_with(addresses=["192.168.1.77"])), "it is outside the pool"
    assert not warnings(*planned_with(Router(id="router"), addresses=["192.168.1.5"])), "the router has no gateway"
