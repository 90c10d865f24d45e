"""Client of other zones' gateways: reads image data from their zones and uploads data to them.

Both sides authenticate with a gateway certificate of the cluster's CA. Another zone chooses its endpoints and its
responses, and may be compromised. So nothing is sent before the certificate shows a gateway of that zone, redirects are
not followed, and responses are bounded in size and time and checked before they are used.
"""

import asyncio
import ssl
from collections import defaultdict
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import ExitStack, aclosing
from functools import partial
from typing import Annotated, Any

import aiohttp
import msgspec
from aiohttp.connector import Connection

from raftreg.credentials.holder import CertificateHolder
from raftreg.listeners import request_log
from raftreg.listeners.pace import incoming
from raftreg.service.causes import cause_of
from raftreg.wan.connector import Connector, RequestTimeout, StaleConnection, address_of
from raftreg.wan.idle_timeout import IdleTimeout
from raftreg.wan.pacing import Pacing
from raftreg.wan.paths import Paths
from zonegw.blobs.remote import frames, orders, tls
from zonegw.blobs.remote.bandwidth import link_bytes
from zonegw.blobs.remote.chunk_lists import Summary
from zonegw.blobs.remote.protocol import (
    BUSY,
    CHUNKS_PATH,
    DATA_PATH,
    IMAGE_HEADER,
    KEPT_PATH,
    OFFSET_HEADER,
    ORDERS_PATH,
    RANGES_PATH,
    READY_PATH,
    STORE_HEADER,
    TRANSFER_HEADER,
)
from zonegw.blobs.remote.ranges import Range
from zonegw.blobs.remote.responses import (
    RESPONSE_BYTES_MAX,
    Interrupted,
    NotThere,
    UploadResult,
    ZoneBusy,
    ZoneFails,
    decoded,
    printable,
    refusal,
    streaming,
)
from zonegw.blobs.remote.traffic import Traffic
from zonegw.config.limits import Limits
from zonegw.config.stores import StoreName
from zonegw.errors import BadRequest, DataUnavailable, StorageFull, ZoneAway, ZoneDown
from zonegw.fair_queue import PROJECT, FairQueue
from zonegw.http_client.responses import whole_body
from zonegw.stores.interface import Digests, Stored

# Stores of one zone that are listed to clients, in a header too. Further ones can still be chosen by name.
STORE_NAMES_MAX = 32


class _Ready(msgspec.Struct):
    """Another gateway's response to the readiness probe: its zone, and the stores that accept new data."""

    zone: str
    stores: tuple[StoreName, ...]


class _Kept(msgspec.Struct):
    size: Annotated[int, msgspec.Meta(ge=0)]


class InterzoneClient:
    """The HTTP client that reads image data from other zones, and uploads to them. `endpoints(zone)` returns URLs."""

    def __init__(self, endpoints: Callable[[str], list[str]], holder: CertificateHolder | None, limits: Limits) -> None:
        self.endpoints = endpoints
        self._limits = limits
        self._ssl = holder.client_context() if holder else None
        # One for each zone, so that no zone can take the connections that the others need.
        self._sessions: dict[str, aiohttp.ClientSession] = {}
        # Uploads wait here, without a deadline. One project's uploads from three gateways fit the other zone's limit.
        places = max(1, limits.interzone_streams_max // 4)
        self._uploads: dict[str, FairQueue] = defaultdict(lambda: FairQueue(places, "uploads to another zone"))
        # Time to connect, plus time to respond.
        self._response_max_s = 2 * limits.fetch_idle_max_s
        # Store names by zone, from its last response.
        self.store_names: dict[str, list[str]] = {}
        self.traffic = Traffic()
        self.pacing = Pacing()
        self._paths: defaultdict[str, Paths] = defaultdict(Paths)
        self._probes: dict[str, asyncio.Task[bool]] = {}

    def timeout(self, zone: str, configured_s: float) -> IdleTimeout:
        """Return a timeout for a short exchange with the zone, which grows with the round trip to it."""
        return IdleTimeout(partial(self._paths[zone].extend_deadline, configured_s))

    def read(self, zone: str, key: str, offset: int) -> AsyncGenerator[bytes]:
        """Stream the data of `key` from `offset` on, from the first gateway of the zone that has them.

        Raises DataUnavailable; ZoneAway if the last gateway times out.
        """
        return self._read(zone, f"{DATA_PATH}/{key}", offset)

    def read_ranges(self, zone: str, key: str, wanted: list[Range]) -> AsyncGenerator[bytes]:
        """Stream these byte ranges of `key` from the zone, one after the other.

        Raises DataUnavailable; NotThere if the zone lacks the data.
        """
        return self._read(zone, f"{RANGES_PATH}/{key}", body=msgspec.msgpack.encode(wanted))

    def read_chunks(self, zone: str, key: str, start: int) -> AsyncGenerator[bytes]:
        """Stream the zone's encoded list of the chunks of `key` from offset `start` (`chunk_lists`)."""
        return self._read(zone, f"{CHUNKS_PATH}/{key}/{start}")

    async def read_summary(self, zone: str, key: str) -> Summary:
        """Return the digests that the zone's manifest records for `key`.

        Raises DataUnavailable; NotThere if the data have no such digests.
        """
        content = b""
        async with aclosing(self._read(zone, f"{CHUNKS_PATH}/{key}")) as pieces:
            while len(content) <= RESPONSE_BYTES_MAX and (piece := await anext(pieces, None)):
                content += piece
        return decoded(zone, content, Summary)

    async def _read(self, zone: str, path: str, offset: int = 0, body: bytes | None = None) -> AsyncGenerator[bytes]:
        problem = DataUnavailable(f"zone {zone} has registered no endpoint for its data")
        endpoints = self.endpoints(zone)
        limits = self._limits
        for endpoint in endpoints:
            try:
                # If another gateway can be tried, do not wait long for this one.
                wait_s = self._response_max_s if endpoint == endpoints[-1] else limits.store_probe_max_s
                async with self.timeout(zone, wait_s):
                    response = await self._get(endpoint, zone, path, offset, body)
            except (TimeoutError, aiohttp.ClientError, OSError, DataUnavailable) as error:
                reached = type(error) if isinstance(error, DataUnavailable) else ZoneDown
                kind = ZoneAway if isinstance(error, TimeoutError) else reached
                if not isinstance(problem, ZoneBusy):
                    problem = kind(f"zone {zone} can't send the data now", cause=f"{endpoint}: {cause_of(error)}")
                continue
            async with streaming(response):
                read = partial(response.content.read, limits.data_chunk_bytes)
                pieces = frames.unpacked if response.content_type == frames.CONTENT_TYPE else incoming
                try:
                    async for piece in pieces(read, self._idle_max_s(zone), limits.transfer_bytes_per_s_min):
                        self.traffic.received[zone] += link_bytes(piece)
                        yield piece
                except (TimeoutError, aiohttp.ClientError, OSError) as error:
                    raise Interrupted(f"the transfer from zone {zone} was interrupted", cause=error) from error
            return
        raise problem

    async def _get(
        self, endpoint: str, zone: str, path: str, offset: int, body: bytes | None
    ) -> aiohttp.ClientResponse:
        headers = {"Accept": frames.CONTENT_TYPE} | ({"Range": f"bytes={offset}-"} if offset else {})
        method = "GET" if body is None else "POST"
        response = await self._request(zone, method, endpoint.rstrip("/") + path, headers=headers, data=body)
        self.traffic.count_sent(zone, len(body or b""))
        if response.status >= 500:
            async with response:
                text = printable(await whole_body(response, RESPONSE_BYTES_MAX))
            kind = ZoneBusy if text == BUSY else ZoneFails
            raise kind(f"the other gateway returned HTTP {response.status}: {text}")
        if response.status not in (200, 206) or (offset and response.status != 206):
            response.release()
            problem = "has no such data" if response.status == 404 else "did not serve the request"
            raise NotThere(f"zone {zone} {problem}", cause=f"{endpoint} returned HTTP {response.status}")
        return response

    # Uploads to other zones.

    async def write(
        self,
        zone: str,
        key: str,
        uuid: str,
        body: AsyncIterator[bytes],
        store: str | None = None,
        transfer: str | None = None,
    ) -> Stored:
        """Upload `body` to the zone's store with that name, or to its default one, under `key` for image `uuid`. When
        this returns, the data are durable there and their digests match. Raises DataUnavailable, StorageFull,
        BadRequest for an unknown store, and errors of `body`.

        Uploads that name the same `transfer` must have the same body. What the zone has kept of it is not sent again.
        """
        async with self._uploads[zone].slot(PROJECT.get()):
            return await self._write(zone, key, body, _subject_headers(uuid, store), transfer)

    async def order(self, zone: str, key: str, uuid: str, store: str | None, report: orders.Report) -> Stored | None:
        """Ask the zone to fetch the data of image `uuid` itself, only the chunks that it lacks, and store them as
        `key`. `report` receives the zone's progress.

        Returns None if the zone has no such `store`. Raises OrderFailed or one of OUTAGES, after which the
        key must not be used again, other DataUnavailable, and the errors of `report`.
        """
        headers = _subject_headers(uuid, store) | {"Accept": orders.CONTENT_TYPE}

        async def send(method: str, endpoint: str) -> aiohttp.ClientResponse:
            return await self._request(zone, method, f"{endpoint.rstrip('/')}{ORDERS_PATH}/{key}", headers=headers)

        async with self._uploads[zone].slot(PROJECT.get()):
            endpoint, ready = await self._first_ready(zone)
            if store is not None and store not in ready.stores:
                return None
            order = orders.Order(zone, send, partial(self._idle_max_s, zone), self._limits, report)
            taken = await order.run(endpoint, partial(self.endpoints, zone))
        return Stored(key, taken.size, taken.md5, taken.sha512, taken.store)

    async def _write(
        self, zone: str, key: str, body: AsyncIterator[bytes], headers: dict[str, str], transfer: str | None
    ) -> Stored:
        endpoint, _ = await self._first_ready(zone)  # the body can be sent only once
        sent = _Sent(key, body)
        offset = 0
        try:
            if transfer is not None:
                headers = headers | {TRANSFER_HEADER: transfer}
                offset = await self._kept_bytes(endpoint, zone, headers)
                headers[OFFSET_HEADER] = str(offset)
            async with asyncio.timeout(None) as watch:
                url = f"{endpoint}{DATA_PATH}/{key}"
                pieces = _from_offset(self._watched(sent, watch), offset)
                packed = frames.packed(pieces, partial(self.traffic.count_sent, zone))
                stored = await self._put(url, zone, headers, packed)
        except (TimeoutError, aiohttp.ClientError, OSError) as error:
            if sent.problem is not None:
                raise sent.problem from None
            raise Interrupted(f"the upload to zone {zone} has failed", cause=error) from error
        if stored != sent.stored(stored.store):
            kind = Interrupted if offset else DataUnavailable  # the next attempt builds on nothing
            raise kind(f"zone {zone} has stored data that differ from those sent; they are discarded")
        return stored

    async def _kept_bytes(self, endpoint: str, zone: str, headers: dict[str, str]) -> int:
        """Return how much of the transfer that `headers` name the gateway has kept from earlier attempts."""
        async with self.timeout(zone, self._response_max_s):
            status, content = await self._request_short(zone, "GET", endpoint + KEPT_PATH, headers=headers)
        return decoded(zone, content, _Kept).size if status == 200 else 0

    async def _put(self, url: str, zone: str, headers: dict[str, str], body: AsyncIterator[bytes]) -> Stored:
        wait = self._limits.interzone_put_wait_max_s
        timeout = aiohttp.ClientTimeout(total=None, sock_connect=self._limits.fetch_idle_max_s, sock_read=wait)
        headers = {"Content-Type": frames.CONTENT_TYPE} | headers
        status, content = await self._request_short(zone, "PUT", url, data=body, headers=headers, timeout=timeout)
        if status == StorageFull.http_status:
            raise StorageFull(f"zone {zone} has no free space for the data", cause=printable(content))
        if status == BadRequest.http_status:
            raise BadRequest(printable(content))
        if status != 201:
            raise refusal(zone, status, content)
        taken = decoded(zone, content, UploadResult)
        return Stored(url.rpartition("/")[2], taken.size, taken.md5, taken.sha512, taken.store)

    async def _watched(self, sent: "_Sent", watch: asyncio.Timeout) -> AsyncIterator[bytes]:
        """Yield the body's pieces, and reset the timeout `watch` for each piece, and finally for the response."""
        loop = asyncio.get_running_loop()
        idle_s = self._limits.upload_idle_max_s + self._limits.fetch_idle_max_s
        watch.reschedule(loop.time() + idle_s)
        async for piece in sent.pieces():
            yield piece
            watch.reschedule(loop.time() + idle_s)
        watch.reschedule(loop.time() + self._limits.interzone_put_wait_max_s)

    async def withdraw(self, zone: str, key: str) -> None:
        """Ask the zone to delete data that this zone has uploaded. Raises DataUnavailable.

        It is not an error if the data are gone, or if this zone may no longer delete them.
        """
        endpoint, _ = await self._first_ready(zone)
        try:
            async with self.timeout(zone, self._response_max_s):
                status, content = await self._request_short(zone, "DELETE", f"{endpoint}{DATA_PATH}/{key}")
        except (TimeoutError, aiohttp.ClientError, OSError) as error:
            raise DataUnavailable(f"zone {zone} can't be reached", cause=error) from error
        if status not in (204, 403, 404, 409):
            raise refusal(zone, status, content)

    async def reaches(self, zone: str) -> bool:
        """Return whether a gateway of the zone responds within `store_probe_max_s`, extended for a long round trip."""
        try:
            async with self.timeout(zone, self._limits.store_probe_max_s):
                await self._first_ready(zone)
        except (TimeoutError, DataUnavailable):
            return False
        return True

    async def is_down(self, zone: str) -> bool:
        """Return whether the zone has gateways, and none of them responds. Simultaneous callers share one probe."""
        if zone not in self._probes:
            self._probes[zone] = asyncio.create_task(self._probe(zone))
        return await asyncio.shield(self._probes[zone])

    async def _probe(self, zone: str) -> bool:
        try:
            await self._first_ready(zone)
        except DataUnavailable as error:
            return isinstance(error, ZoneDown)
        finally:
            del self._probes[zone]
        return False

    async def _first_ready(self, zone: str) -> tuple[str, _Ready]:
        problem = DataUnavailable(f"zone {zone} has registered no endpoint for its data")
        for endpoint in self.endpoints(zone):
            try:
                return await self._ready(endpoint.rstrip("/"), zone)
            except (TimeoutError, aiohttp.ClientError, OSError, DataUnavailable) as error:
                cause = f"{endpoint}: {cause_of(error)}"
                problem = ZoneDown(f"zone {zone} can't be reached", cause=cause)
        raise problem

    async def _ready(self, endpoint: str, zone: str) -> tuple[str, _Ready]:
        async with self.timeout(zone, self._response_max_s):
            status, content = await self._request_short(zone, "GET", endpoint + READY_PATH)
        ready = decoded(zone, content, _Ready) if status == 200 else None
        if ready is None or ready.zone != zone:
            raise DataUnavailable(f"zone {zone} is not ready", cause=endpoint)
        self.store_names[zone] = list(ready.stores[:STORE_NAMES_MAX])
        return endpoint, ready

    async def _request_short(self, zone: str, method: str, url: str, **options: Any) -> tuple[int, bytes]:
        """Send a request that has a short response, and return the response's status and body."""
        async with await self._request(zone, method, url, **options) as response:
            return response.status, await whole_body(response, RESPONSE_BYTES_MAX)

    async def _request(self, zone: str, method: str, url: str, **options: Any) -> aiohttp.ClientResponse:
        if (request_id := request_log.CURRENT_ID.get()) is not None:
            options["headers"] = options.get("headers", {}) | {request_log.HEADER: request_id}
        try:
            return await self._send(zone, method, url, options)
        except ValueError as error:
            if isinstance(error, aiohttp.ClientError):
                raise
            raise aiohttp.InvalidURL(url, str(error)) from error  # a host or a user name that can't be encoded

    async def _send(self, zone: str, method: str, url: str, options: dict[str, Any]) -> aiohttp.ClientResponse:
        """Send a request, and return the response once its headers have arrived.

        Except for a PUT, the request is resent once if its connection was stale, as after a NAT timeout.
        """
        send = partial(self._session(zone).request, method, url, allow_redirects=False, **options)
        if method == "PUT":  # its body can't be repeated, and has its own timeouts
            return await send()
        path = self._paths[zone][address_of(url)]
        timeout = RequestTimeout(path, self._limits.fetch_idle_max_s, retries_stale=True)
        try:
            async with timeout:
                response = await send()
        except StaleConnection:
            timeout = RequestTimeout(path, self._limits.fetch_idle_max_s)
            async with timeout:
                response = await send()
        path.record_at_most(timeout.elapsed_s)
        return response

    def _idle_max_s(self, zone: str) -> float:
        return self._paths[zone].extend_deadline(self._limits.fetch_idle_max_s)

    def _session(self, zone: str) -> aiohttp.ClientSession:
        if zone not in self._sessions:
            paths = self._paths[zone]
            self._sessions[zone] = aiohttp.ClientSession(
                connector=_Connector(zone, self._ssl, paths, self.pacing) if self._ssl else Connector(paths),
                timeout=aiohttp.ClientTimeout(total=None),
                auto_decompress=False,
                cookie_jar=aiohttp.DummyCookieJar(),
            )
        return self._sessions[zone]

    async def close(self) -> None:
        for probe in self._probes.values():
            probe.cancel()
        for session in list(self._sessions.values()):
            await session.close()


class _Connector(Connector):
    """An aiohttp connector that accepts only gateways of one zone, by their certificate, and paces transfers."""

    def __init__(self, zone: str, context: ssl.SSLContext, paths: Paths, pacing: Pacing) -> None:
        super().__init__(paths, context, limit=0)
        self._pacing = pacing
        self._zone = zone

    async def connect(self, req: aiohttp.ClientRequest, *arguments: Any, **options: Any) -> Connection:
        connection = await super().connect(req, *arguments, **options)
        transport = connection.transport
        if transport is None or not tls.is_gateway(transport.get_extra_info("peercert"), self._zone):
            connection.close()
            raise DataUnavailable(
                f"zone {self._zone} can't be reached", cause="its endpoint has no certificate of a gateway of the zone"
            )
        pace = self._pacing.sending if req.method == "PUT" else self._pacing.receiving
        transfer = ExitStack()
        transfer.enter_context(pace(transport, self._zone))
        connection.add_callback(transfer.close)
        return connection


def _subject_headers(uuid: str, store: str | None) -> dict[str, str]:
    return {IMAGE_HEADER: uuid} | ({STORE_HEADER: store} if store else {})


async def _from_offset(body: AsyncIterator[bytes], offset: int) -> AsyncIterator[bytes]:
    async for piece in body:
        if offset < len(piece):
            yield piece[offset:]
        offset = max(offset - len(piece), 0)


class _Sent:
    """The body of an upload to another zone, hashed while it is sent. `problem` is the error that its source raised."""

    def __init__(self, key: str, body: AsyncIterator[bytes]) -> None:
        self._key = key
        self._digests = Digests()
        self._body = self._digests.passing(body)
        self.problem: Exception | None = None

    async def pieces(self) -> AsyncIterator[bytes]:
        try:
            async for piece in self._body:
                yield piece
        except Exception as error:
            self.problem = error
            raise

    def stored(self, store: str) -> Stored:
        return self._digests.stored(self._key, store)
