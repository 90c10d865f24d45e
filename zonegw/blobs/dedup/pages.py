"""Builds the content of a new manifest: the pages that list the image's chunks, and the digest of that list."""

from blake3 import blake3

from zonegw.blobs.dedup.chunks import ZEROS, compress
from zonegw.blobs.dedup.layout import HOLE, RUN, Span
from zonegw.blobs.dedup.scratch import Draft

PAGE_RUNS = 1024
_PAGE_BYTES = 256 << 20
_RUN_BYTES = 64 << 20


class Pages:
    """Builds a manifest's pages from the image's chunks, which must be added in order.

    The pages stay in memory until `draft.flush`.
    """

    def __init__(self, draft: Draft) -> None:
        self.draft = draft
        self.ends: list[int] = []
        self._page = bytearray()
        self._page_start = 0
        self._run_start = 0
        self._end = 0
        self._pack = HOLE
        self._first = 0
        self._slots = 0
        self._digest = blake3()
        self._zeros = 0

    def add(self, span: Span) -> None:
        self._end_hole()
        self._digest.update(b"".join(span.digests))
        self._extend(span.pack, span.first, len(span.sizes), sum(span.sizes))

    def add_hole(self, size: int) -> None:
        self._zeros += size
        self._extend(HOLE, 0, 0, size)

    def _end_hole(self) -> None:
        if self._zeros:
            self._digest.update(ZEROS + self._zeros.to_bytes(8, "little"))
            self._zeros = 0

    def _extend(self, pack: bytes, first: int, slots: int, size: int) -> None:
        if pack != self._pack or first != self._first + self._slots or self._end - self._run_start >= _RUN_BYTES:
            self.end_run()
            self._pack = pack
            self._first = first
        self._slots += slots
        self._end += size

    def end_run(self, ends_page: bool = False) -> None:
        if self._end > self._run_start:
            self._page += RUN.pack(self._pack, self._first, self._slots, self._end - self._run_start)
            self._run_start = self._end
            self._first += self._slots
            self._slots = 0
        is_full = len(self._page) >= PAGE_RUNS * RUN.size or self._end - self._page_start >= _PAGE_BYTES
        if self._page and (ends_page or is_full):
            page = bytes(self._page)
            self._page = bytearray()
            self._page_start = self._end
            self.draft.add(blake3(page).digest(), len(page), compress(page))
            self.ends.append(self._end)

    def end(self) -> str:
        """Finish the last page, and return the digest of the chunk list, which doesn't depend on where chunks are
        stored.
        """
        self.end_run(True)
        self._end_hole()
        return self._digest.hexdigest()
