"""Checksums of the blocks of image data, by which a part of an image is verified without reading the whole.

A checksum is the first 8 bytes of a GMAC (AES-GCM without plaintext), with the block's number as the nonce and a random
secret for each list. That takes half the CPU time of BLAKE3, and another zone can't forge a block that passes.
"""

import os
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from typing import NamedTuple

from cryptography.hazmat.primitives.ciphers import AEADEncryptionContext, Cipher, algorithms, modes
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from zonegw.errors import DataUnavailable

# Each of hundreds of downloads holds a block in memory. Verifying one takes 50 µs, less than waking a thread, so only
# files are verified outside the event loop, by the thread that reads them.
BLOCK_BYTES = 256 << 10
CHECKSUM_BYTES = 8
SECRET_BYTES = 16


class Corrupt(DataUnavailable):
    """A copy of image data doesn't match its checksums or its hash."""

    def __init__(self, cause: str) -> None:
        super().__init__("a copy of the image's data is corrupt; try again", cause=cause)


class NoChecksums(Exception):
    """No gateway of this zone has intact checksums of a block."""


class Checksums(NamedTuple):
    """The checksums of consecutive blocks, from the block number `first` on."""

    secret: bytes
    first: int
    values: bytes | bytearray

    @property
    def end(self) -> int:
        """The number of the first block that is not covered."""
        return self.first + len(self.values) // CHECKSUM_BYTES

    def covers(self, block: int) -> bool:
        return self.first <= block < self.end

    def verify(self, block: int, data: memoryview) -> None:
        """Raise Corrupt unless `data` are the block with this number."""
        offset = (block - self.first) * CHECKSUM_BYTES
        measured = AESGCM(self.secret).encrypt(_nonce(block), b"", data)
        if measured[:CHECKSUM_BYTES] != self.values[offset : offset + CHECKSUM_BYTES]:
            raise Corrupt(f"the block at byte {block * BLOCK_BYTES} doesn't match its checksum")


ChecksumsOf = Callable[[int], Awaitable[Checksums]]
"""Returns checksums that cover the block with this number."""


class Recorder:
    """Computes the checksums of a stream. `checksums` grows with each complete block, by 32 KiB for a GiB."""

    def __init__(self) -> None:
        self._values = bytearray()
        self.checksums = Checksums(os.urandom(SECRET_BYTES), 0, self._values)
        self._size = 0
        self._block = self._begin_block()

    def update(self, piece: bytes, /) -> None:
        rest = memoryview(piece)
        while rest:
            part = rest[: BLOCK_BYTES - self._size % BLOCK_BYTES]
            self._block.authenticate_additional_data(part)
            self._size += len(part)
            rest = rest[len(part) :]
            if self._size % BLOCK_BYTES == 0:
                self._end_block()
                self._block = self._begin_block()

    def finish(self) -> Checksums:
        """End the stream, and return the checksums of all its blocks. It may be called again."""
        if len(self._values) // CHECKSUM_BYTES * BLOCK_BYTES < self._size:
            self._end_block()
        return self.checksums

    def _begin_block(self) -> AEADEncryptionContext:
        mode = modes.GCM(_nonce(self._size // BLOCK_BYTES))
        return Cipher(algorithms.AES(self.checksums.secret), mode).encryptor()

    def _end_block(self) -> None:
        self._block.finalize()
        self._values += self._block.tag[:CHECKSUM_BYTES]


def _nonce(block: int) -> bytes:
    return block.to_bytes(12)


async def read_blocks(
    read: Callable[[int, int, int], AsyncGenerator[bytes]],
    size: int,
    checksums_of: ChecksumsOf | None,
    start: int,
    end: int,
    chunk_bytes: int,
) -> AsyncGenerator[bytes]:
    """Yield the bytes from `start` up to `end` of data of `size` bytes, each after its block has been verified.

    `read` streams whole blocks. Without `checksums_of`, it must verify them itself. Raises Corrupt, and the errors of
    both.
    """
    offset = start - start % BLOCK_BYTES
    stop = min(size, end + -end % BLOCK_BYTES)
    checksums = await checksums_of(offset // BLOCK_BYTES) if checksums_of else None
    held: list[bytes] = []
    held_bytes = 0
    async with aclosing(read(offset, stop, max(chunk_bytes, BLOCK_BYTES))) as pieces:
        async for piece in pieces:
            held.append(piece)
            held_bytes += len(piece)
            ready_bytes = held_bytes if offset + held_bytes == stop else held_bytes - held_bytes % BLOCK_BYTES
            if not ready_bytes:
                continue
            data = b"".join(held)
            held_bytes -= ready_bytes
            held = [data[ready_bytes:]] if held_bytes else []
            if checksums_of and checksums:
                for at in range(0, ready_bytes, BLOCK_BYTES):
                    block = (offset + at) // BLOCK_BYTES
                    if not checksums.covers(block):
                        checksums = await checksums_of(block)
                    checksums.verify(block, memoryview(data)[at : at + BLOCK_BYTES])
            last = min(ready_bytes, end - offset)
            for at in range(max(0, start - offset), last, chunk_bytes):
                yield data[at : min(at + chunk_bytes, last)]
            offset += ready_bytes
    if offset < stop:
        raise Corrupt(f"the data end at byte {offset + held_bytes} of {size}")
