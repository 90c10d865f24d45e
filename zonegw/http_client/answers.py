"""Answers of Keystone, of data stores and of other zones that are read as a whole. A server may send any amount."""

import aiohttp

# A service catalogue of a thousand regions, or three times the longest page of a list of Swift.
ANSWER_MAX_BYTES = 8 << 20


class TooLong(ConnectionError):
    """An answer that is longer than any that a working server sends."""


async def whole_body(answer: aiohttp.ClientResponse, max_bytes: int = ANSWER_MAX_BYTES) -> bytes:
    """The body. Raises TooLong, and errors of aiohttp."""
    body = bytearray()
    async for piece in answer.content.iter_any():
        body += piece
        if len(body) > max_bytes:
            raise TooLong(f"its answer has more than {max_bytes} bytes")
    return bytes(body)
