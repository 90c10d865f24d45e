"""The records that Neutron's adapter returns. They declare only the fields that the commands use.

A field has its default if Neutron shows null, or lacks the extension that adds the field.
"""

from typing import ClassVar, Literal

from msgspec import Struct, field

from zonegw.servers.model.topology import Pair, Pool, Route, Rule

_ROUTER_INTERFACE_OWNERS = ("network:router_interface", "network:ha_router_replicated_interface")


class Backend(Struct, frozen=True):
    """How the zone implements its networks, as far as Neutron's agents show it. DVR is distributed routing."""

    has_ovn: bool = False
    has_dvr: bool = False


class NeutronRecord(Struct, kw_only=True):
    """An item of one of Neutron's collections. `noun` names its type in request bodies and quotas."""

    noun: ClassVar[str]

    id: str = ""


class NeutronResource(NeutronRecord, kw_only=True):
    """The fields that networks, subnets, routers, security groups, ports and floating IPs have in common."""

    project_id: str = ""
    name: str = ""
    description: str = ""
    tags: list[str] = []
    created_at: str = ""
    # Each of the following fields exists for some types only, and just its presence matters.
    qos_policy_id: object = None
    trunk_details: object = None
    extra_dhcp_opts: object = None
    dns_domain: object = None
    subnetpool_id: object = None
    segment_id: object = None
    service_types: object = None
    vlan_transparent: object = None
    flavor_id: object = None
    physical_network: object = field(name="provider:physical_network", default=None)
    numa_affinity_policy: object = None
    device_profile: object = None

    def unrestorable_features(self) -> list[str]:
        """Return the names of the optional features that the resource uses, and that a restore does not recreate."""
        features = {
            "QoS policy": self.qos_policy_id,
            "trunk": self.trunk_details,
            "DHCP options": self.extra_dhcp_opts,
            "DNS domain": self.dns_domain,
            "subnet pool": self.subnetpool_id,
            "segment": self.segment_id,
            "service types": self.service_types,
            "VLAN transparency": self.vlan_transparent,
            "flavor": self.flavor_id,
            "physical network": self.physical_network,
            "NUMA policy": self.numa_affinity_policy,
            "device profile": self.device_profile,
        }
        return [name for name, value in features.items() if value]


class NeutronNetwork(NeutronResource, kw_only=True):
    noun = "network"

    port_security_enabled: bool = True
    admin_state_up: bool = True
    mtu: int = 0
    is_external: bool = field(name="router:external", default=False)


class NeutronSubnet(NeutronResource, kw_only=True):
    noun = "subnet"

    network_id: str
    cidr: str
    gateway_ip: str | None = None
    allocation_pools: list[Pool] = []
    enable_dhcp: bool = True
    dns_nameservers: list[str] = []
    host_routes: list[Route] = []
    ipv6_address_mode: str | None = None
    ipv6_ra_mode: str | None = None


class ExternalGateway(Struct, frozen=True):
    """A router's link to an external network. `network_id` is empty if the router has no gateway."""

    network_id: str = ""
    enable_snat: bool = True


class NeutronRouter(NeutronResource, kw_only=True):
    noun = "router"

    external_gateway_info: ExternalGateway = ExternalGateway()
    external_gateways: list[ExternalGateway] = []
    admin_state_up: bool = True
    routes: list[Route] = []


class NeutronRule(NeutronRecord, kw_only=True):
    """A rule of a security group, or a template from which Neutron creates a rule in new groups."""

    noun = "security_group_rule"

    direction: Literal["ingress", "egress"]
    ethertype: str
    protocol: str | None = None
    port_range_min: int | None = None
    port_range_max: int | None = None
    remote_ip_prefix: str | None = None
    remote_group_id: str | None = None
    remote_address_group_id: str | None = None
    description: str | None = None
    used_in_default_sg: bool = True

    def to_rule(self) -> Rule:
        """Return the rule in the form that backups store, which has no field for an address group."""
        return Rule(*(getattr(self, name) for name in Rule.__struct_fields__))


class NeutronGroup(NeutronResource, kw_only=True):
    noun = "security_group"

    security_group_rules: list[NeutronRule] = []
    stateful: bool = True
    revision_number: int | None = None

    @property
    def is_unchanged(self) -> bool:
        """Whether Neutron shows that neither the group nor its rules have changed since its creation."""
        return self.revision_number is not None and self.revision_number <= 1


class FixedIp(Struct):
    subnet_id: str
    ip_address: str


class NeutronPort(NeutronResource, kw_only=True):
    noun = "port"

    network_id: str
    mac_address: str = ""
    fixed_ips: list[FixedIp] = []
    security_groups: list[str] = []
    port_security_enabled: bool = True
    allowed_address_pairs: list[Pair] = []
    vnic_type: str = field(name="binding:vnic_type", default="normal")
    admin_state_up: bool = True
    device_id: str = ""
    device_owner: str = ""

    @property
    def device(self) -> str:
        """The ID, or else the kind, of the device that uses the port. It is empty for a free port."""
        return self.device_id or self.device_owner

    @property
    def is_router_interface(self) -> bool:
        return self.device_owner.startswith(_ROUTER_INTERFACE_OWNERS)


class PortForwarding(Struct):
    internal_ip_address: str


class NeutronFloatingIp(NeutronResource, kw_only=True):
    noun = "floatingip"

    floating_network_id: str
    floating_ip_address: str = ""
    port_id: str = ""
    fixed_ip_address: str = ""
    port_forwardings: list[PortForwarding] = []


class RbacPolicy(NeutronRecord, kw_only=True):
    """A grant that lets a project use another project's network or security group."""

    noun = "rbac_policy"

    object_type: str
    object_id: str
    action: str
    target_tenant: str = ""
    target_project: str = ""

    @property
    def target(self) -> str:
        """The project that gets access, or `*` for all projects."""
        return self.target_tenant or self.target_project
