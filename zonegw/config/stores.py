"""[[stores]] of zonegw.toml: where this zone keeps image data, and how it reads those of other zones directly.

[[stores]]
name = "swift"
type = "swift"                          "filesystem", "rbd", "swift" or "s3"
default = true
auth = "v1"
auth_url = "https://swift.example/auth/v1.0"
user = "images:gateway"
password_file = "swift-password"        secrets are in files of their own
container = "images"

[[stores]]
zone = "fra"                            another zone's store of this name, which is read and never written
name = "default"
type = "s3"
endpoint = "https://s3.fra.example"     without access_key and secret_key_file: a public bucket
bucket = "images"

Without any entry there is one store, `default`, below `data_dir`.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, Literal

from msgspec import Meta

from raftreg.service.settings import (
    ConfigError,
    Count,
    ExistingFile,
    File,
    Parsed,
    Text,
    all_keys,
    base_of,
    parsed_text,
    read,
    read_toml,
    require,
)

# The name of the store for staged data if the store `default` is not a filesystem store.
STAGING = "staging"


def _url(text: str) -> str:
    if not text.startswith(("http://", "https://")):
        raise ValueError
    return text.rstrip("/")


StoreName = Annotated[
    str,
    Meta(
        pattern=rf"\A(?!{STAGING}\Z)[A-Za-z0-9][A-Za-z0-9_-]{{0,62}}\Z",
        description=f"1 to 63 letters, digits, '-' or '_', the first a letter or digit, and not '{STAGING}'",
    ),
]
Url = Annotated[str, parsed_text(_url), Meta(description='a URL, for example "https://HOST:PORT/PATH"')]
Container = Annotated[str, Meta(pattern=r"\A[^/]+\Z", description="a name without a slash")]
CephName = Annotated[str, Meta(pattern=r"\A[^\x00-\x1f]+\Z", description="a name")]


@dataclass(frozen=True, slots=True, kw_only=True)
class StoreConfig:
    """The settings that all types of data stores have in common."""

    name: StoreName
    """Name of the store in image locations. It can't be changed later. Clients see a store called `default` under the
    name of its zone.
    """
    zone: Text | None = None
    """The zone that owns the store, if that is not this zone."""
    default: bool = False
    """Whether the store takes image data for which the client names no store. If no entry sets it, this zone's first
    store does.
    """
    backups: bool = False
    """Whether the store takes backups (images with `image_type=backup`) for which neither the client nor a replication
    rule names a store. If no entry sets it, the default store does. Backups that Nova writes directly into Ceph stay
    there.
    """
    aliases: tuple[Text, ...] = ()
    """Further names by which clients of this zone can choose the store, such as the one that it had in Glance."""

    @property
    def key(self) -> str:
        """The name by which error messages refer to this entry, such as `stores[swift]`."""
        return f"stores[{self.name}]"

    def __post_init__(self) -> None:
        require((self.zone is None or not self.aliases, f"{self.key}: only this zone's own stores have aliases"))
        require((self.zone is None or not self.default, f"{self.key}: a store of another zone can't be the default"))
        require(
            (
                self.zone is None or not self.backups,
                f"{self.key}.backups: a store of another zone is only read; set it on one of this zone's own stores",
            )
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class DeduplicableConfig(StoreConfig):
    """The settings shared by the store types that can deduplicate: all except Ceph, whose images Nova and Cinder clone
    directly.
    """

    deduplicate: bool = False
    """Whether new images are stored as compressed chunks, so that a backup costs only what has changed."""


@dataclass(frozen=True, slots=True, kw_only=True)
class FilesystemConfig(DeduplicableConfig):
    """A data store that keeps image data as files in a directory."""

    directory: File
    """Directory for the image files."""
    max_bytes: Count | None = None
    """Maximum total size of the files; default: limits.data_store_max_bytes."""
    shared: bool = False
    """Whether all gateways of a group share this directory, by NFS for example. Otherwise they replicate its files
    among their own disks.
    """
    more_directories: tuple[File, ...] = ()
    """Further directories in which Glance has put files. They get no new data. Keep their order: image locations depend
    on it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SwiftConfig(DeduplicableConfig):
    """A data store that keeps image data in a Swift container."""

    container: Container
    """Name of the container."""
    auth: Literal["v1", "v3", "none"] = "v3"
    """How to log in: Swift's own authentication, Keystone, or not at all (a public container, which is only read)."""
    auth_url: Url = ""
    """URL of the authentication service."""
    url: Url = ""
    """Storage URL of the Swift account, if the authentication service returns none or an unsuitable one."""
    user: Text = ""
    """Name of the user that logs in to Swift."""
    password_file: ExistingFile | None = None
    """File with the Swift user's password."""
    project: Text = ""
    """Keystone project to which the Swift user logs in."""
    user_domain: Text = "Default"
    """Keystone domain of the user."""
    project_domain: Text = "Default"
    """Keystone domain of the project."""
    region: Text | None = None
    """Region of Swift's endpoint in Keystone's service catalogue."""
    interface: Text = "public"
    """Interface of Swift's endpoint in Keystone's service catalogue."""
    ca_file: ExistingFile | None = None
    """CA certificates for verifying Swift's TLS certificate; default: those of the system."""

    def __post_init__(self) -> None:
        StoreConfig.__post_init__(self)
        login = ("auth_url", "user", "password_file")
        needed = {"v1": login, "v3": (*login, "project"), "none": ("url",)}[self.auth]
        require(
            *(
                (bool(getattr(self, name)), f'{self.key}.{name} is missing, which auth = "{self.auth}" needs')
                for name in needed
            ),
            (
                self.auth != "none" or self.zone is not None,
                f'{self.key}: auth = "none" reads a public container, but this zone writes to its own stores',
            ),
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class S3Config(DeduplicableConfig):
    """A data store that keeps image data in a bucket of S3 or a compatible service."""

    endpoint: Url
    """URL of the S3 service."""
    bucket: Text
    """Name of the bucket."""
    region: Text = "us-east-1"
    """Region of the bucket."""
    access_key: Text = ""
    """ID of the access key. Without it the bucket is public, and only read."""
    secret_key_file: ExistingFile | None = None
    """File with the secret access key."""
    virtual_hosted: bool = False
    """Whether the host name of `endpoint` contains the bucket."""
    ca_file: ExistingFile | None = None
    """CA certificates for verifying the S3 service's TLS certificate; default: those of the system."""

    def __post_init__(self) -> None:
        StoreConfig.__post_init__(self)
        require(
            (
                bool(self.access_key) == (self.secret_key_file is not None),
                f"{self.key}: access_key and secret_key_file must be set together",
            ),
            (
                bool(self.access_key) or self.zone is not None,
                f"{self.key}: access_key and secret_key_file are missing: this zone writes to its own stores",
            ),
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class RbdConfig(StoreConfig):
    """A data store that keeps image data in a Ceph pool. It needs the package librbd1."""

    pool: CephName = "images"
    """Name of the pool. Glance's images may be in it too."""
    user: CephName = "glance"
    """Ceph user: `glance` means `client.glance`."""
    ceph_conf: ExistingFile = Path("/etc/ceph/ceph.conf")
    """Ceph's configuration, with the addresses of the monitors; default: /etc/ceph/ceph.conf."""
    keyring_file: ExistingFile | None = None
    """Keyring of the user; default: where Ceph looks for it, such as /etc/ceph/ceph.client.USER.keyring."""

    def __post_init__(self) -> None:
        StoreConfig.__post_init__(self)
        require((not self.user.startswith("client."), f'{self.key}.user: write {self.user!r} without "client."'))


TYPES: dict[str, type[StoreConfig]] = {
    "filesystem": FilesystemConfig,
    "swift": SwiftConfig,
    "s3": S3Config,
    "rbd": RbdConfig,
}


def _stores(tables: Any, key: str, base: Path) -> tuple[StoreConfig, ...]:
    if not isinstance(tables, list) or not all(isinstance(table, Mapping) for table in tables):
        raise ConfigError(f"{key}: write each store as a table [[{key}]]")
    stores: list[StoreConfig] = []
    problems: list[str] = []
    for table in tables:
        try:
            stores.append(_store(table, f"{key}[{table.get('name')}]", base))
        except ConfigError as error:
            problems += error.problems
    if problems:
        raise ConfigError(*problems)
    names = [(store.zone, store.name) for store in stores]
    defaults = [store.name for store in stores if store.default]
    for_backups = [store.name for store in stores if store.backups]
    aliases = [alias for store in stores for alias in set(store.aliases)]
    require(
        *((aliases.count(alias) == 1, f"{key} has two entries with the alias {alias!r}") for alias in set(aliases)),
        *(
            (names.count((zone, name)) == 1, f"{key} has two entries with the name {name!r}")
            for zone, name in dict.fromkeys(names)
        ),
        (len(defaults) <= 1, f"{key}: {' and '.join(defaults)} both have default = true"),
        (len(for_backups) <= 1, f"{key}: {' and '.join(for_backups)} have backups = true; keep it in only one entry"),
    )
    return tuple(stores)


def default_store(stores: tuple[StoreConfig, ...]) -> StoreConfig | None:
    """Return the entry of this zone's default store, or None if no entry belongs to this zone."""
    own = [store for store in stores if store.zone is None]
    return next((store for store in own if store.default), own[0]) if own else None


def stores_in(file: Path) -> tuple[StoreConfig, ...]:
    """Read only the [[stores]] entries of a configuration file, whose other settings may be missing. Raises
    ConfigError.
    """
    return _stores(read_toml(file).get("stores", []), "stores", base_of(file))


def _store(table: Mapping[str, Any], key: str, base: Path) -> StoreConfig:
    kind = table.get("type")
    if not isinstance(kind, str) or kind not in TYPES:
        raise ConfigError(f"{key}.type must be one of {', '.join(TYPES)}, not {kind!r}")
    return read(TYPES[kind], {name: value for name, value in table.items() if name != "type"}, base, key)


_KEYS = ("type", *(key for kind in TYPES.values() for key in all_keys(kind)))
Stores = Annotated[tuple[StoreConfig, ...], Parsed(_stores, _KEYS), Meta(description="a list of tables")]
