"""Size-limited reading of whole responses from Keystone, data stores and other zones, which could send any amount."""

import aiohttp

# Enough for a service catalogue of a thousand regions, or three times the longest page of a Swift listing.
RESPONSE_MAX_BYTES = 8 << 20


class TooLong(ConnectionError):
    """A response exceeds the size limit, which is above anything that a working server sends."""


async def whole_body(response: aiohttp.ClientResponse, max_bytes: int = RESPONSE_MAX_BYTES) -> bytes:
    """Read and return a response's whole body. Raises TooLong beyond `max_bytes`, and aiohttp's errors."""
    body = bytearray()
    async for piece in response.content.iter_any():
        body += piece
        if len(body) > max_bytes:
            raise TooLong(f"the server's response has more than {max_bytes} bytes")
    return bytes(body)
