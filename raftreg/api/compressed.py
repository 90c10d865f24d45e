"""Compression of the API's bodies, for clients that ask for it with `wire.HEADER_COMPRESSION`.

Accept-Encoding can't decide that: HTTP libraries send it by default, even for programs that don't unpack responses.
"""

from functools import lru_cache

from aiohttp import web

from raftreg import errors
from raftreg.protocol import wire
from raftreg.wan import compression

# Larger than the response to a gateway's largest batch, and smaller than the clients' limit for decompression.
_COMPRESSED_MAX_BYTES = 32 << 20


def wants_compression(request: web.Request) -> bool:
    return request.headers.get(wire.HEADER_COMPRESSION) == compression.ENCODING


def is_compressed(request: web.Request) -> bool:
    """Return whether the request's body is compressed. Raises BadRequest for an unsupported encoding."""
    encoding = request.headers.get("Content-Encoding", "identity")
    if encoding not in ("identity", compression.ENCODING):
        raise errors.BadRequest(f"send the body without Content-Encoding, or with {compression.ENCODING}")
    return encoding == compression.ENCODING


def unpack_body(data: bytes, max_bytes: int) -> bytes:
    """Decompress a request's body. Raises TooLarge and BadRequest."""
    try:
        return compression.decompress(data, max_bytes)
    except compression.TooLarge as error:
        raise errors.TooLarge(f"{error} (limits.body_bytes_max); send several requests") from None
    except ValueError as error:
        raise errors.BadRequest(f"the body does not match its Content-Encoding: {error}") from None


def compress_response(response: web.StreamResponse) -> None:
    """Compress a long body of up to `_COMPRESSED_MAX_BYTES`, and announce that requests may be compressed too."""
    response.headers[wire.HEADER_COMPRESSION] = compression.ENCODING
    if not isinstance(response, web.Response) or not isinstance(response.body, bytes):
        return
    if compression.WORTHWHILE_BYTES <= len(response.body) <= _COMPRESSED_MAX_BYTES:
        response.body = compression.compress(response.body)
        response.headers["Content-Encoding"] = compression.ENCODING


def compress_messages(messages: bytes) -> bytes:
    """Wrap a long run of changefeed messages into one message {"type": "compressed", "messages"}."""
    if not compression.WORTHWHILE_BYTES <= len(messages) <= _COMPRESSED_MAX_BYTES:
        return messages
    return _wrap(messages)


@lru_cache(4)  # consumers that are up to date all get the same run
def _wrap(messages: bytes) -> bytes:
    return wire.pack({"type": "compressed", "messages": compression.compress(messages)})
