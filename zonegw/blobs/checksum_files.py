"""Keeps the block checksums of image data on this gateway's disk, in a file for each data key.

A file consists of pages. A page has the secret, the checksums of up to 512 blocks, and a digest of both, of the page's
number, and of the data's size and hash. A page with another digest is treated as missing, so neither a corrupt file nor
one of other data makes good data look corrupt. Missing checksums are computed again, so no file is synced.
"""

import asyncio
import logging
import os
import tempfile
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from blake3 import blake3

from zonegw.database.running_clock import IdleFiles
from zonegw.stores.checksums import CHECKSUM_BYTES, SECRET_BYTES, Checksums
from zonegw.stores.interface import Stored

logger = logging.getLogger(__name__)

PAGE_BLOCKS = 512
_FORMAT = 1
_SUFFIX = ".sums"
_DIGEST_BYTES = 16
_VALUES_BYTES = PAGE_BLOCKS * CHECKSUM_BYTES
_PAGE_BYTES = SECRET_BYTES + _VALUES_BYTES + _DIGEST_BYTES
# How many lists stay in memory while the disk refuses them.
_UNSAVED_MAX = 32
# How long a file outlives its data. Staged data, and downloads that bypass the cache, have checksums for this long.
_UNUSED_MAX_S = 86_400


class Content(NamedTuple):
    """The size and hash that image data must have."""

    size: int
    algorithm: str
    value: str


def decode_page(page: bytes, content: Content, number: int) -> Checksums | None:
    """Return the checksums in the page with this number, or None if it is corrupt or describes other content."""
    body = page[:-_DIGEST_BYTES]
    if page[-_DIGEST_BYTES:] != _digest(body, content, number):
        return None
    return Checksums(body[:SECRET_BYTES], number * PAGE_BLOCKS, body[SECRET_BYTES:])


def _encode(checksums: Checksums, content: Content) -> bytes:
    pages = []
    for number, offset in enumerate(range(0, len(checksums.values), _VALUES_BYTES)):
        body = checksums.secret + checksums.values[offset : offset + _VALUES_BYTES]
        pages.append(body + _digest(body, content, number))
    return b"".join(pages)


def _digest(body: bytes, content: Content, number: int) -> bytes:
    subject = f"{_FORMAT} {number} {content.size} {content.algorithm} {content.value}\n"
    return blake3(subject.encode() + body).digest(_DIGEST_BYTES)


class ChecksumFiles:
    """The block checksums that this gateway has computed, as files under `directory`. Keys must be safe as file names.

    No method fails because of the disk.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._unsaved: dict[str, bytes] = {}
        self._idle = IdleFiles(_UNUSED_MAX_S)

    async def save(self, key: str, content: Content, checksums: Checksums) -> None:
        """Keep the checksums of the key's data. They must have been computed from bytes that have this `content`."""
        encoded = _encode(checksums, content)
        try:
            await asyncio.to_thread(self._write, key, encoded)
        except OSError as error:
            logger.warning("the checksums of data key %s can't be saved: %s", key, error)
            self._unsaved[key] = encoded
            if len(self._unsaved) > _UNSAVED_MAX:
                del self._unsaved[next(iter(self._unsaved))]
        else:
            self._unsaved.pop(key, None)

    async def save_written(self, key: str, stored: Stored) -> None:
        """Keep the checksums of data that a store has just written, if it has computed any."""
        if stored.checksums is not None:
            await self.save(key, Content(stored.size, "sha512", stored.sha512), stored.checksums)

    def _write(self, key: str, encoded: bytes) -> None:
        self._directory.mkdir(mode=0o700, exist_ok=True)
        handle, draft = tempfile.mkstemp(dir=self._directory)
        with open(handle, "wb") as file:
            file.write(encoded)
        os.replace(draft, self._directory / f"{key}{_SUFFIX}")

    async def page(self, key: str, number: int) -> bytes:
        """Return a page of the key's file, for `decode_page`; b"" if it is missing or can't be read."""
        offset = number * _PAGE_BYTES
        if key in self._unsaved:
            return self._unsaved[key][offset : offset + _PAGE_BYTES]
        return await asyncio.to_thread(self._read, key, offset)

    def _read(self, key: str, offset: int) -> bytes:
        with suppress(OSError), open(self._directory / f"{key}{_SUFFIX}", "rb", buffering=0) as file:
            return os.pread(file.fileno(), _PAGE_BYTES, offset)
        return b""

    async def remove_unused(self, is_used: Callable[[str], bool]) -> None:
        """Delete the files whose keys have not been used for a day, and abandoned drafts. Call this periodically."""
        unused = {}
        for name, modified_s in await asyncio.to_thread(self._list):
            if not is_used(name.removesuffix(_SUFFIX)):
                unused[name] = modified_s
            await asyncio.sleep(0)
        await asyncio.to_thread(self._remove, self._idle.find(unused))

    def _list(self) -> list[tuple[str, float]]:
        files = []
        for file in self._directory.glob("*"):
            with suppress(OSError):
                files.append((file.name, file.stat().st_mtime))
        return files

    def _remove(self, names: Iterable[str]) -> None:
        for name in names:
            with suppress(OSError):
                (self._directory / name).unlink()
