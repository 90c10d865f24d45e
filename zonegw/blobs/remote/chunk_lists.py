"""Lists of chunks, as one zone sends them to another. The sender keeps no state, and needs no deduplicating store.

A list covers about `PAGE_BYTES` of the image (a *page*), from the requested offset. A row has the digest of a chunk,
and its size in four bytes, big-endian.
"""

import struct
from collections.abc import AsyncGenerator
from contextlib import aclosing
from itertools import starmap

import msgspec

from zonegw.blobs.data import Data
from zonegw.blobs.dedup.chunks import CHUNK_MAX_BYTES, Entry, cut
from zonegw.errors import DataUnavailable

# Each page costs two round trips, and its missing ranges must fit into the body of a request.
PAGE_BYTES = 64 << 20
_ROW = struct.Struct(">32sI")
ROW_BYTES = _ROW.size
# Twice a page of the smallest chunks.
LIST_BYTES_MAX = 32_768 * _ROW.size


class Summary(msgspec.Struct):
    """The digests from an image's manifest: the sha512 of its data, and the BLAKE3 of its whole chunk list."""

    sha512: str
    chunks_blake3: str


async def encode_list(data: Data, start: int, chunk_bytes: int) -> AsyncGenerator[bytes]:
    """Yield the encoded chunk list for about `PAGE_BYTES` of the image from offset `start`, in several pieces."""
    left = PAGE_BYTES
    async with aclosing(_entries(data, start, chunk_bytes)) as batches:
        async for entries in batches:
            yield b"".join(starmap(_ROW.pack, entries))
            left -= sum(entry.size for entry in entries)
            if left <= 0:
                return


async def _entries(data: Data, start: int, chunk_bytes: int) -> AsyncGenerator[list[Entry]]:
    if (manifest := data.chunked) is not None:
        # The page before may have come from another zone, and have ended within a hole of this manifest.
        around = [entry async for batch in manifest.entries(max(0, start - 1), start + 1) for entry in batch]
        if not start or len(around) == 2:
            async with aclosing(manifest.entries(start)) as batches:
                async for entries in batches:
                    yield entries
            return
    async with aclosing(data.read(start, data.size, chunk_bytes)) as body, aclosing(cut(body)) as cuts:
        async for chunks in cuts:
            yield [Entry(chunk.digest, chunk.size) for chunk in chunks]


def parse_list(rows: bytes, rest_bytes: int) -> list[Entry]:
    """Decode and validate a chunk list from another zone, which may cover at most `rest_bytes` of the image.

    Raises DataUnavailable if it is invalid.
    """
    is_whole = len(rows) <= LIST_BYTES_MAX and not len(rows) % _ROW.size
    entries = list(starmap(Entry, _ROW.iter_unpack(rows))) if is_whole else []
    sizes = [entry.size for entry in entries]
    if not sizes or min(sizes) < 1 or max(sizes) > CHUNK_MAX_BYTES or sum(sizes) > rest_bytes:
        raise DataUnavailable("the other zone sent an invalid list of chunks")
    return entries
