"""Ballast: a file that reserves disk space, so that deletes still work on a full disk.

Even a delete needs a few new pages, and a failed commit ends the process. So the file is deleted when other programs
have filled the disk, and is created again once there is free space.
"""

import os
from pathlib import Path


def free_bytes(path: Path) -> int:
    """Return how many bytes an unprivileged process can still write to the file system of `path`."""
    stat = os.statvfs(path)
    return stat.f_bavail * stat.f_frsize


class Ballast:
    """A file in `directory` that reserves `size_bytes` of disk space for emergencies. A size of 0 disables it."""

    def __init__(self, directory: Path, size_bytes: int) -> None:
        self._path = directory / "ballast"
        self._directory = directory
        self._size = size_bytes
        self._held = self._path.exists()
        self.adjust()

    def adjust(self) -> None:
        """Delete the ballast file if free space is below its size, or create it if over four times its size is free.

        Call this before each commit.
        """
        if not self._size:
            return
        free = free_bytes(self._directory)
        if self._held and free < self._size:
            self._path.unlink(missing_ok=True)
            self._held = False
        elif not self._held and free > 4 * self._size:
            self._make()

    def _make(self) -> None:
        handle = os.open(self._path, os.O_WRONLY | os.O_CREAT, 0o600)
        try:
            if hasattr(os, "posix_fallocate"):
                os.posix_fallocate(handle, 0, self._size)
            else:
                os.write(handle, bytes(self._size))
            self._held = True
        except OSError:  # the disk has just filled up, or the file system can't preallocate
            self._path.unlink(missing_ok=True)
        finally:
            os.close(handle)
