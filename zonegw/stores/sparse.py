"""Finds zeros in data, and writes files with holes in their place. Raw disks are mostly zeros."""

import os
from collections.abc import Iterable, Iterator
from itertools import groupby
from operator import itemgetter

# Smaller holes would fragment the file, and take more calls than they save.
BLOCK_BYTES = 64 << 10
_ZEROS = memoryview(bytes(BLOCK_BYTES))
# The maximum number of buffers in one call of writev.
_BUFFERS_MAX = 1024
# Zeros are detected by page, because guest file systems allocate pages. Skipping a shorter gap than the minimum is not
# worth an extra request.
_PAGE = bytes(4096)
_GAP_MIN_BYTES = 16 << 10


def data_runs(piece: bytes, offset: int = 0) -> list[tuple[int, int]]:
    """Return the (start, end) ranges of `piece` that must be written; everything outside them is zeros.

    `offset` is the position of `piece` in its image, and aligns the ranges to pages.
    """
    runs: list[tuple[int, int]] = []
    start = 0
    size = len(piece)
    while start < size:
        end = min(size, start + len(_PAGE) - (offset + start) % len(_PAGE))
        if not piece.startswith(_PAGE[: end - start], start):
            if runs and start - runs[-1][1] < _GAP_MIN_BYTES:
                start = runs.pop()[0]
            # Skip ahead: if a page this close holds data, no gap of the minimum size fits before it.
            while end + _GAP_MIN_BYTES <= size and not piece.endswith(_PAGE, 0, end + _GAP_MIN_BYTES):
                end += _GAP_MIN_BYTES
            runs.append((start, end))
        elif piece.startswith(_ZEROS, end):
            end += len(_ZEROS)
        start = end
    return runs


def write_sparse(handle: int, pieces: Iterable[bytes]) -> None:
    """Append `pieces` to a file, with holes for blocks of zeros. The file position must be at the end. Raises
    OSError.
    """
    end = os.lseek(handle, 0, os.SEEK_CUR)
    is_hole = False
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
    """Split `pieces` at the file's block boundaries, and yield (is all zeros, bytes) for each part."""
    for piece in pieces:
        view = memoryview(piece)
        start = 0
        while block := view[start : start + BLOCK_BYTES - (offset + start) % BLOCK_BYTES]:
            yield piece.startswith(_ZEROS[: len(block)], start), block
            start += len(block)
        offset += start


def _write(handle: int, blocks: list[memoryview]) -> None:
    written = os.writev(handle, blocks)
    if written >= sum(map(len, blocks)):
        return
    rest = memoryview(b"".join(blocks))[written:]
    while rest:
        rest = rest[os.write(handle, rest) :]
