"""Inspects the files and databases of a group's gateways directly on disk, while the gateways run."""

from __future__ import annotations

import contextlib
import functools
import hashlib
from collections import Counter
from collections.abc import Iterable
from pathlib import Path

from raftreg.storage.state_reader import committed_state
from raftreg.storage.view import View
from zonegw.database import schema
from zonegw.database.checksums import CHECKSUM_BYTES, CODES
from zonegw.database.store import unpack
from zonegw.group.directory import replica_directory


def _files(data_dir: Path) -> list[Path]:
    """Return the files of a gateway's default data store, including those of unfinished uploads."""
    return [*data_dir.glob("data/??/*"), *data_dir.glob("data/incoming/*")]


def checksums(data_dir: Path) -> dict[str, str]:
    """Return the SHA-512 of every file in a gateway's data store, by data key."""
    hashes = {}
    for file in _files(data_dir):
        with contextlib.suppress(FileNotFoundError):
            state = file.stat()
            hashes[file.name] = _sha512(file, (state.st_ino, state.st_size, state.st_ctime_ns))
    return hashes


@functools.cache
def _sha512(file: Path, version: tuple[int, ...]) -> str:
    """Return a file's SHA-512. It is cached per `version` of the file, because callers poll gigabytes of data."""
    with file.open("rb") as opened:
        return hashlib.file_digest(opened, "sha512").hexdigest()


def _rows(view: View, table: str) -> list[tuple[bytes, bytes]]:
    code = CODES[table]
    return [(key[1:], row[CHECKSUM_BYTES:]) for key, row in view.scan(code, bytes((code[0] + 1,)))]


def with_too_few_copies(leader: Path, data_dirs: Iterable[Path], copies: int) -> list[str]:
    """Return the keys of the zone's staged data and image data that fewer than `copies` gateways have.

    `leader` is the leader's data directory. This reads the disks, because `copies_missing` in a gateway's status may be
    out of date.
    """
    with committed_state(replica_directory(leader)) as reader:
        kept = [unpack(row)["key"] for _, row in _rows(reader.view(), "staged")]
        kept += [key.decode() for key, _ in _rows(reader.view(), schema.OWNERS.name)]
    copy_counts = Counter(file.name for data_dir in data_dirs for file in data_dir.glob("data/??/*"))
    return [key for key in kept if copy_counts[key] < copies]
