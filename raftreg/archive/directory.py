"""A peer's archive files on disk. They are in the directory of its LMDB environment, and so move with that directory.

A file's name is its serial number and its digest. A corrupt file gets the suffix `.damaged` and stays until it is
replaced, since most of it can still be read. All methods block on disk I/O.
"""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from pathlib import Path

from raftreg.archive.file import Damaged, digest_of, record_in
from raftreg.state.history.archived import File
from raftreg.storage.durable import sync_directory
from raftreg.storage.identity import store_path

_NAME = re.compile(r"([0-9]{8,16})-([0-9a-f]{32})(\.new|\.damaged)?")


def matches(name: str, data: bytes) -> bool:
    """Return whether `name` is a valid archive file name whose digest matches `data`."""
    return is_name(name) and name.endswith(digest_of(data).hex())


def is_name(name: str) -> bool:
    """Return whether `name` has the form of a complete archive file's name."""
    match = _NAME.fullmatch(name)
    return match is not None and not match[3]


class Files:
    """A directory of archive files, created when the first file is written. Methods raise OSError."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def _entries(self) -> list[re.Match[str]]:
        paths = self.path.iterdir() if self.path.exists() else ()
        return [match for path in paths if (match := _NAME.fullmatch(path.name))]

    def paths(self) -> list[Path]:
        """Return the paths of all archive files, including unfinished and corrupt ones."""
        return [self.path / match[0] for match in self._entries()]

    def names(self) -> list[str]:
        """Return the names of the complete archive files that are not marked as corrupt, oldest first."""
        return sorted(match[0] for match in self._entries() if not match[3])

    def write(self, name: str, data: bytes) -> None:
        """Store a file durably."""
        self.path.mkdir(mode=0o700, exist_ok=True)
        fresh = self.path / f"{name}.new"
        try:
            with open(os.open(fresh, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as file:
                file.write(data)
                file.flush()
                os.fsync(file.fileno())
            fresh.replace(self.path / name)
        finally:
            fresh.unlink(missing_ok=True)
        self.sync()
        (self.path / f"{name}.damaged").unlink(missing_ok=True)

    def sync(self) -> None:
        """Fsync the archive directory and its parent, so that the files' names survive a crash."""
        sync_directory(self.path)
        sync_directory(self.path.parent)

    def read(self, name: str) -> bytes:
        """Return a whole file after verifying it."""
        data = (self.path / name).read_bytes()
        if not matches(name, data):
            raise Damaged(f"{self.path / name} does not match its digest")
        return data


class Directory(Files):
    """The archive files in a peer's own data directory."""

    def __init__(self, data_dir: Path) -> None:
        super().__init__(store_path(data_dir) / "archive")

    def piece(self, name: str, offset: int, size: int) -> bytes:
        with (self.path / name).open("rb") as file:
            file.seek(offset)
            return file.read(size)

    def record(self, name: str, number: int) -> bytes | None:
        """Return an image's packed record from an archive file, or None if the file lacks that image. If the file is
        marked as corrupt, try its intact parts.
        """
        try:
            return record_in(self.path / name, number)
        except FileNotFoundError:
            return record_in(self.path / f"{name}.damaged", number)

    def mark_corrupt(self, name: str) -> None:
        """Mark an archive file as corrupt by renaming it."""
        (self.path / name).replace(self.path / f"{name}.damaged")

    def reinstate(self, name: str) -> bool:
        """Verify a file that is marked as corrupt, and restore its name if it is intact, since the disk may have failed
        only once. Return whether it is intact.
        """
        marked = self.path / f"{name}.damaged"
        if is_sound := matches(name, marked.read_bytes()):
            marked.replace(self.path / name)
        return is_sound

    def collect_garbage(self, listed: Sequence[File], added: int) -> set[int]:
        """Delete the archive files that have expired or belong to another epoch. Return the serial numbers of the
        `listed` files that are present.

        `listed` are the files that the replicated state lists, and `added` is its latest serial number. Files with a
        higher number are kept, because the state does not list them yet.
        """
        self.path.mkdir(mode=0o700, exist_ok=True)  # so that an operator can restore files into it
        entries = self._entries()
        wanted = {file.serial: file.name for file in listed}
        held = {match[0] for match in entries}.intersection(wanted.values())
        for match in entries:
            serial = int(match[1])
            name = wanted.get(serial)
            is_obsolete = name is None or (name in held and not match[0].startswith(name))
            if serial <= added and is_obsolete:
                (self.path / match[0]).unlink(missing_ok=True)
        return {serial for serial, name in wanted.items() if name in held}
