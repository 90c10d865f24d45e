"""Ten ordinary servers with guests are restored completely, by one command, after the loss of their zone."""

from types import SimpleNamespace

import pytest

from ops.cloud.cloud import HOME, ZONES, Plan
from ops.cloud.identity import KeystoneLayout
from ops.cloud.opening import IMAGE
from tests.harness.nova.marks import NEEDS, TIMEOUT_S
from tests.nova import volumes
from tests.nova.projects import Tenant, assert_equal

pytestmark = [NEEDS, pytest.mark.timeout(2 * TIMEOUT_S), pytest.mark.release]


@pytest.fixture(scope="module", params=[KeystoneLayout.COMMON, KeystoneLayout.SEPARATE])
def plan(request):
    return Plan(request.param, volumes=True)


def add_networks(user):
    app = user.network("app", "10.1.0.0/24", router=user.router("main"))
    user.port(app, fixed_ips=[{"ip_address": "10.1.0.250"}])
    user.group("default", 22)
    return SimpleNamespace(
        app=app,
        dual=user.network("dual", "10.2.0.0/24", "fd00:2::/64"),
        storage=user.network("storage", "10.3.0.0/24", port_security_enabled=False),
        shop=user.network("shop", "10.4.0.0/24", router=user.router()),
        web=user.group("web", 443),
        till=user.group("shop", 22, 8080),
        apart=user.server_group("apart"),
    )


def add_servers(user):
    made = add_networks(user)
    user.begin("plain", made.app)
    user.begin("dual-stack", made.dual)
    user.begin("two-networks", user.port(made.app, security_groups=[made.web]), user.port(made.storage))
    user.begin("virtual-ip", user.port(made.app, allowed_address_pairs=[{"ip_address": "10.1.0.250"}]))
    user.begin("key-pair", made.app, key_name=user.key_pair("laptop"))
    user.begin("anti-affinity", made.app, group=made.apart)
    user.begin("own-network", made.shop, security_groups=[{"name": made.till}])
    server = user.build("floating", made.app, security_groups=[{"name": made.web}])
    (port,) = user.neutron(f"ports?device_id={server}")["ports"]
    user.add("floatingip", floating_network_id=user.public(), port_id=port["id"])
    return made


def add_servers_with_volumes(user, network):
    """The first is as Horizon creates it."""
    root = volumes.disk(user.image(IMAGE)["id"], source_type="image", volume_size=1, boot_index=0)
    user.build("boot-volume", network, imageRef="", block_device_mapping_v2=[root])
    volumes.attach(user, user.build("data-volume", network), volumes.filled(user, name="data"))


def test_they_are_equal_in_an_empty_project_and_in_a_prepared_one(cloud, plan):
    """Alice has nothing in the other zone. Bob's networks are prepared by hand, or by --networks-only.
    He has only the eight servers without volumes."""
    pairs = [[Tenant(cloud, zone, name) for zone in ZONES] for name in ("alice", "bob")]
    before = {}
    for home, other in pairs:
        other.public()
        made = add_servers(home)
        if home.name == "alice":
            add_servers_with_volumes(home, made.app)
        consoles = {server["name"]: home.report(server["name"]) for server in home.servers()}
        before[other] = home.records(), home.counts(), consoles
        home.back_up_to(other)
        volumes.wait_safe(home)
    assert "18 servers: 18 safe" in cloud.raftreg("server list --max-age 36h")
    alice, bob = before
    if plan.keystones is KeystoneLayout.COMMON:
        add_networks(bob)
    else:
        bob.run(f"restore --from {HOME} --networks-only")
    assert not bob.servers()
    cloud.destroy(HOME)

    for user, option in ((alice, "--create-networks"), (bob, "")):
        records, counts, consoles = before[user]
        rows = user.run(f"restore --from {HOME} --floating-ips {option}")
        assert [(row["result"], row["notes"]) for row in rows.values()] == [("restored", [])] * len(records)
        assert_equal(records, user.records())
        assert user.counts() == counts
        assert all(user.report(name).continues(console) for name, console in consoles.items())
        (pair,), (floating,) = rows["floating"]["floating_ips"], user.listed("floatingips")
        assert (pair["old"][:10], pair["new"]) == ("203.0.113.", floating["floating_ip_address"])
