"""[import] of zonegw.toml: which import methods clients may use, where `web-download` may fetch, and how imported data
are unpacked and converted.
"""

from __future__ import annotations

import ipaddress
import re
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Any, Literal

from msgspec import Meta

from raftreg.service.mistakes import warn
from raftreg.service.settings import Amount, Count, Key, OptionalFile, Parsed, parsed_text, require
from zonegw.records import Attributes

Method = Literal["glance-direct", "web-download", "copy-image"]
GLANCE_DIRECT: Method = "glance-direct"
WEB_DOWNLOAD: Method = "web-download"
COPY_IMAGE: Method = "copy-image"
# The internal method that imports a location which a client adds. It is always enabled, so it is not in `METHODS`.
LOCATION = "location"
METHODS = (GLANCE_DIRECT, WEB_DOWNLOAD, COPY_IMAGE)
Scheme = Literal["http", "https"]
_ATTRIBUTES = {"id", "tags", "status", "size", "virtual_size", "checksum", *Attributes.__annotations__}

Network = Annotated[
    ipaddress.IPv4Network | ipaddress.IPv6Network,
    parsed_text(ipaddress.ip_network),
    Meta(description='a network without host bits, for example "192.0.2.0/24"'),
]


def _host(value: Any, key: str, _base: Path) -> str:
    if not isinstance(value, str):
        raise ValueError
    host = value.lower().rstrip(".")
    if match := re.fullmatch(r"\w+://([\w.-]+)(?:[:/].*)?|([\w.-]+):\d+", host):
        warn(f'{key}: {value!r} is not a host name; did you mean "{match[1] or match[2]}"?')
        return (match[1] or match[2]) if key.endswith("disallowed_hosts") else host
    if re.search(r"[*/]|^\.", host):
        warn(f"{key}: {value!r} matches no host: list each name or address, without wildcards or networks")
    return host


Host = Annotated[str, Parsed(_host), Meta(description="a host name")]


@dataclass(frozen=True, slots=True)
class WebRules:
    """The filter for URLs that `web-download` may fetch. A URL must match each allow list that is set, and no deny
    list.
    """

    allowed_schemes: tuple[Scheme, ...] = ("http", "https")
    """Schemes that a `web-download` URL may have; empty: both "http" and "https"."""
    disallowed_schemes: tuple[Annotated[str, parsed_text(lambda text: text.lower().rstrip(":/"))], ...] = ()
    """Schemes that a `web-download` URL must not have."""
    allowed_hosts: tuple[Host, ...] = ()
    """Host names that a `web-download` URL may have; empty: any."""
    disallowed_hosts: tuple[Host, ...] = ()
    """Host names that a `web-download` URL must not have."""
    allowed_ports: tuple[int, ...] = (80, 443)
    """Ports that a `web-download` URL may have; empty: any."""
    disallowed_ports: tuple[int, ...] = ()
    """Ports that a `web-download` URL must not have."""
    allow_internal: tuple[Network, ...] = ()
    """Non-public networks from which `web-download` may fetch, for example ["10.1.0.0/16"]."""


@dataclass(frozen=True, slots=True)
class ImportRules:
    """Settings for Glance's interoperable image import."""

    methods: tuple[Method, ...] = METHODS
    """Import methods that clients may use."""
    web: Annotated[WebRules, Key("web_download")] = WebRules()
    """Filter for the URLs that `web-download` may fetch."""
    unpack: bool = False
    """Unpack imported data that are compressed with gzip, xz, zstd, bzip2 or zip. Kernels, ramdisks, and container
    formats other than `bare` and `ovf` stay packed.
    """
    convert_to: Literal["raw", "qcow2", "vmdk"] | None = None
    """Disk format to which `qemu-img` converts imported raw, qcow2, vmdk, vdi, vhd and vhdx images with the container
    format `bare` or `ovf`. Ceph can clone only raw images.
    """
    inject: dict[str, str] = field(default_factory=dict)
    """Properties that imported images get, for example { hw_disk_bus = "scsi" }."""
    inject_ignore_roles: tuple[str, ...] = ("admin",)
    """Roles whose imports don't get the `inject` properties."""
    result_max_bytes: Count = 1 << 40
    """Maximum size of an image after unpacking or conversion. Runs of zeros take no space, but still take time to
    hash.
    """
    step_max_s: Amount = 7200
    """Timeout for unpacking an imported image, and separately for converting it."""
    work_directory: OptionalFile = None
    """Directory on a local disk for data while they are unpacked and converted; default: `data_dir`."""

    def __post_init__(self) -> None:
        require(
            *(
                (
                    _can_inject(name, value),
                    f"import.inject: {name!r:.80} can't be set: use a custom property of 1 to 255 characters, "
                    "with a value of less than 64 KiB",
                )
                for name, value in self.inject.items()
            )
        )


def _can_inject(name: str, value: str) -> bool:
    is_storable = 0 < len(name) <= 255 and "\0" not in name + value and len(value.encode()) <= 65_535
    is_custom = name not in _ATTRIBUTES and not name.startswith("os_glance")
    return is_storable and is_custom
