"""The format of an archive file, which never changes after it was written.

    file     magic, block..., index, length of the index (4 bytes, big-endian)
    magic    "raftreg-archive", version of this format                                                 16 bytes
    block    [[image number, packed `raftreg.state.history.archiving.Record`]...], by number
    index    [[first image number, offset, length]...] of the blocks

Blocks and index are msgpack in a zstd frame with a checksum. A lookup reads the index and one block.
"""

from __future__ import annotations

import os
from bisect import bisect_right
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import zstandard
from blake3 import blake3

from raftreg.state.encoding.tables import pack, unpack
from raftreg.state.history.archiving import DueImage

BYTES_MAX = 16 << 20
"""The approximate size limit of an archive file, which is held in memory while it is written, fetched or verified."""
IMAGES_MAX = 1 << 17
_MAGIC = b"raftreg-archive\x01"
_BLOCK_BYTES = 128 << 10  # before compression; larger blocks are hardly smaller after it
_COMPRESSION = 7


class Damaged(OSError):
    """An archive file is corrupt."""


def digest_of(data: bytes) -> bytes:
    return blake3(data).digest(16)


class Writer:
    """Builds an archive file in memory. Add the images in the order of their numbers."""

    def __init__(self) -> None:
        self._compress = zstandard.ZstdCompressor(_COMPRESSION, write_checksum=True).compress
        self._data = bytearray(_MAGIC)
        self._index: list[tuple[int, int, int]] = []
        self._block: list[tuple[int, bytes]] = []
        self._block_bytes = self._images = 0

    @property
    def is_full(self) -> bool:
        return len(self._data) >= BYTES_MAX or self._images >= IMAGES_MAX

    def add(self, images: Iterable[DueImage]) -> None:
        for image in images:
            self._block.append((image.number, image.record))
            self._block_bytes += len(image.record)
            self._images += 1
            if self._block_bytes >= _BLOCK_BYTES:
                self._end_block()

    def _end_block(self) -> None:
        frame = self._compress(pack(self._block))
        self._index.append((self._block[0][0], len(self._data), len(frame)))
        self._data += frame
        self._block = []
        self._block_bytes = 0

    def finish(self) -> bytes:
        if self._block:
            self._end_block()
        index = self._compress(pack(self._index))
        return b"".join((self._data, index, len(index).to_bytes(4, "big")))


def record_in(path: Path, number: int) -> bytes | None:
    """Return the packed record of an image, or None if the file has none. Raises OSError."""
    with path.open("rb") as file:
        end = file.seek(-4, os.SEEK_END)
        length = int.from_bytes(file.read(4), "big")
        file.seek(end - length)
        index = _decoded(file.read(length))
        _, offset, length = index[bisect_right(index, number, key=lambda block: block[0]) - 1]
        file.seek(offset)
        records: dict[int, bytes] = dict(_decoded(file.read(length)))
    return records.get(number)


def _decoded(frame: bytes) -> Any:
    stream = zstandard.ZstdDecompressor().decompressobj()  # streaming does not allocate the size in a corrupt header
    try:
        packed = stream.decompress(frame)
    except zstandard.ZstdError as error:
        raise Damaged(str(error)) from None
    if not (stream.eof and packed):
        raise Damaged("a compressed block of the archive file is truncated")
    return unpack(packed)
