"""[inspection] of zonegw.toml: which uploaded data are accepted."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

DiskFormat = Literal["ami", "ari", "aki", "vhd", "vhdx", "vmdk", "raw", "qcow2", "vdi", "ploop", "iso"]


@dataclass(frozen=True, slots=True)
class InspectionRules:
    """Settings that relax the format and safety checks on uploaded image data."""

    off: tuple[DiskFormat, ...] = ()
    """Disk formats whose data are not inspected, for example ["vmdk"]."""
    allow_mismatch: bool = False
    """Accept data whose format is not the image's `disk_format`. Unsafe data are refused in any case."""
