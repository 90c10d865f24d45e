"""The archive files of one peer. They are in the directory of its store, and so go wherever that is moved.

A file's name is its serial and its digest. One that was found damaged gets a suffix, and stays until it is replaced:
most of it can still be read. All methods wait for the disk.
"""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from pathlib import Path

from raftreg.archive.file import Damaged, digest_of, record_in
from raftreg.state.archived import File
from raftreg.storage.durable import sync_directory
from raftreg.storage.identity import store_path

_NAME = re.compile(r"([0-9]{8,16})-([0-9a-f]{32})(\.new|\.damaged)?")


def matches(name: str, data: bytes) -> bool:
    """Whether this is the name of an archive file with this content."""
    return is_name(name) and name.endswith(digest_of(data).hex())


def is_name(name: str) -> bool:
    """Whether a complete archive file can have this name."""
    found = _NAME.fullmatch(name)
    return found is not None and not found[3]


class Files:
    """A directory of archive files. It is made with its first file. Methods raise OSError."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def _entries(self) -> list[re.Match[str]]:
        paths = self.path.iterdir() if self.path.exists() else ()
        return [found for path in paths if (found := _NAME.fullmatch(path.name))]

    def paths(self) -> list[Path]:
        """Return all archive files, also unfinished and damaged ones."""
        return [self.path / found[0] for found in self._entries()]

    def names(self) -> list[str]:
        """Return the names of the complete files, oldest first."""
        return sorted(found[0] for found in self._entries() if not found[3])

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
        """Make the names of all files durable."""
        sync_directory(self.path)
        sync_directory(self.path.parent)

    def read(self, name: str) -> bytes:
        """Return a whole file after verifying it."""
        data = (self.path / name).read_bytes()
        if not matches(name, data):
            raise Damaged(f"{self.path / name} does not match its digest")
        return data


class Directory(Files):
    """The files beside a peer's database."""

    def __init__(self, data_dir: Path) -> None:
        super().__init__(store_path(data_dir) / "archive")

    def piece(self, name: str, offset: int, size: int) -> bytes:
        with (self.path / name).open("rb") as file:
            file.seek(offset)
            return file.read(size)

    def record(self, name: str, number: int) -> bytes | None:
        """Return the packed record of an image, if need be from the sound part of a damaged file."""
        try:
            return record_in(self.path / name, number)
        except FileNotFoundError:
            return record_in(self.path / f"{name}.damaged", number)

    def set_aside(self, name: str) -> None:
        """Mark a file as damaged."""
        (self.path / name).replace(self.path / f"{name}.damaged")

    def reinstate(self, name: str) -> bool:
        """Take the mark off a file if it is sound: the disk may have failed only once."""
        marked = self.path / f"{name}.damaged"
        if is_sound := matches(name, marked.read_bytes()):
            marked.replace(self.path / name)
        return is_sound

    def sweep(self, listed: Sequence[File], added: int) -> set[int]:
        """Delete the files that have expired, or are of another epoch; return the serials of the complete ones.

        Those with a serial above `added` stay: the state does not know them yet.
        """
        self.path.mkdir(mode=0o700, exist_ok=True)  # for an operator who has files to put back
        entries = self._entries()
        wanted = {file.serial: file.name for file in listed}
        held = {found[0] for found in entries}.intersection(wanted.values())
        for found in entries:
            name = wanted.get(int(found[1]))
            if int(found[1]) <= added and (name is None or (name in held and not found[0].startswith(name))):
                (self.path / found[0]).unlink(missing_ok=True)
        return {serial for serial, name in wanted.items() if name in held}
