"""A project's *topology*: the Neutron resources that it owns or may use, and its server groups.

Backups store these records with their class and field names, so a change needs a new `details.FORMAT`. A field that
holds Neutron's value has Neutron's name. Tenants can edit a backup, so the constructors validate the IDs and addresses
that later code relies on, and raise ValueError.
"""

import re
from collections import defaultdict, deque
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
    """The fields that all resources of a topology have. `kind` names the type in messages."""

    kind: ClassVar[str]

    id: str
    name: str = ""
    description: str = ""
    tags: list[str] = []
    owner: str = ""
    """The ID of the owning project, or UNKNOWN_OWNER. It is empty for the project's own resources."""
    origin: str = ""
    """The ID of the original resource, if a restore has created or filled this resource."""
    is_unfinished: bool = False
    """Whether a restore has begun the resource, and must send further requests to complete it."""
    lost: list[str] = []
    """The names of the resource's features that a restore does not recreate."""

    def __post_init__(self) -> None:
        if not re.fullmatch(_ID, self.identity):
            raise ValueError(f"{self.identity!r:.60} is not an ID")

    @property
    def identity(self) -> str:
        """The ID of the original resource, which stays the same in each zone into which it is restored."""
        return self.origin or self.id

    @property
    def title(self) -> str:
        """The phrase that names the resource in messages, such as `shared network 'lan'`."""
        title = f"{self.kind} {self.name or self.identity!r}"
        return f"shared {title}" if self.owner else title

    def references(self) -> "list[tuple[type[Resource], str]]":
        """Return the type and ID of each resource without which this resource can't exist."""
        return []

    def marked_description(self, *, is_unfinished: bool = False) -> str:
        """Return the description with the *mark* by which later runs recognise the restored resource.

        A tag can't serve as the mark, because older releases of Neutron accept no tags in a create request.
        """
        mark = f" {RESTORED_FROM}{self.identity}"
        if is_unfinished:
            mark += f" {UNFINISHED}"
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
    """A network. `shared_with` lists the projects besides its owner that may attach ports, or `*` for all."""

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
    """An allocation pool of a subnet. It includes both of its ends."""

    start: str
    end: str

    def has(self, address: str) -> bool:
        return int(ip_address(self.start)) <= int(ip_address(address)) <= int(ip_address(self.end))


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

    def __post_init__(self) -> None:
        super().__post_init__()
        ip_network(self.cidr)
        if self.gateway_ip:
            ip_address(self.gateway_ip)
        for pool in self.allocation_pools:
            ip_address(pool.start)
            ip_address(pool.end)

    def references(self) -> list[tuple[type[Resource], str]]:
        return [(Network, self.network_id)]

    @property
    def title(self) -> str:
        return f"subnet {self.cidr}"

    @property
    def is_automatic(self) -> bool:
        """Whether Neutron derives a port's address from its MAC address."""
        return bool({self.ipv6_address_mode, self.ipv6_ra_mode} & {"slaac", "dhcpv6-stateless"})

    def overlaps(self, other: "Subnet") -> bool:
        return ip_network(self.cidr).overlaps(ip_network(other.cidr))

    def has(self, address: str) -> bool:
        """Return whether `address` is a valid IP address in the subnet's range."""
        try:
            return ip_address(address) in ip_network(self.cidr)
        except ValueError:
            return False


def ip_version(address_or_range: str) -> int:
    return 6 if ":" in address_or_range else 4


class Router(Resource, kw_only=True, frozen=True):
    """A router. `gateway` is the ID of its external network, or empty."""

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
    """A rule of a security group. None matches any value. For ICMP, the two port fields hold type and code."""

    direction: Literal["ingress", "egress"]
    ethertype: str
    protocol: str | None = None
    port_range_min: int | None = None
    port_range_max: int | None = None
    remote_ip_prefix: str | None = None
    remote_group_id: str | None = None
    description: str | None = ""
    """None if it is unknown, as when a backup omits it."""

    def __post_init__(self) -> None:
        ip_network(self.remote_ip_prefix or "::/0", strict=False)


class Group(Resource, kw_only=True, frozen=True):
    """A security group. It `is_untouched` if it is the group `default` as Neutron creates it, and no port uses it."""

    kind = "security group"

    rules: list[Rule] = []
    stateful: bool = True
    is_untouched: bool = False

    def references(self) -> list[tuple[type[Resource], str]]:
        return [(Group, rule.remote_group_id) for rule in self.rules if rule.remote_group_id]


class ServerGroup(Resource, kw_only=True, frozen=True):
    """A server group. `rank` numbers the groups with equal name and policy, since Nova has no field for a mark."""

    kind = "server group"

    policy: str
    rules: dict[str, int] = {}
    rank: int = 0
    members: list[str] = []

    @property
    def title(self) -> str:
        return f"{super().title} ({self.policy})"


class Pair(msgspec.Struct, frozen=True, order=True, omit_defaults=True):
    """An allowed address pair. An empty `mac_address` stands for the MAC address of its port."""

    ip_address: str
    mac_address: str = ""

    def with_prefix(self) -> "Pair":
        """Return the equivalent pair whose address has a prefix length, such as 10.0.0.5/32 for 10.0.0.5."""
        if "/" in self.ip_address:
            return self
        length = 32 if ip_version(self.ip_address) == 4 else 128
        return Pair(f"{self.ip_address}/{length}", self.mac_address)


class Port(Resource, kw_only=True, frozen=True):
    """A port. `device` identifies the server or other device that uses it, and is empty for a *free* port."""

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
        """Add the resource, or replace the resource that has its type and ID."""
        self._tables[type(resource)][resource.id] = resource

    def table(self, kind: type[R]) -> dict[str, R]:
        """Return the resources of one type by their IDs. The caller must not change the result."""
        return self._tables.get(kind, {})

    def all(self, kind: type[R]) -> list[R]:
        return list(self.table(kind).values())

    def dangling(self) -> set[tuple[type[Resource], str]]:
        """Return the type and ID of each resource that is referred to, but is not in the topology."""
        references = (reference for resource in self for reference in resource.references())
        return {(kind, resource_id) for kind, resource_id in references if resource_id not in self.table(kind)}

    def subnets(self, network_id: str) -> list[Subnet]:
        return [subnet for subnet in self.all(Subnet) if subnet.network_id == network_id]

    def subnet_interfaces(self, subnet_id: str) -> list[Interface]:
        return [interface for interface in self.all(Interface) if interface.subnet_id == subnet_id]

    def router_interfaces(self, router_id: str) -> list[Interface]:
        return [interface for interface in self.all(Interface) if interface.router_id == router_id]

    def routers(self, network_id: str, addresses: Iterable[str]) -> list[Router]:
        """Return the router of each interface in those subnets of the network that contain any of the addresses."""
        subnet_ids = {subnet.id for address in addresses for subnet in self.subnets(network_id) if subnet.has(address)}
        interfaces = (interface for interface in self.all(Interface) if interface.subnet_id in subnet_ids)
        return [self.table(Router)[interface.router_id] for interface in interfaces]

    def floating_ips(self, port: Port) -> list[FloatingIp]:
        return [floating for floating in self.all(FloatingIp) if floating.port_id == port.id]

    def ports_with(self, network_id: str, addresses: Iterable[str]) -> list[Port]:
        """Return the ports in the network that have any of these fixed IP addresses."""
        wanted = set(addresses)
        if not wanted:
            return []
        return [port for port in self.all(Port) if port.network_id == network_id and wanted & set(port.addresses)]

    def virtual_ports(self, port: Port) -> list[Port]:
        """Return the project's free ports that reserve an address in the allowed address pairs of `port`."""
        paired = (re.sub(r"/(32|128)$", "", pair.ip_address) for pair in port.allowed_address_pairs)
        return [holder for holder in self.ports_with(port.network_id, paired) if not (holder.device or holder.owner)]

    def part(self, roots: Iterable[Resource]) -> "Topology":
        """Return a topology of the `roots` and all resources that they need. Raises KeyError for a dangling reference.

        A router of the project comes with all its subnets, which its routes may need.
        """
        part = Topology()
        queue = deque(roots)
        while queue:
            resource = queue.popleft()
            if resource.id in part.table(type(resource)):
                continue
            part.add(resource)
            queue.extend(self.table(kind)[resource_id] for kind, resource_id in resource.references())
            if not resource.owner:
                queue.extend(self._companions(resource))
        return part

    def _companions(self, resource: Resource) -> Iterable[Resource]:
        """Return the resources that are restored together with `resource`, although it does not refer to them."""
        match resource:
            case Network():
                return self.subnets(resource.id)
            case Subnet():
                return self.subnet_interfaces(resource.id)
            case Router():
                return self.router_interfaces(resource.id)
            case Port():
                return [*self.floating_ips(resource), *self.virtual_ports(resource)]
            case ServerGroup():  # its rank depends on the other groups of its name
                return [group for group in self.all(ServerGroup) if group.name == resource.name]
        return ()
