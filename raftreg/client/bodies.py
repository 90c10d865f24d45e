"""The bodies of the client's requests and responses: their compression, and their count in bytes."""

from dataclasses import dataclass

import aiohttp

from raftreg.wan import compression
from raftreg.wan.connector import RequestTimeout

UNPACKED_MAX_BYTES = 64 << 20
"""The bound of a compressed response or feed message. Peers compress only much smaller ones."""


@dataclass(slots=True)
class Traffic:
    """The bytes of all bodies, as they have crossed the link."""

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
    """Decompress what a peer has sent. Invalid data raise the error of a broken connection."""
    try:
        return compression.decompress(data, UNPACKED_MAX_BYTES)
    except ValueError as error:
        raise aiohttp.ClientPayloadError(str(error)) from None
