"""The images that clients have read lately, decoded, with what was made of them.

An image is kept with the bytes of its rows, and is used only for a reader that has just found the same bytes. So
nothing is ever invalidated: it makes no difference who changes a row, or whether the change is committed.
"""

from collections import OrderedDict
from collections.abc import Callable, Hashable
from typing import Any, cast

from zonegw.records import Image

# Of the rows of all images that are kept: some thousand images. Decoded, they take about seven times as much.
ROWS_MAX_BYTES = 2 << 20

Rows = tuple[bytes | None, bytes | None]
"""The rows of an image in the catalogue and in the overlay."""


class _Kept(dict[str, Any]):
    """An image with the texts that were made of it. A changed copy, such as `image | {...}`, is a plain dict."""

    __slots__ = ("rows", "texts")

    def __init__(self, image: Image, rows: Rows) -> None:
        super().__init__(image)
        self.rows = rows
        self.texts: dict[Hashable, bytes] = {}


class DecodedImages:
    """Images by their keys; the oldest are dropped. All readers share them, so none may change one."""

    def __init__(self, rows_max_bytes: int = ROWS_MAX_BYTES) -> None:
        self._rows_max_bytes = rows_max_bytes
        self._rows_bytes = 0
        self._images: OrderedDict[bytes, _Kept] = OrderedDict()

    def get(self, key: bytes, rows: Rows) -> Image | None:
        """The image that was made of these rows, if it is kept."""
        kept: Any = self._images.get(key)
        return kept if kept is not None and kept.rows == rows else None

    def keep(self, key: bytes, rows: Rows, image: Image) -> Image:
        """Keep the image that was made of these rows, in place of an earlier version; returns it as it is kept."""
        if (earlier := self._images.pop(key, None)) is not None:
            self._rows_bytes -= _size(earlier.rows)
        kept = self._images[key] = _Kept(image, rows)
        self._rows_bytes += _size(rows)
        while self._rows_bytes > self._rows_max_bytes:
            self._rows_bytes -= _size(self._images.popitem(last=False)[1].rows)
        return cast("Image", kept)


def text_of(image: Image, encode: Callable[[Image, Any], bytes], form: Hashable) -> bytes:
    """`encode(image, form)`, which must depend on nothing else. For a kept image it is computed once for each `form`,
    of which there must be few."""
    kept: object = image
    if not isinstance(kept, _Kept):
        return encode(image, form)
    text = kept.texts.get((encode, form))
    if text is None:
        # A copy, since an encoder may return the text in a larger buffer.
        text = kept.texts[encode, form] = bytes(memoryview(encode(image, form)))
    return text


def _size(rows: Rows) -> int:
    return len(rows[0] or b"") + len(rows[1] or b"")
