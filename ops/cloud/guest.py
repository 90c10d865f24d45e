"""The guest of guest.s: its disk image, and what its console says about its disk."""

from __future__ import annotations

import random
import re
from dataclasses import dataclass
from pathlib import Path

from ops.cloud.machine import run

# Large enough that an upload has many pieces, and can be interrupted.
DISK_BYTES = 8 << 20
SECTOR_BYTES = 512
_LINE = re.compile(r"^disk (\d+): booted at record (\d+), wrote record (\d+)\r?\n", re.MULTILINE)


@dataclass(frozen=True)
class Report:
    """One line of a guest's console. A new disk gets a random label, and boots at record 0."""

    label: int
    booted_at: int
    wrote: int

    def __str__(self) -> str:
        return f"disk {self.label}: booted at record {self.booted_at}, wrote record {self.wrote}"

    def continues(self, earlier: Report) -> bool:
        """Return whether this guest has booted from the disk of `earlier`, with all that was written until then."""
        return self.label == earlier.label and self.booted_at >= earlier.wrote


def last_report(console: str) -> Report | None:
    """Parse the last whole line of a console's output, or return None if there is none."""
    lines = _LINE.findall(console)
    return Report(*map(int, lines[-1])) if lines else None


def build(directory: Path) -> None:
    """Write guest.raw and guest.qcow2. Raises ProcessError."""
    code = directory / "guest.o"
    raw = directory / "guest.raw"
    run("as", "--32", "-o", code, Path(__file__).with_name("guest.s"))
    run("objcopy", "--output-target=binary", "--only-section=.text", code, raw)
    with raw.open("ab") as disk:
        disk.write(bytes(SECTOR_BYTES) + _filling())
    run("qemu-img", "convert", "-f", "raw", "-O", "qcow2", raw, raw.with_suffix(".qcow2"))


def has_filling(image: Path) -> bool:
    """Return whether a qcow2 image has all sectors of the built disk that the guest never changes."""
    raw = image.with_suffix(".raw")
    run("qemu-img", "convert", "-f", "qcow2", "-O", "raw", image, raw)
    with raw.open("rb") as disk:
        return disk.read(DISK_BYTES)[2 * SECTOR_BYTES :] == _filling()


def _filling() -> bytes:
    """Return all sectors after the guest's two. They can't be compressed."""
    return random.Random(0).randbytes(DISK_BYTES - 2 * SECTOR_BYTES)
