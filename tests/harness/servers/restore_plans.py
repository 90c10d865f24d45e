"""Plans the restore of an example server: its flavor, networks and volumes."""

from msgspec.structs import replace

from tests.harness.servers.examples import ID, backup, nova_server
from zonegw.servers.adapters.neutron_records import Backend
from zonegw.servers.adapters.nova_records import NovaFlavor
from zonegw.servers.backup.server_settings import details_of
from zonegw.servers.jobs import Outcome
from zonegw.servers.model.backups import Series
from zonegw.servers.model.description import Flavor
from zonegw.servers.model.topology import (
    FloatingIp,
    Group,
    Interface,
    Network,
    Pool,
    Port,
    Router,
    Rule,
    ServerGroup,
    Subnet,
    Topology,
)
from zonegw.servers.restore.matching import Matcher, Offer
from zonegw.servers.restore.options import NameMap, RestoreOptions
from zonegw.servers.restore.point_selection import add_volumes, choose_point

FLAVOR = Flavor("m1.small", 1, 2048, 20)
PUBLIC = Network(id="public", name="public", owner="admin", is_external=True)
PORT = Port(id="port", network_id="net", mac_address="fa:16:3e:00:00:01", addresses=["192.168.1.77"], device=ID)
SOURCE = [
    PUBLIC,
    Network(id="net", name="private"),
    Subnet(id="subnet", network_id="net", cidr="192.168.1.0/24", allocation_pools=[Pool("192.168.1.2", "192.168.1.9")]),
    Router(id="router", gateway="public"),
    Interface(id="link", router_id="router", subnet_id="subnet", address="192.168.1.1"),
    Group(id="www", name="www", rules=[Rule("ingress", "IPv4", "tcp", 80, 80, None, "www")]),
    Group(id="unused", name="unused", rules=[Rule("ingress", "IPv4", remote_ip_prefix="10.0.0.0/8")]),
    ServerGroup(id="apart", name="apart", policy="anti-affinity", members=[ID]),
    replace(PORT, security_groups=["www"]),
    FloatingIp(id="ip", floating_network_id="public", port_id="port", fixed_ip_address="192.168.1.77"),
]
DETAILS = details_of(nova_server(), Topology(SOURCE))


def flavor(name, ram=2048, disk=20, **more):
    return NovaFlavor(f"id of {name}", name, 1, ram, disk, **more)


def matched(target, details=DETAILS, hosts=1, pairs=None, **backend):
    """Match a server's `details` against the resources of the `target` zone, as a restore does."""
    offer = Offer([flavor("m1.small", extra_specs={})], target, hosts, pairs or {}, bool, backend=Backend(**backend))
    matcher = Matcher(offer, NameMap(), [], [])
    return matcher.match_details(backup(), FLAVOR, details, None, floating=True)


def planned(backups, **options):
    """Return the plan for restoring the example server from `backups`, which are ordered oldest first."""
    plan = choose_point(Series("demo", ID, backups[::-1]), RestoreOptions("fra", **options), bool, Outcome(ID, "", ""))
    add_volumes(plan, dict)
    return plan
