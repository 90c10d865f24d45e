"""Defaults of [limits] that follow the size of the disk. They apply when a file is read, to the keys that it lacks.

None is below its declared default, which earlier releases had on every disk.
"""

from __future__ import annotations

import mmap
import os
import shutil
import sys
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

# A disk holds the state, a second one while a snapshot arrives, and the pages that a backup pins.
DISK_PARTS = 3
# Of a larger file system only this much counts: a hundred million images. Some report petabytes.
_DISK_MAX_BYTES = 768 << 30
# A group maps three times the size, and the process needs addresses for other things too.
_ADDRESS_FACTOR = 4


@dataclass(frozen=True)
class DiskKeys:
    """The keys of a soft limit, of the size of its map, and of times that grow with the soft limit."""

    soft_limit: str
    map_size: str
    times: tuple[str, ...] = ()

    @property
    def names(self) -> tuple[str, ...]:
        return self.soft_limit, self.map_size, *self.times

    def values(self, declared: object, given: Mapping[str, Any], directory: Path) -> dict[str, Any]:
        """Values for those of the keys that the table `given` lacks. `declared` are limits with their defaults."""
        least_soft = getattr(declared, self.soft_limit)
        least_map = getattr(declared, self.map_size)
        # A wrong value is reported by the reader of the table.
        sizes = {key: min(value, sys.maxsize) for key, value in given.items() if type(value) is int}
        disk = _addressable(min(disk_bytes(directory), _DISK_MAX_BYTES))
        share = min(disk // DISK_PARTS, sizes.get(self.map_size, disk) // 2)
        soft = sizes.get(self.soft_limit, max(least_soft, share))
        found = {self.soft_limit: soft, self.map_size: max(least_map, disk, _addressable(2 * soft))}
        found |= {key: float(round(getattr(declared, key) * max(1, soft / least_soft))) for key in self.times}
        return {key: value for key, value in found.items() if key not in given}

    def completed(self, declared: object, document: Mapping[str, Any], base: Path) -> dict[str, Any]:
        """A decoded file in `base` with these values, for the disk of its `data_dir`."""
        given = document.get("limits", {})
        data_dir = document.get("data_dir")
        if not (isinstance(given, Mapping) and isinstance(data_dir, str)):
            return dict(document)
        directory = base / os.path.expanduser(data_dir) if "\x00" not in data_dir else base
        return {**document, "limits": {**given, **self.values(declared, given, directory)}}


def disk_bytes(directory: Path) -> int:
    """The size of the file system on which the directory is, or will be made; 0 if that is unknown."""
    for path in (directory, *directory.parents):
        with suppress(OSError, ValueError):
            return shutil.disk_usage(path).total
    return 0


def _addressable(size_bytes: int) -> int:
    """The size, or a part for which the process has addresses: `ulimit -v` and some kernels for ARM allow few."""
    while size_bytes > 0:
        with suppress(OSError, OverflowError):
            mmap.mmap(-1, _ADDRESS_FACTOR * size_bytes, flags=mmap.MAP_PRIVATE, prot=0).close()
            break
        size_bytes //= 2
    return size_bytes
