"""Restores into a zone whose Neutron uses OVN, with Nova's fake driver. `ovn-trace` follows packets through OVN."""

from itertools import permutations

import pytest

from ops.cloud.cloud import HOME, OTHER, Plan
from tests.harness.nova.marks import MARKS
from tests.harness.nova.operators import run_watched, settled
from tests.nova.projects import tenants

pytestmark = [*MARKS, pytest.mark.needs("ovn"), pytest.mark.release]

RESTORE = f"restore --from {HOME} --force --create-networks"
CLIENT_PORT = 40000


@pytest.fixture(scope="module")
def plan():
    return Plan(nova={"DEFAULT": {"compute_driver": "fake.FakeDriver"}}, ovn_zones=(OTHER,))


def build_servers(tenant, addresses, **groups):
    """Build servers in a new network. `addresses` and the security `groups` are keyed by the servers' names."""
    network = tenant.network("app", "10.1.0.0/24")
    servers = []
    for name, address in addresses.items():
        port = tenant.port(network, fixed_ips=[{"ip_address": address}], security_groups=[groups[name]])
        servers.append(tenant.begin(name, port))
    for server in servers:
        settled(tenant, server)


def bound_ports(tenant):
    """Return each server's port by the server's name, and assert that Neutron has bound it."""
    ports = {}
    admin = tenant.admin
    for server in tenant.servers():
        (port,) = admin.neutron(f"ports?device_id={server['id']}")["ports"]
        assert port["binding:vif_type"] == "ovs"
        ports[server["name"]] = port
    return ports


def address_of(port):
    return port["fixed_ips"][0]["ip_address"]


def is_delivered(ovn, sender, receiver, source_port, target_port, state="new", source_address=None):
    """Return whether OVN delivers a TCP packet between two Neutron ports of one network."""
    fields = {
        "inport": f'"{sender["id"]}"',
        "eth.src": sender["mac_address"],
        "eth.dst": receiver["mac_address"],
        "ip4.src": source_address or address_of(sender),
        "ip4.dst": address_of(receiver),
        "ip.ttl": 64,
        "tcp.src": source_port,
        "tcp.dst": target_port,
    }
    packet = " && ".join(f"{name} == {value}" for name, value in fields.items())
    return receiver["id"] in ovn.trace(sender["network_id"], packet, state)


def test_a_restored_firewall_passes_only_the_connections_that_its_rules_allow(cloud):
    home, other = tenants(cloud)
    groups = {"web": home.group("web", 443), "db": home.group("db"), "bastion": home.group("bastion")}
    home.allow(groups["db"], protocol="tcp", port_range_min=5432, port_range_max=5432, remote_group_id=groups["web"])
    home.allow(groups["db"], protocol="tcp", port_range_min=22, port_range_max=22, remote_ip_prefix="10.1.0.128/25")
    egress = home.neutron(f"security-group-rules?security_group_id={groups['db']}&direction=egress")
    for rule in egress["security_group_rules"]:
        home.neutron(f"security-group-rules/{rule['id']}", method="DELETE")
    build_servers(home, {"web": "10.1.0.11", "db": "10.1.0.12", "bastion": "10.1.0.200"}, **groups)
    home.back_up_to(other)

    other.run(RESTORE)

    ovn = cloud.ovns[OTHER]
    ports = bound_ports(other)
    allowed = {
        (client, server, service)
        for client, server in permutations(groups, 2)
        for service in (22, 443, 5432)
        if is_delivered(ovn, ports[client], ports[server], CLIENT_PORT, service)
    }
    # `web` accepts port 443 from any address, but `db` has no egress rule.
    assert allowed == {("bastion", "web", 443), ("web", "db", 5432), ("bastion", "db", 22)}
    for client, server, service in allowed:
        assert is_delivered(ovn, ports[server], ports[client], service, CLIENT_PORT, "est,rpl")
    assert not is_delivered(ovn, ports["bastion"], ports["db"], CLIENT_PORT, 5432, source_address="10.1.0.11")


@pytest.mark.parametrize("suffix", ["/32", ""], ids=["prefix", "plain"])
def test_servers_that_list_each_others_address_as_address_pairs_are_restored(cloud, suffix):
    home, other = tenants(cloud)
    group = home.group("cluster", 443)
    build_servers(home, {"left": "10.1.0.11", "right": "10.1.0.12"}, left=group, right=group)
    paired = {"left": "10.1.0.12", "right": "10.1.0.11"}
    for name, port in bound_ports(home).items():
        pairs = [{"ip_address": paired[name] + suffix}]
        home.neutron(f"ports/{port['id']}", {"port": {"allowed_address_pairs": pairs}}, "PUT")
    home.back_up_to(other)

    other.run(RESTORE)

    ports = bound_ports(other)
    for name, address in paired.items():
        assert [pair["ip_address"].removesuffix("/32") for pair in ports[name]["allowed_address_pairs"]] == [address]
        assert not cloud.ovns[OTHER].is_virtual(ports[name]["id"])


def set_pairs(tenant, port_id, *addresses):
    pairs = [{"ip_address": address} for address in addresses]
    tenant.neutron(f"ports/{port_id}", {"port": {"allowed_address_pairs": pairs}}, "PUT")


def test_a_failover_pair_keeps_its_address_pairs_and_its_virtual_port_after_a_kill_at_each_request(cloud, tmp_path):
    home, other = tenants(cloud)
    group = home.group("default")
    build_servers(home, {"left": "10.1.0.11", "right": "10.1.0.12"}, left=group, right=group)
    old_ports = bound_ports(home)
    home.port(old_ports["left"]["network_id"], name="virtual", fixed_ips=[{"ip_address": "10.1.0.250"}])
    for port in old_ports.values():
        set_pairs(home, port["id"], "10.1.0.11", "10.1.0.12", "10.1.0.250")
    home.back_up_to(other)

    line = f"{RESTORE} --parallel 1 --project {other.project}"
    kills = next(kills for kills in range(40) if run_watched(other.operator, line, f"3:{tmp_path / 'requests'}"))

    assert kills >= 7
    ovn = cloud.ovns[OTHER]
    ports = bound_ports(other)
    assert ports.keys() == old_ports.keys()
    for port in ports.values():
        pairs = {pair["ip_address"] for pair in port["allowed_address_pairs"]}
        assert pairs == {"10.1.0.11/32", "10.1.0.12/32", "10.1.0.250"}
        assert not ovn.is_virtual(port["id"])
    (virtual,) = other.neutron("ports?name=virtual")["ports"]
    assert ovn.is_virtual(virtual["id"])


def test_the_dry_run_names_the_ports_that_would_take_an_address_or_prevent_a_binding(cloud):
    home, other = tenants(cloud)
    group = home.group("default")
    build_servers(home, {"first": "10.1.0.2", "paired": "10.1.0.12"}, first=group, paired=group)
    home.back_up_to(other)

    planned = other.run(f"{RESTORE} --dry-run")
    assert "OVN's metadata port may take its address 10.1.0.2" in str(planned["first"]["notes"])
    assert "may take" not in str(planned["paired"]["notes"])
    assert "does not keep the address 10.1.0.2" in str(other.run(f"{RESTORE} --networks-only")["first"]["notes"])

    (network,) = other.neutron("networks?name=app")["networks"]
    peer = other.port(network["id"], fixed_ips=[{"ip_address": "10.1.0.13"}])["port"]
    set_pairs(other, peer, "10.1.0.12")
    reason = other.run(f"{RESTORE} --dry-run", 1)["paired"]["reason"]
    assert f"10.1.0.12/32 instead of 10.1.0.12 on port {peer}" in reason
    set_pairs(other, peer, "10.1.0.12/32")
    assert other.run(f"{RESTORE} paired")["paired"]["result"] == "restored"
