"""The records that Cinder's adapter takes and returns. They declare only the fields that the commands use."""

from msgspec import Struct, field

# Cinder adds these facts about a volume's source image to its image metadata.
_SOURCE_FIELDS = {
    "checksum",
    "container_format",
    "disk_format",
    "image_id",
    "image_name",
    "min_disk",
    "min_ram",
    "size",
}


class Attachment(Struct):
    server_id: str = ""
    device: str = ""


class CinderVolume(Struct):
    """A volume as Cinder shows it to an administrator. `size` is in GiB, and `host` is `HOST@BACKEND#POOL`."""

    id: str
    status: str
    size: int = 0
    name: str | None = None
    description: str | None = None
    project: str = field(name="os-vol-tenant-attr:tenant_id", default="")
    user_id: str = ""
    created_at: str = ""
    updated_at: str = ""
    host: str = field(name="os-vol-host-attr:host", default="")
    availability_zone: str = ""
    volume_type: str = ""
    snapshot_id: str | None = None
    source_volid: str | None = None
    bootable: bool = False
    multiattach: bool = False
    encrypted: bool = False
    encryption_key_id: str | None = None
    attachments: list[Attachment] = []
    metadata: dict[str, str] = {}
    image_metadata: dict[str, str | int] = field(name="volume_image_metadata", default={})

    @property
    def is_in_use(self) -> bool:
        """Whether a server has the volume. Cinder lists no attachment for a shelved server."""
        return bool(self.attachments) or self.status == "reserved"

    @property
    def is_read_only(self) -> bool:
        return self.metadata.get("readonly") == "True"

    @property
    def image_id(self) -> str:
        """The ID of the image from which the volume was created, or an empty string. Tenants can edit it."""
        return str(self.image_metadata.get("image_id", ""))

    @property
    def image_properties(self) -> dict[str, str]:
        """The image metadata that an upload of the volume would inherit."""
        return {key: str(value) for key, value in self.image_metadata.items() if key not in _SOURCE_FIELDS}


class NewVolume(Struct, omit_defaults=True):
    """A volume to create, empty or from an image. `size` is in GiB."""

    size: int
    metadata: dict[str, str]
    image_id: str | None = field(name="imageRef", default=None)
    name: str | None = None
    description: str | None = None
    volume_type: str | None = None
    availability_zone: str | None = None


class ListedAttachment(Struct):
    """An entry in Cinder's list of attachments, which also has reservations."""

    id: str
    volume_id: str
    status: str = ""
    server_id: str = field(name="instance", default="")


class VolumeType(Struct):
    id: str
    name: str
    is_public: bool = True
    extra_specs: dict[str, str] = {}

    @property
    def allows_multiattach(self) -> bool:
        return self.extra_specs.get("multiattach") == "<is> True"

    def allows_pool(self, pool: "Pool") -> bool:
        """Return whether the pool has the type's `volume_backend_name`, if the type names one in a single word.

        Expressions and other extra specs are not evaluated. Cinder can filter its list of pools by type, but that
        request fails in its default capacity filter.
        """
        specs = self.extra_specs
        name = specs.get("volume_backend_name") or specs.get("capabilities:volume_backend_name", "")
        return len(name.split()) != 1 or name == pool.capabilities.get("volume_backend_name")

    def allows_zone(self, availability_zone: str) -> bool:
        zones = self.extra_specs.get("RESKEY:availability_zones")
        return zones is None or availability_zone in map(str.strip, zones.split(","))


class TypeAccess(Struct):
    project_id: str


class Snapshot(Struct):
    id: str
    status: str
    volume_id: str = ""
    name: str | None = None
    created_at: str = ""
    updated_at: str = ""
    metadata: dict[str, str] = {}


class Message(Struct):
    """Cinder's explanation of an asynchronous failure."""

    user_message: str = ""
    event_id: str = ""
    request_id: str = ""

    @property
    def is_lack_of_conversion_space(self) -> bool:
        return self.event_id.endswith("_007")  # Cinder's NOT_ENOUGH_SPACE_FOR_IMAGE


class QuotaUsage(Struct):
    """One quota of a project. A negative `limit` means that there is none."""

    limit: int
    in_use: int = 0
    reserved: int = 0


class VolumeService(Struct):
    """The cinder-volume of a `HOST@BACKEND`. `state` is `up` or `down`, and `status` is `enabled` or `disabled`."""

    host: str
    state: str = ""
    status: str = ""
    zone: str = ""
    cluster: str | None = None

    @property
    def is_working(self) -> bool:
        return self.state == "up" and self.status == "enabled"


class Pool(Struct):
    """A pool of a backend. Its `name` is `HOST@BACKEND#POOL`."""

    name: str
    capabilities: dict[str, object] = {}

    @property
    def protocol(self) -> str:
        return str(self.capabilities.get("storage_protocol", ""))

    @property
    def has_nfs_snapshots(self) -> bool:
        """Whether snapshots may work as in the generic NFS driver. NetApp clones the file, except on a FlexGroup."""
        is_flexgroup = self.capabilities.get("netapp_is_flexgroup") == "true"
        clones_files = self.capabilities.get("vendor_name") == "NetApp" and not is_flexgroup
        return "nfs" in self.protocol.lower() and not clones_files
