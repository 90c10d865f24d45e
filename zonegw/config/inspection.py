"""[inspection] of zonegw.toml: which uploaded data are accepted."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

DiskFormat = Literal["ami", "ari", "aki", "vhd", "vhdx", "vmdk", "raw", "qcow2", "vdi", "ploop", "iso"]


@dataclass(frozen=True, slots=True)
class InspectionRules:
    """Settings that relax the format and safety checks on uploaded image data."""

    off: tuple[DiskFormat, ...] = ()
    """Disk formats whose uploads are not inspected, for example ["vmdk"]. Data that an import converts, and backups of
    volumes, are inspected anyway.
    """
    allow_mismatch: bool = False
    """Accept data whose format is not the image's `disk_format`. The safety checks still apply."""
