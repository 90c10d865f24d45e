"""Atomic, durable changes of files and directories.

Offline commands use them, and single LMDB commits, so that they can be repeated after a kill at any point.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path


def sync_directory(path: Path) -> None:
    """Fsync a directory, so that files created, renamed or deleted in it stay so after a crash."""
    _sync(path)


def replace_file(file: Path, text: str) -> None:
    """Create or replace a text file, atomically and durably."""
    fresh = file.with_name(f".{file.name}.new")
    fresh.write_text(text, encoding="utf-8")
    _sync(fresh)
    fresh.replace(file)
    sync_directory(file.parent)


@contextmanager
def build_atomically(path: Path, part: str = "") -> Iterator[Path]:
    """Yield a temporary directory beside `path`. When the block ends, rename it, or its entry `part`, to `path`.

    `path` appears by one rename, with everything in it on disk. A process that is killed before leaves a hidden
    directory, which the next call deletes.
    """
    unfinished = path.with_name(f".{path.name}.unfinished")
    shutil.rmtree(unfinished, ignore_errors=True)
    unfinished.mkdir(mode=0o700)
    try:
        yield unfinished
        for directory, _, files in os.walk(unfinished):
            for name in (*files, ""):
                _sync(Path(directory, name))
        (unfinished / part).rename(path)
        sync_directory(path.parent)
    finally:
        shutil.rmtree(unfinished, ignore_errors=True)


def _sync(path: Path) -> None:
    handle = os.open(path, os.O_RDONLY)
    try:
        os.fsync(handle)
    finally:
        os.close(handle)
