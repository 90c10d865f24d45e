"""Spool: sorts more records than fit into memory. Each *run* is a file of sorted records in compressed blocks."""

import heapq
import os
from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from itertools import accumulate
from pathlib import Path

import msgspec
import zstandard

from raftreg.storage.durable import sync_directory
from zonegw.errors import StorageFull

# A merge holds one block of each run, and those of one round.
BLOCK_BYTES = 32 << 10
ROUND_BLOCKS = 128
_LENGTH_BYTES = 4


class SpoolLost(Exception):
    """A file of the spool is missing or corrupt."""


class Spool:
    """An external merge sort, whose sorted runs are the files `name`.0, `name`.1, … in `directory`. All methods
    block.
    """

    def __init__(self, directory: Path, name: str) -> None:
        self._directory = directory
        self._name = name
        self._decompress = zstandard.ZstdDecompressor().decompress

    def write(self, run: int, records: list[bytes]) -> None:
        """Sort the records in place, and store them durably as the run with this number. Raises StorageFull."""
        records.sort()
        compress = zstandard.ZstdCompressor(level=1, write_checksum=True).compress
        ends = list(accumulate(map(len, records), initial=0))
        first = 0
        try:
            with self._file(run).open("wb") as file:
                while first < len(records):
                    last = bisect_left(ends, ends[first] + BLOCK_BYTES)
                    block = compress(msgspec.msgpack.encode(records[first:last]))
                    file.write(len(block).to_bytes(_LENGTH_BYTES) + block)
                    first = last
                file.write(bytes(_LENGTH_BYTES))
                file.flush()
                os.fsync(file.fileno())
            sync_directory(self._directory)
        except OSError as error:
            raise StorageFull(f"{self._directory} can't be written ({error.strerror}); check its disk") from error

    def merged(self, runs: int) -> Iterator[list[bytes]]:
        """Merge the first `runs` runs, and yield their records in order, some megabytes at a time. Raises SpoolLost."""
        # The last record read of each run, and where its next block is. No unread record is below the lowest of them.
        heads = [(b"", run, 0) for run in range(runs)]
        pool: list[bytes] = []
        while heads:
            for _ in range(ROUND_BLOCKS):
                _, run, offset = heapq.heappop(heads)
                records, offset = self._block(run, offset)
                if records:
                    pool += records
                    heapq.heappush(heads, (records[-1], run, offset))
                elif not heads:
                    break
            pool.sort()
            count = bisect_right(pool, heads[0][0]) if heads else len(pool)
            yield pool[:count]
            del pool[:count]

    def _block(self, run: int, offset: int) -> tuple[list[bytes], int]:
        """Read the block at `offset` of a run, and return its records (none at the end) and the next block's offset.

        The file is closed each time, because there may be more runs than file descriptors.
        """
        try:
            with self._file(run).open("rb") as file:
                file.seek(offset)
                length = file.read(_LENGTH_BYTES)
                if length == bytes(_LENGTH_BYTES) and not file.read(1):
                    return [], offset
                return msgspec.msgpack.decode(self._decompress(file.read(int.from_bytes(length)))), file.tell()
        except (OSError, MemoryError, zstandard.ZstdError, msgspec.DecodeError) as error:
            raise SpoolLost(f"{self._file(run)} can't be read: {error}") from error

    def remove(self, runs: int) -> None:
        for run in range(runs):
            self._file(run).unlink(missing_ok=True)

    def _file(self, run: int) -> Path:
        return self._directory / f"{self._name}.{run}"
