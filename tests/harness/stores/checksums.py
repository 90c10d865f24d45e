"""Corrupts a gateway's files, and takes away its checksums."""

from __future__ import annotations

import shutil
from pathlib import Path

from tests.harness.gateway import Zone


def checksum_files(zone: Zone) -> list[Path]:
    return sorted(zone.gateway.config.data_dir.glob("checksums/*.sums"))


def forget_checksums(zone: Zone) -> None:
    """Leave the gateway's data as an earlier release has stored them: without checksums."""
    shutil.rmtree(zone.gateway.config.data_dir / "checksums")


def flip(path: Path, offset: int, bit: int = 0) -> None:
    """Flip one bit of a file in place."""
    with path.open("r+b") as file:
        file.seek(offset)
        (byte,) = file.read(1)
        file.seek(offset)
        file.write(bytes([byte ^ 1 << bit]))
