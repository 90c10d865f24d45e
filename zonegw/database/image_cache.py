"""A cache of recently read images in decoded form, with their serialized forms for responses.

An image is cached with the bytes of its rows, and is returned only to a reader that has just read the same bytes. So
the cache needs no invalidation: it doesn't matter who changes a row, or whether the change is committed.
"""

from collections import OrderedDict
from collections.abc import Callable, Hashable
from typing import Any, cast

from zonegw.records import Image

# The total size of the cached images' rows: some thousand images. Decoded, they take about seven times as much.
ROWS_MAX_BYTES = 2 << 20

Rows = tuple[bytes | None, bytes | None]
"""The rows of an image in the catalogue and in the overlay."""


class _CachedImage(dict[str, Any]):
    """A cached image with its serialized forms. A modified copy, such as `image | {...}`, is a plain dict."""

    __slots__ = ("rows", "texts")

    def __init__(self, image: Image, rows: Rows) -> None:
        super().__init__(image)
        self.rows = rows
        self.texts: dict[Hashable, bytes] = {}


class DecodedImages:
    """A cache of decoded images by key, which evicts the oldest. Readers share the images and must not modify them."""

    def __init__(self, rows_max_bytes: int = ROWS_MAX_BYTES) -> None:
        self._rows_max_bytes = rows_max_bytes
        self._rows_bytes = 0
        self._images: OrderedDict[bytes, _CachedImage] = OrderedDict()

    def get(self, key: bytes, rows: Rows) -> Image | None:
        """Return the cached image if it was decoded from exactly these rows, else None."""
        cached: Any = self._images.get(key)
        return cached if cached is not None and cached.rows == rows else None

    def keep(self, key: bytes, rows: Rows, image: Image) -> Image:
        """Cache the image that was decoded from `rows`, replacing any earlier version, and return the cached object."""
        if (earlier := self._images.pop(key, None)) is not None:
            self._rows_bytes -= _size(earlier.rows)
        cached = self._images[key] = _CachedImage(image, rows)
        self._rows_bytes += _size(rows)
        while self._rows_bytes > self._rows_max_bytes:
            self._rows_bytes -= _size(self._images.popitem(last=False)[1].rows)
        return cast("Image", cached)


def encode_cached(image: Image, encode: Callable[[Image, Any], bytes], form: Hashable) -> bytes:
    """Return `encode(image, form)`, computed only once per `form` if the image comes from the cache.

    `encode` must depend only on its arguments, and `form` must have few distinct values.
    """
    cached: object = image
    if not isinstance(cached, _CachedImage):
        return encode(image, form)
    text = cached.texts.get((encode, form))
    if text is None:
        # A copy, since an encoder may return the text in a larger buffer.
        text = cached.texts[encode, form] = bytes(memoryview(encode(image, form)))
    return text


def _size(rows: Rows) -> int:
    return len(rows[0] or b"") + len(rows[1] or b"")
