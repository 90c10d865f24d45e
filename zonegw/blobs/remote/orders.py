"""The status of an order, which the zone that fetches the image reports to the zone that has ordered the copy.

The response to an order has one line of JSON each second, and ends with the result. The order goes on if that response
breaks, and `GET orders/KEY` continues it.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Literal

import aiohttp
import msgspec
from aiohttp.http import HttpProcessingError

from raftreg.service.backoff import Backoff
from zonegw.blobs.remote.responses import (
    RESPONSE_BYTES_MAX,
    Interrupted,
    OrderFailed,
    UploadResult,
    decoded,
    printable,
    refusal,
    streaming,
)
from zonegw.config.limits import Limits
from zonegw.errors import DataUnavailable, ZoneDown
from zonegw.http_client.responses import whole_body

CONTENT_TYPE = "application/x-zonegw-order-status"
# The most lines in the responses to one order, which suffice for twelve days.
_REPORTS_MAX = 1 << 20
# How often the zone may deny knowing the order. A balancer may have to choose several gateways to reach the right one.
_DENIALS_MAX = 8

# Receives the offset that a transfer has reached, or None if that is unknown.
Report = Callable[[int | None], None]
# "unreachable": the zone could not read from the sources. "interrupted": it has a passing fault of its own.
FailureKind = Literal["unreachable", "interrupted", "other"]


class Failure(msgspec.Struct):
    kind: FailureKind
    message: str


class OrderStatus(msgspec.Struct, omit_defaults=True):
    """One line of the response to an order. The last line has `stored` or `failure`."""

    done_bytes: int = 0
    stored: UploadResult | None = None
    failure: Failure | None = None


class _Disconnected(Exception):
    """The connection to the zone is lost, and the order may still be running there."""


class Order:
    """One order to `zone`, which is followed through outages of up to `fetch_outage_max_s`.

    `send(method, endpoint)` sends a request to the order's route. `idle_max_s()` is how long the zone may be silent.
    """

    def __init__(
        self,
        zone: str,
        send: Callable[[str, str], Awaitable[aiohttp.ClientResponse]],
        idle_max_s: Callable[[], float],
        limits: Limits,
        report: Report,
    ) -> None:
        self._zone = zone
        self._send = send
        self._idle_max_s = idle_max_s
        self._limits = limits
        self._report = report
        self._clock = asyncio.get_running_loop().time
        self._backoff = Backoff(limits.retry_delay_min_s, limits.retry_delay_max_s)
        self._heard_at = self._clock()
        self._status = OrderStatus()
        self._lines = 0
        self._denials = 0
        self._was_disconnected = False

    async def run(self, chosen: str, endpoints: Callable[[], list[str]]) -> UploadResult:
        """Place the order at the endpoint `chosen`, one of the zone's `endpoints()`, and return what was stored.

        Raises ZoneDown or Interrupted if a new order may succeed later, OrderFailed if it would not, and the errors of
        `report`.
        """
        with suppress(_Disconnected):
            return await self._request("POST", chosen)
        self._was_disconnected = True
        while self._clock() - self._heard_at < self._limits.fetch_outage_max_s:
            self._report(self._status.done_bytes)
            for endpoint in sorted(endpoints(), key=lambda endpoint: endpoint.rstrip("/") != chosen):
                lines_before = self._lines
                with suppress(_Disconnected):
                    return await self._request("GET", endpoint)
                if self._lines > lines_before:
                    break  # no other gateway has the order
            await asyncio.sleep(self._backoff.next_s())
        raise ZoneDown(f"zone {self._zone} can't be reached")

    async def _request(self, method: str, endpoint: str) -> UploadResult:
        try:
            response = await self._send(method, endpoint)
        except (TimeoutError, aiohttp.ClientError, OSError, DataUnavailable):
            raise _Disconnected from None
        async with streaming(response):
            if response.status == 200 and response.content_type == CONTENT_TYPE:
                return await self._follow(response)
            if method == "POST":
                raise await self._read_refusal(response)
        if response.status < 500:
            self._denials += 1
            self._backoff.reset()
        if self._denials >= _DENIALS_MAX:
            raise Interrupted(f"zone {self._zone} has lost the order for the copy, as in a restart")
        raise _Disconnected

    async def _follow(self, response: aiohttp.ClientResponse) -> UploadResult:
        while True:
            self._status = await self._read_status(response)
            self._heard_at = self._clock()
            self._denials = 0
            self._backoff.reset()
            self._report(self._status.done_bytes)
            if self._status.stored is not None:
                return self._status.stored
            if self._status.failure is not None:
                raise self._error_for(self._status.failure)

    async def _read_status(self, response: aiohttp.ClientResponse) -> OrderStatus:
        try:
            async with asyncio.timeout(self._idle_max_s()):
                line = await response.content.readline()
        except (TimeoutError, aiohttp.ClientError, OSError, ValueError, HttpProcessingError):
            raise _Disconnected from None
        self._lines += 1
        if self._lines > _REPORTS_MAX:
            raise self._failed("the response is too long")
        try:
            return decoded(self._zone, line, OrderStatus)
        except DataUnavailable as error:
            raise self._failed(error) from None

    def _error_for(self, failure: Failure) -> DataUnavailable:
        # A zone that can't reach this one, although this one has reached it all the time, is behind a firewall.
        is_outage = failure.kind == "unreachable" and self._was_disconnected
        cause = printable(failure.message)
        if is_outage or failure.kind == "interrupted":
            return Interrupted(f"the transfer to zone {self._zone} was interrupted", cause=cause)
        return self._failed(cause)

    async def _read_refusal(self, response: aiohttp.ClientResponse) -> DataUnavailable:
        """Return the error for a response to a new order that is not the order's status."""
        if response.status == 200:
            return self._failed(f"its response has the type {printable(response.content_type)}, not {CONTENT_TYPE}")
        try:
            async with asyncio.timeout(self._idle_max_s()):
                content = await whole_body(response, RESPONSE_BYTES_MAX)
        except TimeoutError as error:
            return Interrupted(f"the transfer to zone {self._zone} was interrupted", cause=error)
        except (aiohttp.ClientError, OSError, DataUnavailable) as error:
            return self._failed(error)
        return self._failed(refusal(self._zone, response.status, content))

    def _failed(self, cause: BaseException | str) -> OrderFailed:
        return OrderFailed(f"zone {self._zone} did not fetch the data", cause=cause)
