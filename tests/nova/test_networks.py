"""Restores of ports, networks and firewalls, with the real Neutron and Nova's fake driver."""

import base64
import json
import random
import shutil
import subprocess
import sys
import zlib
from concurrent.futures import ThreadPoolExecutor
from ipaddress import ip_network

import pytest

from chaos.checkout import ROOT
from ops.cloud import machine
from ops.cloud.cloud import HOME, OTHER, Plan
from ops.cloud.user import until
from tests.harness.nova.marks import MARKS
from tests.harness.nova.operators import act, delete, edit, run_watched, settled
from tests.harness.seeds import SEED
from tests.nova.projects import assert_equal, differences, tenants

pytestmark = [*MARKS, pytest.mark.release]

RESTORE = f"restore --from {HOME} --force"
WHOLE = f"{RESTORE} --create-networks --floating-ips"


@pytest.fixture(scope="module")
def plan():
    return Plan(nova={"DEFAULT": {"compute_driver": "fake.FakeDriver"}}, rescopes=True)


def share(user, kind, key, project):
    user.add("rbac_policy", object_type=kind, object_id=key, action="access_as_shared", target_tenant=project)


def build_elaborate(home):
    """A server that needs each kind of request."""
    router, web = home.router(), home.group("web", 443)
    network = home.network("app", "10.1.0.0/24", router=router)
    side = home.port(
        home.network("side", "10.2.0.0/24"), fixed_ips=[{"ip_address": "10.2.0.9"}], port_security_enabled=False
    )
    home.neutron(f"routers/{router}/add_router_interface", {"port_id": side["port"]}, "PUT")
    home.neutron(
        f"routers/{router}", {"router": {"routes": [{"destination": "10.9.0.0/16", "nexthop": "10.2.0.7"}]}}, "PUT"
    )
    home.allow(default := home.group("default"), remote_group_id=web)
    egress = home.neutron(f"security-group-rules?security_group_id={web}&direction=egress")["security_group_rules"]
    home.neutron(f"security-group-rules/{egress[0]['id']}", method="DELETE")
    virtual = home.port(network, fixed_ips=[{"ip_address": "10.1.0.250"}])
    port = home.port(network, security_groups=[web, default], allowed_address_pairs=[{"ip_address": "10.1.0.250"}])
    for path in (f"ports/{port['port']}", f"networks/{network}"):
        home.neutron(f"{path}/tags", {"tags": ["prod"]}, "PUT")
    for target in (port, virtual):
        home.add("floatingip", floating_network_id=home.public(), port_id=target["port"])
    fields = {"key_name": home.key_pair("me@laptop"), "hostname": "www.example.org", "description": "the shop"}
    server = home.build("web", port, group=home.server_group("apart"), **fields)
    act(home, server, {"os-stop": None})
    settled(home, server, "SHUTOFF")
    act(home, server, {"lock": {"locked_reason": "audit"}})
    return server


def test_the_plan_names_all_that_is_missing_and_a_restore_back_recognises_the_original(cloud, tmp_path):
    home, other = tenants(cloud)
    other.public()
    original = build_elaborate(home)
    before, counts = home.records(), home.counts()
    home.back_up_to(other)
    reason = other.run(f"{RESTORE} --dry-run", 1)["web"]["reason"]
    assert (
        reason == "missing: network 'app' (10.1.0.0/24); security group 'web'; server group 'apart' (anti-affinity)"
    ), reason
    other.admin.neutron(f"quotas/{other.project}", {"quota": {"router": 0, "floatingip": 1}}, "PUT")
    reason = other.run(f"{WHOLE} --dry-run", 1)["web"]["reason"]
    assert reason == "missing: quota of router in Neutron; quota of floatingip in Neutron", reason
    other.admin.neutron(f"quotas/{other.project}", method="DELETE")
    assert other.project not in str(other.admin.listed("security-groups")), "a dry run creates not even `default`"

    (note,) = other.run(f"{RESTORE} --create-networks")["web"]["notes"]
    assert note.startswith("it gets no floating IP without --floating-ips")
    print(printed := other.operator.zonegw_server(f"{WHOLE} --project {other.project}"))
    assert all(row["floating_ip_address"] in printed for user in (home, other) for row in user.listed("floatingips"))
    assert_equal(before, other.records())
    assert other.counts() == counts

    cloud.raftreg(f"rule set back --property image_type=backup --from {OTHER} --to {HOME}")
    other.back_up_to(home)
    back, ports = WHOLE.replace(HOME, OTHER), {port["id"] for port in home.listed("ports")}
    reason = home.run(back, 1)["web"]["reason"]
    assert f"its original {original} still exists" in reason
    assert reason.endswith("or keep it instead"), reason
    (tmp_path / "map.toml").write_text('[networks]\napp = "ap"')
    reason = home.run(f"{back} --dry-run --map {tmp_path}/map.toml", 1)["web"]["reason"]
    assert "a restore in its place would fail: missing: network 'ap' (the map's choice" in reason, reason
    assert home.counts() == counts
    delete(home.operator, original)
    assert home.run(back)["web"]["notes"] == []
    assert_equal(before, home.records())
    assert (home.counts(), {port["id"] for port in home.listed("ports")}) == (counts, ports)

    assert "1 backed up, 1 deleted" in home.operator.zonegw_server(f"backup --project {home.project}")
    home.back_up_to(other)
    printed = other.operator.zonegw_server(f"{WHOLE} --dry-run --project {other.project}", 1)
    assert f"({original}): server {home.servers()[0]['id']} has replaced it" in printed


def test_a_large_project_is_backed_up_with_what_each_server_uses_and_says_so(cloud):
    (home, other), draw = tenants(cloud), random.Random(SEED)
    network, large, medium = home.network("app", "10.1.0.0/24"), home.group("large"), home.group("medium")
    for group, count in ((large, 45), (medium, 30)):
        rule = {"security_group_id": group, "direction": "ingress"}
        texts = [base64.b64encode(draw.randbytes(189)).decode() for _ in range(count)]
        rules = [rule | {"protocol": str(150 + number), "description": text} for number, text in enumerate(texts)]
        home.neutron("security-group-rules", {"security_group_rules": rules})
    home.build("large", home.port(network, security_groups=[large]))
    home.build("medium", home.port(network, security_groups=[medium]))
    assert all("too large" in row["notes"][0] for row in home.run("backup").values())
    home.back_up_to(other)
    assert "can't be compared" in other.run(WHOLE, 1)["large"]["reason"]
    assert_equal({"medium": home.records()["medium"]}, other.records())


def test_a_server_that_would_be_more_exposed_is_refused_until_the_operator_accepts_it(cloud):
    home, other = tenants(cloud)
    for user in (other, home):  # the variables keep the IDs of home
        is_target = user is other
        group, inner = user.group("db", 5432, *[22] * is_target), user.network("inner", "10.1.0.0/24")
        routed = user.network("routed", "10.2.0.0/24", router=is_target and user.router())
        lax = user.network("lax", "10.3.0.0/24", port_security_enabled=not is_target)
        lent = user.admin.network("lent", "10.4.0.0/24", port_security_enabled=not is_target)
        share(user.admin, "network", lent, user.project)
        free = user.port(inner, fixed_ips=[{"ip_address": "10.1.0.9"}], port_security_enabled=not is_target)
    wishes = {
        "group": home.port(inner, security_groups=[group]),
        "routed": routed,
        "lax": lax,
        "lent": lent,
        "free": free,
    }
    for name, network in wishes.items():
        home.build(name, network)
    home.back_up_to(other)
    groups = other.listed("security-groups")
    exposures = {name: row["exposures"] for name, row in other.run(WHOLE, 1).items()}
    assert "has no port security" in exposures.pop("free")[0]
    assert exposures == {
        "group": ["security group 'db' also allows IPv4 tcp 22 from anywhere"],
        "routed": ["network 'routed' has a router with a gateway, and had no router"],
        "lent": ["its port in 'lent' has no port security, and so no firewall"],
        "lax": [],
    }, exposures
    ((name, record),) = other.records().items()
    assert (name, record["ports"][0]["port"]) == ("lax", home.records()["lax"]["ports"][0]["port"])
    accepted = other.run(f"{WHOLE} --accept-exposure group")["group"]
    assert (accepted["result"], "tcp 22" in accepted["notes"][-1]) == ("restored", True)
    assert other.listed("security-groups") == groups


def test_a_server_gets_no_rule_that_its_group_gained_after_its_backup(cloud):
    home, other = tenants(cloud)
    network, group = home.network("app", "10.1.0.0/24"), home.group("web", 443)
    ports = {name: home.port(network, security_groups=[group]) for name in ("leaving", "staying")}
    for name, port in ports.items():
        home.build(name, port)
    home.back_up_to(other)
    home.neutron(f"ports/{ports['leaving']['port']}", {"port": {"security_groups": []}}, "PUT")
    home.allow(group, protocol="tcp", port_range_min=22, port_range_max=22)
    home.back_up_to(other, "staying")
    exposures = {name: row["exposures"] for name, row in other.run(WHOLE, 1).items()}
    assert exposures == {
        "leaving": ["security group 'web' also allows IPv4 tcp 22 from anywhere since its backup"],
        "staying": [],
    }
    assert_equal({"staying": home.records()["staying"]}, other.records())


def test_a_group_that_began_as_stateless_is_finished_as_stateful_as_in_its_backup(cloud):
    home, other = tenants(cloud)
    group = home.group("web", 443)
    home.build("web", home.port(home.network("app", "10.1.0.0/24"), security_groups=[group]))
    home.back_up_to(other)
    other.add("security_group", name="web", stateful=False, description=f"restored-from:{group} zonegw-restoring")
    assert other.run(WHOLE)["web"]["notes"] == []
    assert_equal(home.records(), other.records())


@pytest.fixture
def dvr_agent(cloud):
    """Register a stopped L3 agent for distributed routers in the target zone, whose Neutron runs no agents."""
    table = f"{OTHER}_neutron.agents"
    cloud.edit_nova(
        OTHER,
        f"""INSERT INTO {table} SET id = UUID(), agent_type = 'L3 agent', `binary` = 'neutron-l3-agent',
        topic = 'l3_agent', host = 'network-node', admin_state_up = 0, configurations = '{{"agent_mode": "dvr_snat"}}',
        created_at = '2020-01-01', started_at = '2020-01-01', heartbeat_timestamp = '2020-01-01'""",
    )
    yield
    cloud.edit_nova(OTHER, f"DELETE FROM {table}")


@pytest.mark.usefixtures("dvr_agent")
def test_the_dry_run_warns_that_a_distributed_router_may_take_a_servers_address(cloud):
    home, other = tenants(cloud)
    home.build("web", home.network("full", "10.1.0.0/30", router=home.router("edge")))
    home.back_up_to(other)
    other.admin.router("edge", distributed=True, project_id=other.project)
    notes = other.run(f"{WHOLE} --dry-run")["web"]["notes"]
    assert "the SNAT port of a distributed router may take its address 10.1.0.2" in str(notes)
    reason = other.run(f"{RESTORE} --networks-only", 1)["web"]["reason"]
    assert reason == "missing: a free address in network 'full' for 10.1.0.2"


def rewrite(home, other, image, change):
    """Edit the details of a backup as its tenant can."""
    path = f"/v2/images/{image}"
    shown = home.ask(home.cloud.cluster.zones[HOME].url + path)
    description = json.loads("".join(shown.get(f"server_{number}", "") for number in range(16)))
    packed = "".join(shown[f"server_more_{number}"] for number in range(description["details"][1]))
    change(description, details := json.loads(zlib.decompress(base64.b64decode(packed))))

    def pieces(prefix, text):
        return {f"{prefix}{start // 255}": text[start : start + 255] for start in range(0, len(text), 255)}

    more = pieces("server_more_", base64.b64encode(zlib.compress(json.dumps(details).encode())).decode())
    if "details" in description:
        description["details"][1] = len(more)
    edit(home, image, edited="yes", **more, **pieces("server_", json.dumps(description)))
    until("the edit", lambda: "edited" in other.ask(other.cloud.cluster.zones[OTHER].url + path))


def test_edited_details_gain_no_right_and_a_backup_without_them_is_restored_with_a_note(cloud):
    (home, other), (_, victim) = tenants(cloud), tenants(cloud)
    secret, trusted = victim.network("secret", "10.1.0.0/24"), victim.group("trusted")
    provider = other.admin.network("provider", "10.1.0.0/24")
    share(other.admin, "network", provider, other.project)
    network, group = home.network("app", "10.1.0.0/24"), home.group("web", 443)

    def claiming(old, new, **fields):
        def change(_, details):
            for row in details["resources"]:
                row |= fields if row["id"] == old else {}
                if row["type"] == "Port" and new == provider:
                    row |= {"port_security_enabled": False, "allowed_address_pairs": [{"ip_address": "0.0.0.0/0"}]}
            details |= json.loads(json.dumps(details).replace(old, new))

        return change

    edits = {
        "network": claiming(network, secret, name="secret", owner=victim.project),
        "group": claiming(group, trusted, name="trusted", owner=victim.project),
        "external": claiming(network, "a", name="mine", is_external=True, shared_with=["*"]),
        "spoofing": claiming(network, provider, name="provider", owner="x", shared_with=[other.project]),
        "broken": lambda _, details: details.update(ports=["nowhere"]),
        "old": lambda description, _: description.pop("details"),
    }
    for name in edits:
        home.build(name, network, security_groups=[{"name": group}])
    for name, image in home.back_up_to(other).items():
        rewrite(home, other, image, edits[name])
    counts = victim.counts()
    rows = other.run(WHOLE, 1)
    assert rows["network"]["reason"].startswith("missing: shared network 'secret'")
    assert rows["group"]["reason"].startswith("missing: shared security group 'trusted'")
    assert rows["external"]["reason"].startswith("missing: external network 'mine'")
    assert "can't be compared" in rows["broken"]["reason"]
    assert "its backup lacks MAC addresses" in rows["old"]["notes"][0]
    old, new = ({name: row["ports"][0]["port"] for name, row in user.records().items()} for user in (home, other))
    assert set(new) == {"spoofing", "old"}
    assert (new["spoofing"]["port_security_enabled"], new["spoofing"]["allowed_address_pairs"]) == (True, [])
    assert new["spoofing"]["mac_address"] != old["spoofing"]["mac_address"]
    assert list(differences(old["old"], new["old"])) == ["/mac_address"]
    assert victim.counts() == counts


def with_a_server_in_a_shared_network(cloud):
    """There, no MAC address keeps Neutron from creating a port twice."""
    home, other = tenants(cloud)
    for user in (other, home):
        user.public()
        share(user.admin, "network", lent := user.admin.network("lent", "10.4.0.0/24"), user.project)
    home.build("guest", lent)
    build_elaborate(home)
    home.back_up_to(other)
    return home, other


def assert_restored_once(home, other):
    assert other.counts() == home.counts(), (other.counts(), home.counts())
    assert_equal(home.records()["web"], other.records()["web"])
    assert len(other.records()["guest"]["ports"]) == 1
    assert other.operator.ask(f"{other.nova.url}/os-keypairs")["keypairs"] == []


@pytest.mark.parametrize("point", [2, 3], ids=["during", "after"])
def test_a_kill_at_each_request_leaves_no_duplicate_and_no_stray_port(cloud, tmp_path, point):
    """Each run is killed at its first new write. A kill before a request equals one after the previous write."""
    home, other = with_a_server_in_a_shared_network(cloud)
    line = f"{WHOLE} --parallel 1 --project {other.project}"
    kills = next(kills for kills in range(80) if run_watched(other.operator, line, f"{point}:{tmp_path / 'requests'}"))
    print(f"{kills} kills")
    assert kills >= 30
    assert_restored_once(home, other)


def test_of_two_restores_at_once_one_waits_and_then_finds_the_servers(cloud):
    home, other = with_a_server_in_a_shared_network(cloud)
    with ThreadPoolExecutor() as pool:
        results = sorted([row["result"] for row in rows.values()] for rows in pool.map(other.run, [WHOLE] * 2))
    assert results == [["restored"] * 2, ["there already"] * 2]
    assert_restored_once(home, other)


@pytest.mark.needs("git")
def test_a_backup_by_release_0_3_0_is_restored_with_a_note_of_what_it_lacks(cloud, tmp_path):
    home, other = tenants(cloud)
    for user in (other, home):
        network, group = user.network("app", "10.1.0.0/24"), user.group("web", 443)
    home.build("old", network, security_groups=[{"name": group}])
    arguments = home.operator.server_command(f"backup --project {home.project}")[3:]
    subprocess.run(["git", "archive", "-o", tmp_path / "old.zip", "3c86735", "raftreg", "zonegw"], cwd=ROOT, check=True)
    shutil.unpack_archive(tmp_path / "old.zip", tmp_path)
    env = machine.variables() | home.operator.variables()
    subprocess.run([sys.executable, "-m", "zonegw.cli.main", *arguments], cwd=tmp_path, env=env, check=True)
    until(
        "the copy",
        lambda: any(
            row["owner"] == home.project and OTHER in row.get("stores", "") for row in other.operator.all_backups()
        ),
    )
    assert "its backup lacks MAC addresses" in other.run(RESTORE)["old"]["notes"][0]
    assert list(differences(home.records(), other.records())) == ["/old/ports/0/port/mac_address"]


def draw_networks(draw, home, other):
    """Returns whether each has port security, by ID. The other zone already has some, with other settings."""
    routers, networks = [None, home.router(), home.add("router")], {}
    for number in range(4):
        ranges = draw.choice(
            [["10.{}.0.0/24"], ["fd00:{}::/64"], ["10.{}.0.0/24", "fd00:{}::/64"], ["10.{}.0.0/28", "10.{}.1.0/28"]]
        )
        ranges = [cidr.format(number + 1) for cidr in ranges]
        name = draw.choice([f"net {number} «ü»"] * 4 + ["twice", ""])
        fields = {
            "mode": draw.choice(["slaac", "dhcpv6-stateful", "dhcpv6-stateless"]),
            "port_security_enabled": draw.random() < 0.8,
            "mtu": draw.choice([1400, 1450]),
            "subnet": draw.choice([{}, {"enable_dhcp": False}, {"dns_nameservers": ["10.0.0.53"]}]),
        }
        network = home.network(name, *ranges, router=draw.choice(routers), **fields)
        networks[network] = fields["port_security_enabled"]
        if draw.random() < 0.25:
            other.network(name, *draw.choice([ranges, ranges[1:], [f"10.9{number}.0.0/24"]]), **fields | {"mtu": 1450})
    return networks


def draw_groups(draw, home, other):
    groups = [home.group(name) for name in ("default", "a", "b", draw.choice("bc"))]
    for number in range(8):
        ports = {"protocol": draw.choice(["tcp", "17"]), "port_range_min": 80 + number, "port_range_max": 90}
        kind = draw.choice([ports, {"protocol": "icmp", "port_range_min": number}, {"protocol": str(112 + number)}])
        cidr = draw.choice(["10.0.0.0/8", "0.0.0.0/0", "fd00::/8"])
        remote = {"remote_ip_prefix": cidr, "ethertype": f"IPv{ip_network(cidr).version}"}
        remote = draw.choice([{}, remote, {"remote_group_id": draw.choice(groups)}])
        home.allow(draw.choice(groups), draw.choice(["ingress", "egress"]), **kind, **remote)
    standard = [rule for rule in home.listed("security-group-rules") if not rule["protocol"]]
    standard.sort(key=lambda rule: (groups.index(rule["security_group_id"]), rule["direction"], rule["ethertype"]))
    for rule in draw.sample(standard, 2):
        home.neutron(f"security-group-rules/{rule['id']}", method="DELETE")
    if draw.random() < 0.5:
        other.group("a", *draw.choice([[], [22]]))
    return groups


def draw_port(draw, home, networks, groups):
    """Also returns whether the port is to lose its addresses."""
    network = draw.choice(list(networks))
    fields = {
        "port_security_enabled": networks[network] == (draw.random() < 0.85),
        "admin_state_up": draw.random() < 0.9,
    }
    if fields["port_security_enabled"]:
        fields["security_groups"] = draw.sample(groups, draw.randint(0, 2))
        pairs = [{"ip_address": "10.200.0.0/24"}, {"ip_address": "10.201.0.1", "mac_address": "00:00:5e:00:01:01"}]
        fields["allowed_address_pairs"] = draw.sample(pairs, draw.choice([0, 0, 1, 2]))
    return home.port(network, **fields), draw.random() < 0.1


# For a difference in this part of a record, the plan must have used one of these words.
WORDS = {
    "/mtu": ["MTU"],
    "/fixed_ips": ["address"],
    "/ranges": ["subnet"],
    "/routers": ["router"],
    "/groups": ["rules", "allow"],
}


@pytest.mark.parametrize("seed", range(SEED, SEED + 6))
def test_each_server_of_a_drawn_topology_is_restored_equal_or_its_plan_has_named_the_difference(cloud, seed):
    print(f"repeat with: SEED={seed} make test-all ARGS='{__file__} -k drawn'")
    draw, (home, other) = random.Random(seed), tenants(cloud)
    other.public()
    networks, groups = draw_networks(draw, home, other), draw_groups(draw, home, other)
    for number in range(5):
        ports = [draw_port(draw, home, networks, groups) for _ in range(draw.randint(1, 3))]
        home.build(f"server-{number}", *(port for port, _ in ports))
        for port in (port for port, is_unaddressed in ports if is_unaddressed):
            home.neutron(f"ports/{port['port']}", {"port": {"fixed_ips": []}}, "PUT")
    home.back_up_to(other)
    planned, done = other.run(f"{WHOLE} --dry-run", None), other.run(WHOLE, None)
    before, after = home.records(), other.records()
    assert set(planned) == set(before)
    assert set(after) == {name for name, row in planned.items() if row["result"] == "ready"}, done
    for name, row in planned.items():
        print(name, row["result"], row["reason"], row["notes"])
        if name not in after:
            assert row["reason"].startswith(("missing: a ", "more exposed than before"))
            continue
        assert (done[name]["result"], done[name]["notes"]) == ("restored", row["notes"]), done[name]
        notes = " ".join(row["notes"])
        for record in (before[name], after[name]) if "order of its ports" in notes else ():
            record["ports"].sort(key=lambda port: port["port"]["mac_address"])
        for path, values in differences(before[name], after[name]).items():
            assert any(word in notes for part in WORDS if part in path for word in WORDS[part]), (name, path, values)
    assert all(port["device_id"] for port in other.listed("ports"))
