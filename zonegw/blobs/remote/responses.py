"""Checks the responses of other zones' gateways, and names the ways in which a request to them fails."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import TypeVar

import aiohttp
import msgspec

from raftreg.listeners import transports
from raftreg.wan import tcp
from zonegw.config.stores import StoreName
from zonegw.errors import DataUnavailable, ZoneDown

T = TypeVar("T")

# The size limit of a response that is not image data.
RESPONSE_BYTES_MAX = 65_536
# The most characters of another zone's message that an error or log line quotes.
_TEXT_CHARS_MAX = 500


class ZoneFails(DataUnavailable):
    """The other zone has returned a server error. A retry may succeed soon."""


class ZoneBusy(DataUnavailable):
    """The other zone has refused a read, because it already sends this zone as many streams as it allows."""


class Interrupted(DataUnavailable):
    """A transfer from or to another zone broke off or stalled. The receiver may keep the data that have arrived."""


OUTAGES = (ZoneDown, ZoneFails, Interrupted)
"""The errors after which a transfer waits for the other zone, and continues."""


class NotThere(DataUnavailable):
    """The other zone doesn't provide the requested data, usually because it lacks them."""


class OrderFailed(DataUnavailable):
    """Another zone was asked to fetch an image's data itself, and did not confirm that it has stored them.

    Uploading the data to that zone may still succeed: it may just not see the image, or be unable to connect to this
    zone.
    """


class UploadResult(msgspec.Struct):
    """What another zone has stored for an upload or an order."""

    size: int
    md5: str
    sha512: str
    store: StoreName


@asynccontextmanager
async def streaming(response: aiohttp.ClientResponse) -> AsyncIterator[None]:
    """Release a long response after the block, and reset its connection if the body has not arrived completely.

    An orderly close of TLS goes on reading. After an outage, the sender would fill the link with data that are dropped.
    """
    transport = response.connection.transport if response.connection else None
    async with response:
        try:
            yield
        finally:
            if transport is not None and response.connection is not None:
                tcp.discard_on_close(tcp.socket_of(transport))
                transports.abort(transport)


def decoded(zone: str, content: bytes, form: type[T]) -> T:
    """Decode the JSON that `zone` has returned. Raises DataUnavailable unless it has this form."""
    try:
        return msgspec.json.decode(content, type=form)
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise DataUnavailable(f"zone {zone} returned an invalid response", cause=error) from None


def printable(content: bytes | str) -> str:
    """Return the start of another zone's message as one printable line, for error messages."""
    text = content if isinstance(content, str) else content.decode(errors="replace")
    return "".join(char if char.isprintable() else " " for char in text[:_TEXT_CHARS_MAX])


def refusal(zone: str, status: int, content: bytes) -> DataUnavailable:
    """Return the error for a response with an unexpected HTTP status."""
    kind = ZoneFails if status == DataUnavailable.http_status else DataUnavailable
    return kind(f"zone {zone} can't process the request now", cause=f"HTTP {status}: {printable(content)}")
