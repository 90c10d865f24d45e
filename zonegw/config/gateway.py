"""A gateway's configuration file, `zonegw.toml`. `raftreg.service.settings` explains how these declarations are
parsed.
"""

from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Annotated, Any, Literal

from msgspec import Meta

from raftreg.service.handwritten_files import check_value, require_plain
from raftreg.service.human_values import keystone_form
from raftreg.service.logs import LogRules
from raftreg.service.mistakes import ConfigError, warn
from raftreg.service.printing import printable
from raftreg.service.project_ids import admitted_ids, respelled
from raftreg.service.settings import (
    NO_KEY,
    ExistingFile,
    File,
    Key,
    OptionalFile,
    Parsed,
    Text,
    base_of,
    in_toml,
    is_loopback,
    path_of,
    read,
    read_toml,
    require,
    to_toml,
)
from zonegw.access.certificate_map import CertificateMap
from zonegw.access.policy import Policy
from zonegw.access.project_map import ProjectMap
from zonegw.access.property_protection import OPERATIONS, PropertyProtections
from zonegw.config.cache import CacheRules
from zonegw.config.cors import CorsRules
from zonegw.config.deletion import DeletionRules
from zonegw.config.group import Address, GroupRules
from zonegw.config.group import Name as Name
from zonegw.config.imports import ImportRules, Network
from zonegw.config.inspection import InspectionRules
from zonegw.config.key_manager import KeyManagerConfig
from zonegw.config.keystone import KeystoneAuth
from zonegw.config.limits import DISK_KEYS, Limits
from zonegw.config.notifications import NotificationRules
from zonegw.config.quotas import QuotaRules
from zonegw.config.scrub import ScrubRules
from zonegw.config.stores import RbdConfig, StoreName, Stores, default_store
from zonegw.config.tenants import query_bytes

# The registry refuses project IDs that are longer.
Project = Annotated[str, Meta(min_length=1, max_length=255, description="a project ID of 1 to 255 characters")]
_FIND_ID = "`openstack project show NAME -f value -c id` prints it"
Format = Annotated[str, Meta(pattern=r"\A[!-~]{1,64}\Z", description="the name of a format, without spaces")]
Endpoint = Annotated[str, Meta(pattern="://", description='a URL, for example "https://HOST:PORT"')]
_HOST = r"(?:[\w-]{1,63}\.)*[\w-]{1,63}\.?|\[[0-9A-Fa-f:.]+\]"
INTERZONE_URL = re.compile(rf"https://(?:{_HOST})(?::\d{{1,5}})?/?", re.ASCII)
"""The allowed form of a gateway's URL for other zones: `https://HOST:PORT`.

If another scheme, a user, a path or a query were allowed, one zone could make all other gateways send requests of its
choice, even without TLS.
"""


def _policy(value: Any, _key: str, base: Path) -> Policy:
    if not isinstance(value, Mapping):
        raise ValueError
    rules = dict(value)
    file = rules.pop("file", None)
    listed = rules.pop("dirs", None)
    try:
        file = None if file is None else path_of(str(file), "policy.file", base)
        if not isinstance(listed, list | None):
            raise ValueError
        directories = None if listed is None else [path_of(directory, "policy.dirs", base) for directory in listed]
    except ValueError:
        raise ConfigError("policy.file must be a path, and policy.dirs a list of paths") from None
    enforce_new_defaults = rules.pop("enforce_new_defaults", True)
    if not isinstance(enforce_new_defaults, bool):
        raise ConfigError("policy.enforce_new_defaults must be true or false, without quotes")
    return Policy(rules, file, directories, enforce_new_defaults=enforce_new_defaults)


def _warn_of_unused_policy(policy: Policy, base: Path) -> None:
    """Warn if `policy.yaml` or `policy.d` is beside the configuration but not used. Glance would read them
    automatically.
    """
    if policy.file is None and os.path.exists(base / "policy.yaml"):
        warn(f'policy: {base / "policy.yaml"} is not used; to use it, write file = "policy.yaml" in [policy]')
    if os.path.isdir(base / "policy.d") and (base / "policy.d").resolve() not in map(Path.resolve, policy.directories):
        warn(f'policy: {base / "policy.d"} is not used; to use it, write dirs = ["policy.d"] in [policy]')


def _public_url(value: Any, key: str, _base: Path) -> str:
    if not isinstance(value, str):
        raise ValueError
    require_plain(key, value)
    check_value(key, value)
    url = value.strip()
    if version := re.search(r"(?<!/)/v[12](\.\d+)?/*$", url):
        url = url[: version.start()]
        warn(f"{key}: {value!r} is read as {url!r}; write that, since links add the version")
    if url and not re.fullmatch(r"(?i)https?://[^/\s?#]+[^\s?#]*", url):
        place = re.sub(r"(?i)^(\w*:/+|(https?)?//)|[\s?#].*", "", url) or "HOST"
        warn(f'{key}: {value!r} is not a URL and is ignored; did you mean "https://{place}"?')
        return ""
    return url


def _protections(rows: Any, _key: str, _base: Path) -> PropertyProtections:
    return PropertyProtections(rows)


@dataclass(frozen=True, slots=True)
class Tls:
    """The PEM files for this gateway's mutual TLS with the registry and other zones."""

    ca: ExistingFile
    """Certificate of the cluster's certificate authority."""
    cert: ExistingFile
    """Certificate of this gateway: CN is its name, OU is "gateway", O is the zone."""
    key: ExistingFile
    """Private key of the certificate."""


@dataclass(frozen=True)
class Auth:
    """Settings for authenticating the clients of the Images API."""

    methods: tuple[Literal["tokens", "keystone", "none"], ...] = ("tokens",)
    """Enabled authentication methods. Static tokens are tried first, then Keystone, whatever their order here. "none"
    makes every remaining client an administrator.
    """
    tokens_file: OptionalFile = None
    """File with the hashes of the static tokens, written by `zonegw token create`."""
    keystone: KeystoneAuth | None = None
    """Settings for validating clients' tokens with Keystone."""
    none_project: str = "admin"
    """Project of the clients that the authentication method "none" admits."""
    allow_none_off_loopback: bool = False
    """Whether the authentication method "none" is allowed even though other machines can connect."""
    projects: dict[str, Project] = field(default_factory=dict)
    """Map from each local project ID to that project's ID in the catalogue, for a zone that has its own Keystone."""
    respelled: dict[str, str] = field(default_factory=dict, metadata=NO_KEY)
    """A map from the mistyped catalogue IDs in `projects`, such as upper-case ones, to their normalized form.

    A stored image may have such an ID as it was typed. It then gets the normalized ID.
    """

    def __post_init__(self) -> None:
        pairs = [
            (self._normalize_id(local, local), self._normalize_id(local, shared))
            for local, shared in self.projects.items()
        ]
        ids = Counter(project for pair in pairs for project in set(pair))
        twice = sorted(project for project, count in ids.items() if count > 1)
        require((not twice, f"auth.projects names {', '.join(twice[:5])} twice: each ID can be in one line only"))
        for typed, (_, shared) in zip(self.projects.values(), pairs, strict=True):
            if typed != shared:
                self.respelled[typed] = shared
        object.__setattr__(self, "projects", dict(pairs))
        if meant := respelled(self.none_project):  # images may have this owner already
            warn(f"auth.none_project: {self.none_project!r} is taken literally; did you mean {meant}?")

    def _normalize_id(self, line: str, typed: str) -> str:
        """Normalize a project ID that the operator typed in the entry `line` of [auth.projects], and warn if it doesn't
        have Keystone's format.
        """
        key = f"auth.projects.{printable(line)}"
        meant = keystone_form(typed)
        if meant is None:
            warn(f"{key}: {typed!r} does not have the format of a Keystone ID; {_FIND_ID}")
        elif "-" in typed:  # it may be a real ID, and a change of owners can't be undone
            warn(f"{key}: {typed!r} does not have the format of a Keystone ID; did you mean {meant}?")
        elif meant != typed:
            warn(f"{key}: {typed!r} is read as {meant}; write that")
            return meant
        return typed

    @cached_property
    def project_map(self) -> ProjectMap:
        return ProjectMap(self.projects)


@dataclass(frozen=True, slots=True)
class Config:
    """The validated settings of a gateway, from zonegw.toml."""

    zone: Name
    """The zone that this gateway serves."""
    gateway: Name
    """Name of this gateway at the registry. The gateways of a group share one name, and its certificate."""
    data_dir: File
    """Directory of the metadata and, without [[stores]], of the image data."""
    listen: Annotated[Address, Key("images.listen")]
    """Address of the Images API."""
    endpoints: Annotated[tuple[Endpoint, ...], Key("registry.endpoints")]
    """API URLs of the registry's peers."""
    tenants: Annotated[tuple[Project, ...], Key("registry.tenants")] = ()
    """Projects whose images the catalogue holds, in addition to the images that everyone sees. Empty: all images,
    unless `learn_tenants` is set. A UUID with dashes or capitals also stands for Keystone's form of it.
    """
    public_url: Annotated[str | None, Parsed(_public_url), Key("images.public_url")] = None
    """Base URL of the Images API for links in responses; default: the URL that the client used."""
    interzone_listen: Annotated[Address | None, Key("interzone.listen")] = None
    """Address at which gateways of other zones fetch image data."""
    advertise: Annotated[Text | None, Key("interzone.advertise")] = None
    """URL at which other zones reach `interzone.listen`."""
    monitoring_listen: Annotated[Address | None, Key("monitoring.listen")] = None
    """Address at which /metrics, /livez, /readyz and the status are served in plain HTTP and without a token. Let only
    monitoring reach it."""
    tls: Tls | None = None
    """Certificate of this gateway, for the registry and other zones."""
    auth: Auth = field(default_factory=Auth)
    """Settings for authenticating clients."""
    policy: Annotated[
        Policy, Parsed(_policy, ("file", "dirs", "enforce_new_defaults")), Meta(description="a table [policy]")
    ] = field(default_factory=Policy)
    """Policy rules by action. They override Glance's default rules and those in policy files. `file` is an existing
    `policy.yaml`, and `dirs` lists directories with further policy files; default: `policy.d` beside `file`. With
    `enforce_new_defaults = false`, as in Glance, most default rules ask for neither the role `reader` nor `member`.
    """
    protections: Annotated[
        PropertyProtections,
        Parsed(_protections, ("pattern", *OPERATIONS)),
        Key("property_protections"),
        Meta(description="a list of tables"),
    ] = field(default_factory=PropertyProtections)
    """Which roles may create, read, update and delete custom properties. Each table has a `pattern` for their names,
    and the lists `create`, `read`, `update` and `delete`."""
    imports: Annotated[ImportRules, Key("import")] = field(default_factory=ImportRules)
    """Settings for Glance's interoperable image import."""
    cache: CacheRules = field(default_factory=CacheRules)
    """Settings of the cache for other zones' image data."""
    cors: CorsRules = field(default_factory=CorsRules)
    """Web pages that may use the Images API from a browser."""
    deletion: DeletionRules = field(default_factory=DeletionRules)
    """Settings for retaining the data of deleted images."""
    scrub: ScrubRules = field(default_factory=ScrubRules)
    """Settings of the scrub, which detects corrupt image data."""
    inspection: InspectionRules = field(default_factory=InspectionRules)
    """Settings for checking the format and safety of uploaded image data."""
    quotas: QuotaRules = field(default_factory=QuotaRules)
    """Limits on the number and size of each project's images."""
    stores: Stores = ()
    """This zone's data stores, and other zones' stores that it reads directly; default: files below `data_dir`."""
    abandoned_stores: tuple[StoreName, ...] = ()
    """Data stores whose data the operator has abandoned: `zonegw config check` allows their entries to be removed or
    changed.
    """
    trusted_proxies: Annotated[tuple[Network, ...], Key("images.trusted_proxies")] = ()
    """Networks of the proxies and load balancers whose Forwarded and X-Forwarded-* headers are trusted. The protocol,
    host and prefix in these headers are used for URLs in responses. The client address in them is used for logs, for
    fair queueing of token checks, and to recognize clients on this machine.
    """
    show_locations: Annotated[bool, Key("images.show_locations")] = False
    """Whether images show where their data are (`locations`, `direct_url`) to clients whose policy allows it.
    Regardless of this setting, services see the locations in this zone's Ceph of active images that they may download.
    """
    v1: Annotated[bool, Key("images.v1")] = True
    """Whether the Images API v1 is served as well."""
    limits: Limits = field(default_factory=Limits)
    """Limits of queues and sizes, and timeouts."""
    group: GroupRules | None = None
    """High availability: settings for a group of gateways in one zone."""
    log: LogRules = field(default_factory=LogRules)
    """Settings for the gateway's log."""
    stale_reads: Annotated[bool, Key("images.stale_reads")] = False
    """Whether a gateway that can't reach a majority of its group still serves public images and a client's own by
    their ID, so that servers can boot. It serves no lists then, and does not know of later changes, such as deletes.
    """
    disk_formats: Annotated[tuple[Format, ...], Key("images.disk_formats")] = ()
    """Disk formats that clients may give to images in this zone; empty: Glance's standard formats."""
    container_formats: Annotated[tuple[Format, ...], Key("images.container_formats")] = ()
    """Container formats that clients may give to images in this zone; empty: Glance's standard formats."""
    notifications: NotificationRules | None = None
    """Settings for sending Glance's notifications to RabbitMQ, for billing and other consumers."""
    list_new: Annotated[Literal["everywhere", "here"], Key("images.list_new")] = "everywhere"
    """Which zones list the images that are created in this zone. All zones find them by ID."""
    tls_cert: Annotated[ExistingFile | None, Key("images.tls_cert")] = None
    """PEM file with a certificate and its chain. With it, the Images API speaks HTTPS only. SIGHUP reads it again."""
    tls_key: Annotated[ExistingFile | None, Key("images.tls_key")] = None
    """Private key of `tls_cert`, unless that file contains the key too."""
    proxy_cert: Annotated[ExistingFile | None, Key("images.proxy_cert")] = None
    """PEM file with the certificate that a proxy presents to clients, followed by those of its issuers. The gateway
    only watches when they expire, so leave out the key. It notices a new file by itself."""
    learn_tenants: Annotated[bool, Key("registry.learn_tenants")] = False
    """Whether the catalogue fetches a project's images only when a request here first needs them, which suits small
    zones. Images that everyone sees, and this zone's own, are always held. The projects in `tenants` are fetched in
    advance.
    """
    hold_public: Annotated[
        bool | Literal["if-new"], Key("images.hold_public"), Meta(description='true, false or "if-new"')
    ] = False
    """Copy the public images of other zones into the default store, so that they boot during a partition. The copies
    count for no quota, and give up their space to uploads. A [cache.prefetch] for public images takes precedence.
    "if-new" means true, unless the zone's database was created by a release that lacked this setting."""
    key_manager: KeyManagerConfig | None = None
    """The zone's Barbican. With it, the gateway verifies signatures, and deletes encryption keys with their images."""

    @property
    def projects(self) -> ProjectMap:
        return self.auth.project_map

    @property
    def certificate_ids(self) -> CertificateMap:
        return CertificateMap(self.key_manager.certificates if self.key_manager else {})

    @property
    def own_stores(self) -> list[str]:
        """The names of the stores that accept this zone's data."""
        return [store.name for store in self.stores if store.zone is None] or ["default"]

    @property
    def scheme(self) -> str:
        """The URL scheme of the Images API: "https" if it has a certificate, otherwise "http"."""
        return "https" if self.tls_cert else "http"

    def __post_init__(self) -> None:
        auth = self.auth
        tenants = admitted_ids("registry.tenants", self.tenants, fits=self._fit_into_request)
        object.__setattr__(self, "tenants", tuple(tenants))
        is_https = any(endpoint.startswith("https:") for endpoint in self.endpoints)
        own_stores = self.own_stores
        for project in (keystone_form(typed) or typed for typed in self.quotas.projects):
            if (local := self.projects.outward(project)) != project:
                warn(f"quotas.projects.{project} has no effect: write the project's ID in this zone, {local}")
            elif auth.methods == ("keystone",) and keystone_form(project) is None:
                warn(f"quotas.projects.{printable(project)} does not have the format of a Keystone ID; {_FIND_ID}")
        require(
            (
                self.prefetch_store in (None, *own_stores),
                f"cache.prefetch.store must be one of this zone's stores ({', '.join(own_stores)}), "
                f"not {self.prefetch_store!r}",
            ),
            (bool(self.endpoints), 'registry.endpoints must be a list of URLs, for example ["https://HOST:PORT"]'),
            (
                self.group is None or self.group.api_listen is not None,
                'group.api_listen is missing: write "HOST:PORT", or start a witness with --witness',
            ),
            (
                not self.disk_formats or self.imports.convert_to in (None, *self.disk_formats),
                f'import.convert_to is "{self.imports.convert_to}": add that to images.disk_formats',
            ),
            (self.tls_cert is not None or self.tls_key is None, "images.tls_key needs images.tls_cert"),
            (bool(auth.methods), 'auth.methods must be a list of "tokens", "keystone" and "none", not []'),
            (
                "none" not in auth.methods or auth.allow_none_off_loopback or is_loopback(self.listen[0]),
                'auth.methods contains "none" but images.listen is not a loopback address, so every client would be an '
                "administrator; listen on 127.0.0.1, use tokens, or set auth.allow_none_off_loopback = true",
            ),
            (
                "tokens" not in auth.methods or auth.tokens_file is not None,
                'auth.methods contains "tokens": set auth.tokens_file (made by `zonegw token create`)',
            ),
            (
                ("keystone" in auth.methods) == (auth.keystone is not None),
                'for Keystone, auth.methods must contain "keystone" and there must be a table [auth.keystone]',
            ),
            (
                not self.quotas.keystone or (auth.keystone is not None and bool(auth.keystone.user)),
                "quotas.keystone needs [auth.keystone] with a user: only users can have a role for the whole system",
            ),
            (
                self.key_manager is None or auth.keystone is not None,
                "key_manager needs [auth.keystone]: the gateway uses Barbican with its clients' Keystone tokens",
            ),
            (
                self.tls is not None or not (self.interzone_listen or is_https),
                "https endpoints and interzone.listen need [tls] with ca, cert and key",
            ),
            (
                self.interzone_listen is None or bool(self.advertise),
                'interzone.advertise is missing: write the URL at which other zones reach it, "https://HOST:PORT"',
            ),
            (
                not self.advertise or INTERZONE_URL.fullmatch(self.advertise) is not None,
                f'interzone.advertise must be "https://HOST:PORT", not {self.advertise!r}: other zones use '
                "no other URL",
            ),
            (
                self.interzone_listen is not None or not self.advertise,
                'interzone.listen is missing: write the local address for interzone.advertise, "HOST:PORT"',
            ),
            (
                all(store.zone != self.zone for store in self.stores),
                f"stores: remove the key `zone` from the entries of this zone's own stores (zone {self.zone})",
            ),
            (
                self._fit_into_request(tenants),
                f"registry.tenants names {len(set(tenants))} projects, more than limits.tenants_max or "
                "limits.tenants_query_max_bytes allow: leave it out, so that the catalogue holds all images",
            ),
        )

    def _fit_into_request(self, tenants: list[str]) -> bool:
        """Return whether one request to the registry can name all these projects."""
        distinct = frozenset(tenants)
        return len(distinct) <= self.limits.tenants_max and query_bytes(distinct) <= self.limits.tenants_query_max_bytes

    @property
    def prefetch_store(self) -> str | None:
        """The name of the data store that receives the images of [cache.prefetch]; None without that table, or if they
        go into the cache. A default store in Ceph is chosen automatically, because Ceph can't clone from the cache.
        """
        rules = self.cache.prefetch
        if rules is None:
            return None
        if rules.store is not None:
            return rules.store
        default = default_store(self.stores)
        return default.name if isinstance(default, RbdConfig) else None


@dataclass(frozen=True, slots=True)
class WitnessConfig:
    """The settings of a witness: a peer of a gateway group that votes, but serves no clients."""

    data_dir: File
    """Directory of the group's log and metadata."""
    group: GroupRules
    """The witness's [group] table, which must have `directory` and `raft_listen`."""
    monitoring_listen: Annotated[Address | None, Key("monitoring.listen")] = None
    """Address at which /metrics, /livez and /readyz are served in plain HTTP and without a token."""
    limits: Limits = field(default_factory=Limits)
    """Limits of queues and sizes, and timeouts."""
    log: LogRules = field(default_factory=LogRules)
    """Settings for the witness's log."""


def load_witness(path: Path) -> WitnessConfig:
    """Read and validate a witness's configuration file. Raises ConfigError.

    The file may be a copy of a gateway's, because tables that a witness doesn't use are ignored.
    """
    used = ("data_dir", "group", "monitoring", "limits", "log")
    raw = {key: value for key, value in read_toml(path).items() if key in used}
    with in_toml(path):
        base = base_of(path)
        return read(WitnessConfig, DISK_KEYS.completed(Limits(), raw, base), base)


def load(path: Path) -> Config:
    """Read and check a configuration file; relative paths in it are relative to its directory. Raises ConfigError."""
    raw = read_toml(path)
    base = base_of(path)
    with in_toml(path):
        config = parse(raw, base)
        _warn_of_unused_policy(config.policy, base)
    return config


def parse(raw: dict[str, Any], base: Path) -> Config:
    """Validate the decoded TOML of a gateway's configuration, and return it as a `Config`. Relative paths start at
    `base`. Raises ConfigError.
    """
    raw = DISK_KEYS.completed(Limits(), raw, base)
    # A [tls] whose lines are all commented out counts as missing.
    return read(Config, {key: value for key, value in raw.items() if (key, value) != ("tls", {})}, base)


def render(
    *,
    zone: str,
    gateway: str,
    data_dir: str,
    listen: str,
    endpoints: list[str],
    tenants: list[str] | None = None,
    tokens_file: str | None = None,
    interzone_listen: str | None = None,
    advertise: str | None = None,
    tls: dict[str, str] | None = None,
    public_url: str | None = None,
    trusted_proxies: list[str] | None = None,
    limits: dict[str, int | float] | None = None,
    group: dict[str, Any] | None = None,
    monitoring_listen: str | None = None,
) -> str:
    """Return the text of a zonegw.toml with these settings.

    Without `tokens_file`, the authentication method is "none", so `listen` must be a loopback address.
    """
    tables: dict[str, dict[str, Any]] = {
        "images": {"listen": listen, "public_url": public_url, "trusted_proxies": trusted_proxies},
        "interzone": {"listen": interzone_listen, "advertise": advertise} if interzone_listen else {},
        "registry": {"endpoints": endpoints, "tenants": tenants},
        "monitoring": {"listen": monitoring_listen},
        "tls": tls or {},
        "auth": {"methods": ["tokens" if tokens_file else "none"], "tokens_file": tokens_file},
        "limits": limits or {},
        "group": group or {},
    }
    given = {name: {key: value for key, value in table.items() if value is not None} for name, table in tables.items()}
    named = {"zone": zone, "gateway": gateway, "data_dir": data_dir}
    return to_toml(named | {name: table for name, table in given.items() if table})
