"""Ballast: a file that keeps room on the disk for the writes which free space.

When other programs have filled the disk, even a delete needs a few new pages, and a commit that fails ends the process.
So the file is given up then, and made again once there is space.
"""

import os
from pathlib import Path


def free_bytes(path: Path) -> int:
    """Bytes that an unprivileged process can still write to the file system of `path`."""
    stat = os.statvfs(path)
    return stat.f_bavail * stat.f_frsize


class Ballast:
    """A file of `size_bytes` in `directory`; 0 means none."""

    def __init__(self, directory: Path, size_bytes: int) -> None:
        self._path = directory / "ballast"
        self._directory = directory
        self._size = size_bytes
        self._held = self._path.exists()
        self.adjust()

    def adjust(self) -> None:
        """Give the file up if less space than its size is free, and make it if four times as much is. Call it before
        each commit."""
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
        except OSError:  # the disk filled up at this moment, or can't do this
            self._path.unlink(missing_ok=True)
        finally:
            os.close(handle)
