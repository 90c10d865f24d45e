"""The records of a project's resources. Backups store them, so a change needs a new `details.FORMAT`.

Fields have Neutron's names where they have its values. Tenants can edit a backup, so the constructors check all that
is parsed later, and raise ValueError.
"""

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from ipaddress import ip_address, ip_network
from typing import Any, ClassVar, Literal, NamedTuple, TypeVar

import msgspec

from zonegw.servers.model.description import RESTORED_FROM, UNFINISHED

UNKNOWN_OWNER = "unknown"
"""The owner of a resource that is not the project's own, if its real owner is not known."""
_DESCRIPTION_CHARS_MAX = 255
_ID = r"[\w:.-]{1,100}"
_MARK = re.compile(rf"(?s)(.*?) ?{RESTORED_FROM}({_ID})( {UNFINISHED})?")


class Resource(msgspec.Struct, kw_only=True, omit_defaults=True, frozen=True, tag=True):
    """`owner` is empty for the project's own. `origin` is the ID of the first resource, if a restore has created this
    one. `lost` names the features that a restore does not recreate."""

    kind: ClassVar[str]

    id: str
    name: str = ""
    description: str = ""
    tags: list[str] = []
    owner: str = ""
    origin: str = ""
    is_unfinished: bool = False
    lost: list[str] = []

    def __post_init__(self) -> None:
        if not re.fullmatch(_ID, self.identity):
            raise ValueError(f"{self.identity!r:.60} is not an ID")
        for address in filter(None, self._addresses()):
            ip_address(address)

    def _addresses(self) -> Iterable[str | None]:
        return ()

    @property
    def identity(self) -> str:
        """The same in each zone into which the resource is restored."""
        return self.origin or self.id

    @property
    def title(self) -> str:
        return f"{'shared ' * bool(self.owner)}{self.kind} {self.name or self.identity!r}"

    def references(self) -> "list[tuple[type[Resource], str]]":
        """The resources without which this one can't exist."""
        return []

    def marked_description(self, *, is_unfinished: bool = False) -> str:
        """Older releases of Neutron take no tags in a create, so the description identifies a restored resource."""
        mark = f" {RESTORED_FROM}{self.identity}{f' {UNFINISHED}' * is_unfinished}"
        return (self.description[: _DESCRIPTION_CHARS_MAX - len(mark)] + mark).lstrip()


class Mark(NamedTuple):
    """The parts of a description in Neutron: the tenant's own text, and what a restore has appended to it."""

    description: str
    origin: str = ""
    is_unfinished: bool = False


def parse_mark(description: str) -> Mark:
    """Split a result of `Resource.marked_description` into its parts. Any other description has no `origin`."""
    match = _MARK.fullmatch(description)
    return Mark(match[1], match[2], bool(match[3])) if match else Mark(description)


class Network(Resource, kw_only=True, frozen=True):
    """`shared_with` has the other projects that may attach ports, or `*`."""

    kind = "network"

    port_security_enabled: bool = True
    admin_state_up: bool = True
    mtu: int = 0
    is_external: bool = False
    shared_with: list[str] = []

    @property
    def title(self) -> str:
        return f"external network {self.name or self.id!r}" if self.is_external else super().title


class Pool(msgspec.Struct, frozen=True):
    start: str
    end: str


class Route(msgspec.Struct, frozen=True, order=True):
    destination: str
    nexthop: str


class Subnet(Resource, kw_only=True, frozen=True):
    kind = "subnet"

    network_id: str
    cidr: str
    gateway_ip: str | None = None
    allocation_pools: list[Pool] = []
    enable_dhcp: bool = True
    dns_nameservers: list[str] = []
    host_routes: list[Route] = []
    ipv6_address_mode: str | None = None
    ipv6_ra_mode: str | None = None

    def _addresses(self) -> Iterable[str | None]:
        ends = (str(ip_address(end)) for pool in self.allocation_pools for end in (pool.start, pool.end))
        return str(ip_network(self.cidr)[0]), self.gateway_ip, *ends

    def references(self) -> list[tuple[type[Resource], str]]:
        return [(Network, self.network_id)]

    @property
    def title(self) -> str:
        return f"subnet {self.cidr}"

    @property
    def is_automatic(self) -> bool:
        """Whether Neutron derives a port's address from its MAC address."""
        return bool({self.ipv6_address_mode, self.ipv6_ra_mode} & {"slaac", "dhcpv6-stateless"})

    def has(self, address: str) -> bool:
        try:
            return ip_address(address) in ip_network(self.cidr)
        except ValueError:
            return False


def family(address_or_range: str) -> int:
    return 6 if ":" in address_or_range else 4


class Router(Resource, kw_only=True, frozen=True):
    """`gateway` is the ID of an external network."""

    kind = "router"

    gateway: str = ""
    has_snat: bool = True
    admin_state_up: bool = True
    routes: list[Route] = []

    def references(self) -> list[tuple[type[Resource], str]]:
        return [(Network, self.gateway)] if self.gateway else []


class Interface(Resource, kw_only=True, frozen=True):
    """A router's address in one of the project's subnets."""

    kind = "router interface"

    router_id: str
    subnet_id: str
    address: str

    @property
    def title(self) -> str:
        return f"router interface {self.address}"

    def references(self) -> list[tuple[type[Resource], str]]:
        return [(Router, self.router_id), (Subnet, self.subnet_id)]


class Rule(msgspec.Struct, array_like=True, frozen=True):
    """None matches everything. For ICMP, the two ports are type and code."""

    direction: Literal["ingress", "egress"]
    ethertype: str
    protocol: str | None = None
    port_range_min: int | None = None
    port_range_max: int | None = None
    remote_ip_prefix: str | None = None
    remote_group_id: str | None = None
    description: str | None = ""

    def __post_init__(self) -> None:
        ip_network(self.remote_ip_prefix or "::/0", strict=False)


class Group(Resource, kw_only=True, frozen=True):
    """`is_untouched`: this is the group `default` as Neutron creates it, and no port uses it."""

    kind = "security group"

    rules: list[Rule] = []
    stateful: bool = True
    is_untouched: bool = False

    def references(self) -> list[tuple[type[Resource], str]]:
        return [(Group, rule.remote_group_id) for rule in self.rules if rule.remote_group_id]


class ServerGroup(Resource, kw_only=True, frozen=True):
    """`rank` tells groups of one name and policy apart: Nova has no field for a mark."""

    kind = "server group"

    policy: str
    rules: dict[str, int] = {}
    rank: int = 0
    members: list[str] = []

    @property
    def title(self) -> str:
        return f"{super().title} ({self.policy})"


class Pair(msgspec.Struct, frozen=True, order=True, omit_defaults=True):
    """An allowed address pair. Without a MAC address, it has that of its port."""

    ip_address: str
    mac_address: str = ""


class Port(Resource, kw_only=True, frozen=True):
    """`device` is empty for a free port."""

    kind = "port"

    network_id: str
    mac_address: str = ""
    addresses: list[str] = []
    security_groups: list[str] = []
    port_security_enabled: bool = True
    allowed_address_pairs: list[Pair] = []
    vnic_type: str = "normal"
    admin_state_up: bool = True
    device: str = ""

    def references(self) -> list[tuple[type[Resource], str]]:
        return [(Network, self.network_id), *((Group, group) for group in self.security_groups)]


class FloatingIp(Resource, kw_only=True, frozen=True):
    kind = "floating IP"

    floating_network_id: str
    floating_ip_address: str = ""
    port_id: str = ""
    fixed_ip_address: str = ""

    def references(self) -> list[tuple[type[Resource], str]]:
        return [(Network, self.floating_network_id)]


AnyResource = Network | Subnet | Router | Interface | Group | ServerGroup | Port | FloatingIp
R = TypeVar("R", bound=Resource)


class Topology:
    """The resources that one project owns or may use, by type and ID."""

    def __init__(self, resources: Iterable[Resource] = ()) -> None:
        self._tables: dict[type[Resource], dict[str, Any]] = defaultdict(dict)
        for resource in resources:
            self.add(resource)

    def __iter__(self) -> Iterator[Resource]:
        return (resource for table in self._tables.values() for resource in table.values())

    def add(self, resource: Resource) -> None:
        self._tables[type(resource)][resource.id] = resource

    def table(self, kind: type[R]) -> dict[str, R]:
        return self._tables.get(kind, {})

    def all(self, kind: type[R]) -> list[R]:
        return list(self.table(kind).values())

    def dangling(self) -> set[tuple[type[Resource], str]]:
        return {(kind, key) for resource in self for kind, key in resource.references() if key not in self.table(kind)}

    def subnets(self, network: str) -> list[Subnet]:
        return [subnet for subnet in self.all(Subnet) if subnet.network_id == network]

    def interfaces(self, subnet: str) -> list[Interface]:
        return [interface for interface in self.all(Interface) if interface.subnet_id == subnet]

    def routers(self, network: str, addresses: Iterable[str]) -> list[Router]:
        """Those in the subnets of these addresses."""
        subnets = {subnet.id for address in addresses for subnet in self.subnets(network) if subnet.has(address)}
        return [self.table(Router)[link.router_id] for link in self.all(Interface) if link.subnet_id in subnets]

    def floating_ips(self, port: Port) -> list[FloatingIp]:
        return [floating for floating in self.all(FloatingIp) if floating.port_id == port.id]

    def virtual_ports(self, port: Port) -> list[Port]:
        """The free ports that reserve an address of the port's pairs."""
        paired = {re.sub(r"/(32|128)$", "", pair.ip_address) for pair in port.allowed_address_pairs}
        free = (other for other in (self.all(Port) if paired else ()) if not (other.device or other.owner))
        return [other for other in free if other.network_id == port.network_id and paired & {*other.addresses}]

    def part(self, roots: Iterable[Resource]) -> "Topology":
        """The roots with all that they need to work. A router comes with all its subnets, which its routes may need."""
        found, waiting = Topology(), list(roots)
        for resource in waiting:
            if resource.id not in found.table(type(resource)):
                found.add(resource)
                waiting += [self.table(kind)[key] for kind, key in resource.references()]
                waiting += () if resource.owner else self._dependants(resource)
        return found

    def _dependants(self, resource: Resource) -> Iterable[Resource]:
        match resource:
            case Network():
                return self.subnets(resource.id)
            case Subnet() | Router():
                return [link for link in self.all(Interface) if resource.id in (link.subnet_id, link.router_id)]
            case Port():
                return [*self.floating_ips(resource), *self.virtual_ports(resource)]
            case ServerGroup():
                return [group for group in self.all(ServerGroup) if group.name == resource.name]
        return ()
