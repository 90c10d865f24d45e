"""Reads and decompresses the bodies of the client's responses, and counts the bytes transferred."""

from dataclasses import dataclass

import aiohttp

from raftreg.wan import compression
from raftreg.wan.connector import RequestTimeout

UNPACKED_MAX_BYTES = 64 << 20
"""The maximum size to which a compressed response or feed message may expand. Peers compress at most half as much."""


@dataclass(slots=True)
class Traffic:
    """The number of body bytes that a client has sent and received, measured in their compressed form."""

    sent_bytes: int = 0
    received_bytes: int = 0


async def read_body(response: aiohttp.ClientResponse, timeout: RequestTimeout, traffic: Traffic) -> bytes:
    """Return the whole body of a response, uncompressed."""
    pieces = []
    while piece := await response.content.readany():
        pieces.append(piece)
        timeout.record_progress()
        traffic.received_bytes += len(piece)
    data = b"".join(pieces)
    return unpack(data) if response.headers.get("Content-Encoding") == compression.ENCODING else data


def unpack(data: bytes) -> bytes:
    """Decompress data from a peer. Invalid data raise ClientPayloadError, as a broken connection does."""
    try:
        return compression.decompress(data, UNPACKED_MAX_BYTES)
    except ValueError as error:
        raise aiohttp.ClientPayloadError(str(error)) from None
