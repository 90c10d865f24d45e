"""Compresses bulk metadata for the link with Zstandard, and unpacks them within a bound."""

import zstandard

ENCODING = "zstd"
WORTHWHILE_BYTES = 2048
"""The smallest size worth compressing. Smaller data fill at most two packets."""
# Metadata gain little from higher levels, and this one takes about 2 ms for a mebibyte.
_LEVEL = 1


class TooLarge(ValueError):
    """The unpacked data would exceed their bound."""


def compress(data: bytes) -> bytes:
    """Compress data into one Zstandard frame that states its uncompressed size."""
    return zstandard.compress(data, _LEVEL)


def decompress(frame: bytes, max_bytes: int) -> bytes:
    """Unpack a result of `compress`. Raises TooLarge before it allocates more than `max_bytes`, and ValueError."""
    try:
        size = zstandard.frame_content_size(frame)
        if size < 0:
            raise ValueError("the Zstandard frame does not state its unpacked size")
        if size > max_bytes:
            raise TooLarge(f"the data unpack to {size} bytes; the limit is {max_bytes}")
        return zstandard.ZstdDecompressor().decompress(frame, allow_extra_data=False)
    except (zstandard.ZstdError, TypeError) as error:
        raise ValueError(f"the data are not one valid Zstandard frame: {error}") from None
