"""The records that Nova's adapter takes and returns. They declare only the fields that the commands use."""

from msgspec import Struct, field

from zonegw.servers.model.description import DRILL, RESTORED_FROM


class ServerFlavor(Struct):
    """The copy of a flavor that Nova keeps with a server. Memory is in MiB, and disks are in GiB."""

    name: str = field(name="original_name", default="")
    vcpus: int = 0
    ram: int = 0
    disk: int = 0
    ephemeral: int = 0
    swap: int = 0
    extra_specs: dict[str, str] = {}


class ServerImage(Struct):
    """The image from which a server was built. Nova shows its own copy of the `properties` from microversion 2.98."""

    id: str = ""
    properties: dict[str, str] | None = None


class Address(Struct):
    ip: str = field(name="addr")
    type: str = field(name="OS-EXT-IPS:type", default="fixed")
    mac: str = field(name="OS-EXT-IPS-MAC:mac_addr", default="")


class AttachedVolume(Struct):
    id: str
    delete_on_termination: bool = False


class SecurityGroupName(Struct):
    name: str = ""


class Fault(Struct):
    message: str = ""


class Server(Struct):
    """A server as Nova shows it to an administrator. `addresses` are grouped by the names of their networks."""

    id: str
    status: str
    project: str = field(name="tenant_id")
    name: str = ""
    user_id: str = ""
    created: str = ""
    updated: str = ""
    launched_at: str | None = field(name="OS-SRV-USG:launched_at", default=None)
    task: str | None = field(name="OS-EXT-STS:task_state", default=None)
    fault: Fault = field(default_factory=Fault)
    host: str | None = field(name="OS-EXT-SRV-ATTR:host", default=None)
    host_status: str | None = None
    availability_zone: str | None = field(name="OS-EXT-AZ:availability_zone", default=None)
    flavor: ServerFlavor = field(default_factory=ServerFlavor)
    _image: ServerImage | str = field(name="image", default="")
    root_device: str = field(name="OS-EXT-SRV-ATTR:root_device_name", default="")
    volumes: list[AttachedVolume] = field(name="os-extended-volumes:volumes_attached", default=[])
    addresses: dict[str, list[Address]] = {}
    security_groups: list[SecurityGroupName] = []
    tags: list[str] = []
    metadata: dict[str, str] = {}
    hostname: str | None = field(name="OS-EXT-SRV-ATTR:hostname", default=None)
    description: str | None = None
    key_name: str | None = None
    config_drive: str | bool = ""
    locked: bool = False
    locked_reason: str = ""
    trusted_image_certificates: list[str] = []
    has_user_data: str | bool = field(name="OS-EXT-SRV-ATTR:user_data", default=False)

    def __post_init__(self) -> None:
        self.has_user_data = bool(self.has_user_data)  # user data are large, and often hold secrets

    @property
    def image(self) -> ServerImage | None:
        """The server's base image, or None if it was created only with a boot volume."""
        return self._image if isinstance(self._image, ServerImage) and self._image.id else None

    @property
    def has_volumes(self) -> bool:
        return bool(self.volumes) or self.image is None

    @property
    def has_vtpm(self) -> bool:
        """Whether the flavor, or the image as far as Nova shows it, gives the server a vTPM."""
        properties = self.image.properties if self.image else None
        return bool(self.flavor.extra_specs.get("hw:tpm_version") or (properties or {}).get("hw_tpm_version"))

    @property
    def ancestors(self) -> list[str]:
        """The IDs of the servers from which this server was restored. Tenants can edit them."""
        return [tag.removeprefix(RESTORED_FROM) for tag in self.tags if tag.startswith(RESTORED_FROM)]

    @property
    def is_drill(self) -> bool:
        """Whether a drill has created the server. Such servers are deleted, so the tag alone is not enough."""
        return DRILL in self.tags and self.name.startswith(f"{DRILL}-") and not self.addresses


class VolumeAttachment(Struct):
    volume_id: str = field(name="volumeId")
    device: str = ""
    tag: str | None = None


class ComputeService(Struct):
    """The nova-compute of one host. `state` is `up` or `down`, and `status` is `enabled` or `disabled`."""

    host: str
    state: str = ""
    status: str = ""
    zone: str = ""


class Hypervisor(Struct):
    service: ComputeService
    hypervisor_type: str = ""


class ActionEvent(Struct):
    event: str = ""
    details: str = ""
    finish_time: str = ""


class Action(Struct):
    """An entry in a server's history of actions. It has a `message` only if it has failed."""

    action: str = ""
    request_id: str = ""
    message: str = ""
    events: list[ActionEvent] = []
    start_time: str = ""


class NovaKeyPair(Struct):
    """A user's key pair. In a list, it lacks `id` and `created_at`."""

    name: str
    public_key: str
    type: str = "ssh"
    id: int = 0
    created_at: str = ""


class NovaFlavor(Struct):
    """A flavor of this zone. Memory is in MiB, and the disk is in GiB."""

    id: str
    name: str
    vcpus: int
    ram: int
    disk: int
    extra_specs: dict[str, str] = {}
    is_public: bool = field(name="os-flavor-access:is_public", default=True)
    is_disabled: bool = field(name="OS-FLV-DISABLED:disabled", default=False)


class NovaServerGroup(Struct):
    """A server group. Before microversion 2.64, Nova shows `policies` in place of `policy`."""

    id: str
    name: str
    project_id: str = ""
    policy: str = ""
    policies: list[str] = []
    rules: dict[str, int] = {}
    members: list[str] = []

    def __post_init__(self) -> None:
        if self.policies:
            self.policy = self.policies[0]


class FlavorAccess(Struct):
    tenant_id: str


class Limits(Struct):
    """A project's quotas in Nova. `free` has the unused amounts of those that are limited for the whole project.

    The other limits may be infinite. They apply to one user's servers in a group, to one server, and to one user.
    """

    free: dict[tuple[str, str], int]
    group_members: float
    metadata_items: float
    key_pairs: float


class ZoneState(Struct):
    available: bool


class AvailabilityZone(Struct):
    """An availability zone of Nova."""

    name: str = field(name="zoneName")
    state: ZoneState = field(name="zoneState")


class BlockDevice(Struct, omit_defaults=True):
    """A disk of a new server. `uuid` is the ID of a volume or image."""

    uuid: str
    source_type: str
    destination_type: str
    boot_index: int
    delete_on_termination: bool
    disk_bus: str | None = None
    device_type: str | None = None
    tag: str | None = None


class NewServer(Struct, omit_defaults=True):
    """A server to create. `ports` and `group` are the IDs of its ports and of its server group."""

    name: str
    tags: list[str]
    flavor_id: str = field(name="flavorRef", default="")
    image_id: str | None = field(name="imageRef", default=None)
    block_devices: list[BlockDevice] = field(name="block_device_mapping_v2", default=[])
    ports: list[str] = []
    group: str | None = None
    metadata: dict[str, str] = {}
    hostname: str | None = None
    description: str | None = None
    key_name: str | None = None
    config_drive: bool = False
    availability_zone: str | None = None
