"""Supplies the data of the chunks that a copy by chunk lists must store: from the other zone, or from this store."""

from collections import deque

from blake3 import blake3

from zonegw.blobs.dedup.chunks import ZEROS, Chunk, Damaged
from zonegw.blobs.dedup.layout import Span
from zonegw.blobs.dedup.matching import Part, size_of


class NotAsListed(Damaged):
    """A copy by chunk lists has failed, for example because the lists or received chunks don't match the image."""


class Assembly:
    """Fills the new chunks among `parts`, which start at `offset` in the image, with their data as these arrive.

    `fragments` are the places of the new chunks that this store already has, one chunk each. The other new chunks come
    from the other zone, as the image's `remote_ranges`. A repeated chunk gets its data only the first time.
    """

    def __init__(self, parts: list[Part], offset: int, fragments: list[Span]) -> None:
        self.remote_ranges: list[tuple[int, int]] = []
        self._parts = deque(parts)
        self._unread = {place.digests[0]: place for place in fragments}
        self._read: dict[bytes, bytes] = {}
        self._received: list[bytes | memoryview] = []
        # The digests of the new chunks that have not been taken yet.
        self._lacking: set[bytes] = set()
        for part in parts:
            if isinstance(part, Chunk) and part.digest != ZEROS and part.digest not in self._lacking:
                self._lacking.add(part.digest)
                if part.digest not in self._unread:
                    self._want_remote(offset, offset + part.size)
            offset += size_of(part)

    def _want_remote(self, start: int, end: int) -> None:
        if self.remote_ranges and self.remote_ranges[-1][1] == start:
            start, _ = self.remote_ranges.pop()
        self.remote_ranges.append((start, end))

    @property
    def is_complete(self) -> bool:
        return not self._parts

    def next_fragments(self, size: int) -> list[Span]:
        """Return the places of the next fragments, about `size` bytes, if the next part is a fragment without data."""
        places: list[Span] = []
        if isinstance(part := self._parts[0], Chunk) and part.digest in self._unread:
            for place in self._unread.values():
                places.append(place)
                size -= place.sizes[0]
                if size <= 0:
                    break
        return places

    def add_fragments(self, places: list[Span], chunks: dict[bytes, dict[int, bytes]]) -> None:
        """Supply the verified `chunks`, by pack and slot, that were read from `places`. Raises NotAsListed."""
        for place in places:
            if place.first not in chunks[place.pack]:
                raise NotAsListed(f"pack {place.pack.hex()} has lost a chunk that the copy reuses")
            del self._unread[place.digests[0]]
            self._read[place.digests[0]] = chunks[place.pack][place.first]

    def waits_for_remote(self) -> bool:
        """Return whether the next part needs more bytes from the other zone, provided that it is no unread fragment."""
        part = self._parts[0]
        is_remote = isinstance(part, Chunk) and part.digest in self._lacking and part.digest not in self._read
        return is_remote and sum(map(len, self._received)) < size_of(part)

    def add_remote(self, batch: list[bytes]) -> None:
        """Supply the next bytes of `remote_ranges`. Raises NotAsListed if there are none."""
        if not batch:
            raise NotAsListed("the other zone has sent fewer bytes than the chunk list has")
        self._received += batch

    def take_ready(self) -> list[Part]:
        """Remove and return the next parts, as far as their data have arrived. It blocks. Raises NotAsListed."""
        ready = list[Part]()
        held = memoryview(self._received[0] if len(self._received) == 1 else b"".join(self._received))
        while self._parts:
            part = self._parts[0]
            if isinstance(part, Chunk) and part.digest in self._lacking:
                if part.digest in self._read:
                    part = part._replace(data=memoryview(self._read.pop(part.digest)))
                elif part.digest in self._unread or len(held) < part.size:
                    break
                else:
                    part = part._replace(data=held[: part.size])
                    held = held[part.size :]
                    if blake3(part.data).digest() != part.digest:
                        raise NotAsListed("a received chunk doesn't match its digest in the chunk list")
                self._lacking.remove(part.digest)
            ready.append(part)
            self._parts.popleft()
        self._received = [bytes(held)]
        return ready
