"""Derives the defaults of some `[limits]` from the size of the disk, for the keys that a configuration file lacks.

No derived value is below its declared default.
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
# The most of a file system that counts: enough for a hundred million images. Some file systems report petabytes.
_DISK_MAX_BYTES = 768 << 30
# The address space needed, as a multiple of the map size: a gateway in a group maps three times that size, and the
# process needs addresses for other things too.
_ADDRESS_FACTOR = 4


@dataclass(frozen=True)
class DiskKeys:
    """The names of the `[limits]` whose defaults depend on the disk's size.

    They are the database's soft limit, the size of its LMDB map, and timeouts that grow with the soft limit.
    """

    soft_limit: str
    map_size: str
    times: tuple[str, ...] = ()

    @property
    def names(self) -> tuple[str, ...]:
        return self.soft_limit, self.map_size, *self.times

    def values(self, declared: object, given: Mapping[str, Any], directory: Path) -> dict[str, Any]:
        """Compute the defaults for the disk of `directory`, for the keys that the table `given` lacks.

        `declared` is the limits object with its declared defaults.
        """
        least_soft = getattr(declared, self.soft_limit)
        least_map = getattr(declared, self.map_size)
        # A wrong value is reported by the reader of the table.
        sizes = {key: min(value, sys.maxsize) for key, value in given.items() if type(value) is int}
        disk = _addressable(min(disk_bytes(directory), _DISK_MAX_BYTES))
        share = min(disk // DISK_PARTS, sizes.get(self.map_size, disk) // 2)
        soft = sizes.get(self.soft_limit, max(least_soft, share))
        derived = {self.soft_limit: soft, self.map_size: max(least_map, disk, _addressable(2 * soft))}
        derived |= {key: float(round(getattr(declared, key) * max(1, soft / least_soft))) for key in self.times}
        return {key: value for key, value in derived.items() if key not in given}

    def completed(self, declared: object, document: Mapping[str, Any], base: Path) -> dict[str, Any]:
        """Return a decoded configuration with its missing limits filled in from the size of the disk of its `data_dir`.

        `base` is the directory of the configuration file.
        """
        given = document.get("limits", {})
        data_dir = document.get("data_dir")
        if not (isinstance(given, Mapping) and isinstance(data_dir, str)):
            return dict(document)
        directory = base / os.path.expanduser(data_dir) if "\x00" not in data_dir else base
        return {**document, "limits": {**given, **self.values(declared, given, directory)}}


def disk_bytes(directory: Path) -> int:
    """Return the size of the file system on which the directory is, or will be created; 0 if that is unknown."""
    for path in (directory, *directory.parents):
        with suppress(OSError, ValueError):
            return shutil.disk_usage(path).total
    return 0


def _addressable(size_bytes: int) -> int:
    """Return `size_bytes`, halved until the process has enough address space to map it `_ADDRESS_FACTOR` times.

    `ulimit -v` and some kernels for ARM allow little address space.
    """
    while size_bytes > 0:
        with suppress(OSError, OverflowError):
            mmap.mmap(-1, _ADDRESS_FACTOR * size_bytes, flags=mmap.MAP_PRIVATE, prot=0).close()
            break
        size_bytes //= 2
    return size_bytes
