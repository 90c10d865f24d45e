"""Converts the stored rows of images to the API's encodings, and caches the results.

The cache is keyed by the row's bytes, so it is never stale.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from raftreg.state.encoding.image_rows import unpack_image
from raftreg.state.schema import Image

# For each encoding. That holds about 4,000 of Nova's backups, or five full pages.
_CACHED_BYTES_MAX = 8 << 20
# A few larger images would displace all others.
_CACHED_IMAGE_BYTES_MAX = 16 << 10
# What Python needs for an entry, apart from its bytes.
_ENTRY_BYTES = 128


class ImageEncoder:
    """Encodes stored images in one encoding. Its cache is emptied when it is full."""

    def __init__(self, encode: Callable[[Image], bytes]) -> None:
        self._encode = encode
        self._cached: dict[bytes, bytes] = {}
        self._cached_bytes = 0

    def encode(self, row: bytes, image: Image | None = None) -> bytes:
        """Return the encoded image of a stored row. A caller that has decoded the row passes the `image` too."""
        encoded = self._cached.get(row)
        if encoded is not None:
            return encoded
        encoded = self._encode(image or unpack_image(row))
        if len(encoded) <= _CACHED_IMAGE_BYTES_MAX:
            if self._cached_bytes >= _CACHED_BYTES_MAX:
                self._cached.clear()
                self._cached_bytes = 0
            self._cached[row] = encoded
            self._cached_bytes += len(row) + len(encoded) + _ENTRY_BYTES
        return encoded


_MSGPACK = ImageEncoder(msgspec.msgpack.Encoder().encode)
# orjson returns kilobytes of spare capacity with each result. The two differ only for bytes, which no image has.
_JSON = ImageEncoder(msgspec.json.Encoder().encode)


def image_encoder(*, as_msgpack: bool) -> ImageEncoder:
    return _MSGPACK if as_msgpack else _JSON
