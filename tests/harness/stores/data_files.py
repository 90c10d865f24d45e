"""The files in which a gateway keeps image data."""

from __future__ import annotations

from pathlib import Path

from tests.harness.gateway import Zone, until
from zonegw.blobs.mounts import IDENTITY_FILE


def files(zone: Zone) -> list[Path]:
    """Return all files with data in the data store, complete and incomplete."""
    return data_files(zone.gateway.blobs.own_stores.local.directory)


def data_files(directory: Path) -> list[Path]:
    return [path for path in directory.rglob("*") if path.is_file() and path.name != IDENTITY_FILE]


async def no_bytes(zone: Zone) -> None:
    """Wait until the data store has no data files, and counts no used bytes."""
    await until(lambda: not files(zone) and zone.gateway.blobs.own_stores.local.used_bytes == 0, "all bytes to go")


def only_file(directory: Path) -> Path:
    (file,) = directory.glob("data/data/??/*")
    return file
