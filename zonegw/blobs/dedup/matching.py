"""Finds which parts of a new image are stored already, without work in Python for each unchanged chunk.

A pack has its chunks in the order of the image that brought them. So after a known chunk, the next slots of its pack
are the best guess: they give the sizes to cut, and the digests to expect. Only where that guess fails are the data cut
by their content, and looked up.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterable, Sequence
from itertools import accumulate, compress, count, islice
from operator import ne
from typing import Protocol

from blake3 import blake3

from zonegw.blobs.dedup.chunks import ZEROS, Chunk, Entry, chunks_in
from zonegw.blobs.dedup.layout import Span

# The most chunks that one query looks up, in regions without matches.
_AT_ONCE_MAX = 128
_NO_DATA = memoryview(b"")

Part = Span | Chunk
"""A part of a new image: either a span of chunks that are already stored, or a single new or all-zero chunk."""
Find = Callable[[set[bytes]], dict[bytes, Span]]
"""A function that looks up digests. For each stored chunk it returns a span that starts with that chunk."""


class Source(Protocol):
    def take(self, limit: int, /) -> list[Chunk]:
        """Consume and return up to `limit` next chunks of the image; an empty list at the end."""

    def skip(self, expected: Span, /) -> int:
        """Consume the next chunks as long as they equal those of `expected`, and return how many did."""


class Bytes:
    """A source of chunks that cuts them from a buffer of image data.

    Unless `is_last`, the final chunk is left unconsumed, because it may continue in the next buffer.
    """

    def __init__(self, data: bytes, *, is_last: bool) -> None:
        self._data = data
        self._is_last = is_last
        self._position = 0

    def take(self, limit: int) -> list[Chunk]:
        chunks = list(islice(chunks_in(self._data, self._position, is_last=self._is_last), limit))
        self._position += sum(chunk.size for chunk in chunks)
        return chunks

    def skip(self, expected: Span) -> int:
        ends = list(accumulate(expected.sizes, initial=self._position))
        del ends[bisect_right(ends, len(self._data)) :]
        views = map(memoryview(self._data).__getitem__, map(slice, ends, ends[1:]))
        same = _common_prefix_length(map(blake3.digest, map(blake3, views)), expected.digests, len(ends) - 1)
        self._position = ends[same]
        return same


class Entries:
    """A source of chunks that takes them from a list of digests and sizes. The chunks that it returns have no data."""

    def __init__(self, entries: Sequence[Entry]) -> None:
        self._entries = entries
        self._position = 0

    def take(self, limit: int) -> list[Chunk]:
        chunks = [Chunk(*entry, _NO_DATA) for entry in self._entries[self._position : self._position + limit]]
        self._position += len(chunks)
        return chunks

    def skip(self, expected: Span) -> int:
        entries = self._entries[self._position : self._position + len(expected.sizes)]
        same = _common_prefix_length(entries, zip(expected.digests, expected.sizes, strict=True), len(entries))
        self._position += same
        return same


def _common_prefix_length(actual: Iterable[object], expected: Iterable[object], limit: int) -> int:
    """Return the length of the common prefix of two iterables, or `limit` if no item differs.

    No item after the first difference is consumed.
    """
    return next(compress(count(), map(ne, actual, expected)), limit)


def parts_of(source: Source, find: Find) -> list[Part]:
    """Split `source` into spans of stored chunks, which `find` looks up, and new chunks."""
    parts: list[Part] = []
    at_once = 1
    while chunks := source.take(at_once):
        wanted = {chunk.digest for chunk in chunks} - {ZEROS}
        found = find(wanted) if wanted else {}
        span = None
        for chunk in chunks:
            span = found.get(chunk.digest)
            if span and span.sizes[0] != chunk.size:  # another zone's list is wrong
                span = None
            parts.append(chunk if span is None else span.part(0, 1))
        same = 0 if span is None else source.skip(span.part(1))
        if span is not None and same:
            parts[-1] = span.part(0, 1 + same)
            at_once = 1
        elif wanted:
            at_once = min(2 * at_once, _AT_ONCE_MAX)
    return parts


def size_of(part: Part) -> int:
    return sum(part.sizes) if isinstance(part, Span) else part.size
