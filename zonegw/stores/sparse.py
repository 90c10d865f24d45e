"""Writes files with holes where their data are zeros. Raw disks are mostly that."""

import os
from collections.abc import Iterable, Iterator
from itertools import groupby
from operator import itemgetter

# Smaller holes would fragment the file, and take more calls than they save.
BLOCK_BYTES = 64 << 10
_ZEROS = memoryview(bytes(BLOCK_BYTES))
# What one call of writev takes.
_BUFFERS_MAX = 1024


def write_sparse(handle: int, pieces: Iterable[bytes]) -> None:
    """Append to a file whose position is its end. Raises OSError."""
    end, is_hole = os.lseek(handle, 0, os.SEEK_CUR), False
    for is_hole, run in groupby(_blocks(pieces, end), itemgetter(0)):
        blocks = [block for _, block in run]
        end += sum(map(len, blocks))
        if is_hole:
            os.lseek(handle, end, os.SEEK_SET)
        else:
            for start in range(0, len(blocks), _BUFFERS_MAX):
                _write(handle, blocks[start : start + _BUFFERS_MAX])
    if is_hole:
        os.ftruncate(handle, end)


def _blocks(pieces: Iterable[bytes], offset: int) -> Iterator[tuple[bool, memoryview]]:
    """The pieces, cut where the file's blocks end, and whether each part is zeros."""
    for piece in pieces:
        view, start = memoryview(piece), 0
        while block := view[start : start + BLOCK_BYTES - (offset + start) % BLOCK_BYTES]:
            yield piece.startswith(_ZEROS[: len(block)], start), block
            start += len(block)
        offset += start


def _write(handle: int, blocks: list[memoryview]) -> None:
    written = os.writev(handle, blocks)
    rest = memoryview(b"".join(blocks) if written < sum(map(len, blocks)) else b"")[written:]
    while rest:
        rest = rest[os.write(handle, rest) :]
