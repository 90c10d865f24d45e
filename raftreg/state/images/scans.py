"""Reads the images for one page from a single version of the state, even if the reader pauses.

Fetching a stored row takes a tenth of the time of decoding and encoding it. So a reader that must pause first copies
the rows that it may still need, and continues with these copies.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

from raftreg.state.encoding.image_rows import unpack_image
from raftreg.state.schema import Image

SCAN_BYTES_MAX = 2 << 20
"""The size of the stored rows at which a scan ends. It bounds the memory of a paused reader."""

Matches = Callable[[Image], bool]
Candidate = tuple[int, bytes | None]
"""An image's number and its stored row. The row is None if the image is already known not to match."""


class Scan:
    """A pass over at most `rows_max` of the `candidates` for a page. Without `matches`, each row is in the page.

    The candidates may come from a view. Call `detach` before that view ends, and `end` after the last read.
    """

    def __init__(self, candidates: Iterator[Candidate], rows_max: int, matches: Matches | None) -> None:
        self._unread = _bounded(candidates, rows_max)
        self._matches = matches
        self._is_detached = False
        self._is_cut = False
        self._number = 0

    def __iter__(self) -> Iterator[tuple[bytes | None, Image | None]]:
        """Yield each candidate's row, or None if it doesn't match, and its image if the filter had to decode it."""
        matches = self._matches
        while candidate := next(self._unread, None):
            if candidate is _CUT:
                self._is_cut = True
                return
            self._number, row = candidate
            if row is None or matches is None:
                yield row, None
            else:
                image = unpack_image(row)
                yield (row, image) if matches(image) else (None, None)

    def detach(self) -> None:
        """Copy the unread rows, so that the scan needs its view no longer."""
        if not self._is_detached:
            self._unread = iter(list(self._unread))
            self._is_detached = True

    def end(self) -> int | None:
        """End the scan. Return the number of the last image that was examined, or None if no candidate follows it."""
        has_more = self._is_cut or next(self._unread, None) is not None
        self._unread = iter(())
        return self._number if has_more else None

    def page(self, limit: int) -> tuple[list[Image], int | None]:
        """Return up to `limit` matching images, at least 1, and the result of `end`."""
        images = []
        for row, image in self:
            if row is not None:
                images.append(image or unpack_image(row))
            if len(images) >= limit:
                break
        return images, self.end()


# Follows the last candidate of a scan that has reached a bound. No image has the number 0.
_CUT: Candidate = (0, None)


def _bounded(candidates: Iterator[Candidate], rows_max: int) -> Iterator[Candidate]:
    size = 0
    for count, candidate in enumerate(candidates):
        if count == rows_max or size >= SCAN_BYTES_MAX:
            yield _CUT
            return
        size += len(candidate[1] or b"")
        yield candidate
