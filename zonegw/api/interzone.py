"""Listener for other zones' gateways: serves this zone's image data and accepts remote uploads.

A remote upload stores data in this zone on behalf of another zone. Every client needs a gateway certificate of the
cluster's CA. Data are addressed by their key, which a gateway knows from the registry or from its own upload.
"""

import asyncio
import re
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator
from contextlib import aclosing, contextmanager
from functools import partial

import msgspec
import orjson
from aiohttp import web
from aiohttp.typedefs import Handler

from raftreg.listeners.admission import Admission
from raftreg.listeners.pace import incoming, read_body
from raftreg.listeners.request_log import given_id, note, notes_of
from raftreg.listeners.responses import ResponseSender
from raftreg.listeners.shares import Shares
from raftreg.service import logs
from zonegw.api.data_response import send_data
from zonegw.api.file_response import requested_range, send_pieces
from zonegw.blobs import keys
from zonegw.blobs.data import Data
from zonegw.blobs.remote import chunk_lists, frames, orders, ranges, tls
from zonegw.blobs.remote.bandwidth import link_bytes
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
from zonegw.blobs.steps import Body, in_steps
from zonegw.blobs.subsystem import Blobs
from zonegw.copies.orders import Orders, Subject
from zonegw.copies.remote_reads import RemoteReads
from zonegw.copies.remote_uploads import RemoteUploads
from zonegw.copies.resumable_uploads import ResumableUploads
from zonegw.database import restrictions, zone_end
from zonegw.database.store import Txn
from zonegw.database.zone_directory import known_zones
from zonegw.errors import BadRequest, DataUnavailable, Forbidden, GatewayError, ZoneRetired
from zonegw.fair_queue import FairQueue
from zonegw.stores.interface import is_key

# The bytes that each stream holds in memory, once before and once after compression.
_PIECE_BYTES = 512 << 10
# A new zone may send its first request before this zone has heard of it from the registry.
_NEW_ZONE_POLLS = 20
_NEW_ZONE_POLL_S = 0.1
CALLER = web.RequestKey("caller", str)
RESTRICTED_ROUTES = {
    f"GET {READY_PATH}",
    f"GET {DATA_PATH}/{{key}}",
    f"GET {CHUNKS_PATH}/{{key}}",
    f"GET {CHUNKS_PATH}/{{key}}/{{start}}",
    f"POST {RANGES_PATH}/{{key}}",
    f"DELETE {DATA_PATH}/{{key}}",
}
"""The only routes for restricted zones. Reads check the image, and a DELETE withdraws only the caller's own upload."""


def build_interzone_app(
    routes: list[web.RouteDef], answers: ResponseSender, zone: str, zone_rows: Callable[[], Txn]
) -> web.Application:
    """Build the application that serves `routes` to other zones. It admits only gateway certificates, and refuses
    requests from an unknown zone, and from or to a retired one. A restricted zone gets only RESTRICTED_ROUTES.
    """

    @web.middleware
    async def check_zone(request: web.Request, handler: Handler) -> web.StreamResponse:
        if zone_end.is_retired(zone_rows()):
            raise ZoneRetired(zone)
        if request[CALLER] in zone_end.retired_zones(zone_rows()):
            raise Forbidden(f"zone {request[CALLER]} is retired: its gateways may not read or upload image data")
        if request[CALLER] != zone:
            await _wait_until_known(request[CALLER], zone_rows)
        resource = request.match_info.route.resource
        if resource is not None and (route := f"{request.method} {resource.canonical}") not in RESTRICTED_ROUTES:
            restricted = restrictions.restricted_zone(zone_rows(), request[CALLER])
            if restricted:
                raise Forbidden(restricted.refusal(f"send {route}"))
        return await handler(request)

    app = Admission("interzone", answers).application(_gateways_only, _errors_as_text, check_zone)
    app.add_routes(routes)
    return app


async def _wait_until_known(zone: str, zone_rows: Callable[[], Txn]) -> None:
    """Wait briefly until the calling zone is known to be registered, and raise DataUnavailable if it isn't."""
    for _ in range(_NEW_ZONE_POLLS):
        if zone in known_zones(zone_rows()):
            return
        await asyncio.sleep(_NEW_ZONE_POLL_S)
    raise DataUnavailable(f"zone {zone} is not added to the registry, or this zone has not heard of it yet")


def build_forwarded_interzone_app(routes: list[web.RouteDef]) -> web.Application:
    """Build the application that serves other zones' requests which another gateway of the group has authenticated and
    forwarded.
    """
    app = web.Application(middlewares=[_errors_as_text])
    app.add_routes(routes)
    return app


@web.middleware
async def _gateways_only(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Refuse clients without a gateway certificate, and store the client's zone in the request."""
    certificate = request.transport.get_extra_info("peercert") if request.transport else None
    subject = tls.subject(certificate)
    named = f"{subject.get('organizationalUnitName')} {subject.get('commonName')}"
    note(request, request_id=given_id(request), certificate=named)
    if not tls.is_gateway(certificate):
        raise web.HTTPForbidden(text="this listener is for gateways: the certificate needs OU=gateway")
    request[CALLER] = subject.get("organizationName", "")
    return await handler(request)


@web.middleware
async def _errors_as_text(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Convert a GatewayError into a plain-text response, which the calling gateway can log."""
    try:
        return await handler(request)
    except GatewayError as error:
        note(request, code=error.code, reason=str(error))
        headers = {"Retry-After": str(error.retry_after_s)} if error.retry_after_s is not None else None
        return web.Response(status=error.http_status, text=str(error), headers=headers)


class InterzoneHandlers:
    """Handlers by which other zones' gateways read this zone's image data, upload data into its stores, and cancel such
    uploads.
    """

    def __init__(
        self, blobs: Blobs, uploads: RemoteUploads, resumable: ResumableUploads, orders: Orders, reads: RemoteReads
    ) -> None:
        link = blobs.machine.link
        limits = blobs.machine.link.limits
        self._own_stores = blobs.own_stores
        self._reader = blobs.reader
        self._uploads = uploads
        self._resumable = resumable
        self._orders = orders
        self._reads = reads
        self._traffic = link.client.traffic
        self._bandwidth = link.bandwidth
        self._limits = limits
        self._pacing = link.client.pacing
        self._streams = Shares(limits.interzone_streams_max)
        self._puts = FairQueue(limits.interzone_streams_max, "remote uploads (limits.interzone_streams_max)")

    def routes(self) -> list[web.RouteDef]:
        return [
            web.get(READY_PATH, self.ready, allow_head=False),
            web.get(DATA_PATH + "/{key}", self.read, allow_head=False),
            web.get(CHUNKS_PATH + "/{key}/{start:[0-9]{1,18}}", self.read_chunks, allow_head=False),
            web.get(CHUNKS_PATH + "/{key}", self.read_summary, allow_head=False),
            web.post(RANGES_PATH + "/{key}", self.read_ranges),
            web.post(ORDERS_PATH + "/{key}", self.order),
            web.get(ORDERS_PATH + "/{key}", self.follow_order, allow_head=False),
            web.get(KEPT_PATH, self.kept, allow_head=False),
            web.put(DATA_PATH + "/{key}", self.put),
            web.delete(DATA_PATH + "/{key}", self.withdraw),
        ]

    async def ready(self, request: web.Request) -> web.Response:
        """Respond with the zone's name, its stores and its capabilities. The previous release asks for the latter."""
        own = self._own_stores
        body = {"zone": own.zone, "stores": own.offered, "takes_frames": True, "takes_orders": [None, *own.offered]}
        body["resumes_uploads"] = True
        return web.Response(body=orjson.dumps(body), content_type="application/json")

    async def _data(self, request: web.Request) -> Data:
        """Open the requested data if the calling zone may read them, and log the read before any byte is sent."""
        key = request.match_info["key"]
        if keys.is_valid(key):
            note(request, zone=request[CALLER])
            note(request, image=await self._reads.authorize(request[CALLER], key))
            if (data := await self._reader.open_for_other_zone(key)) is not None:
                fields = {**notes_of(request), "client": request.remote, "path": request.path, "size": data.size}
                logs.log_request("served", "read by another zone", fields)
                return data
        raise web.HTTPNotFound(text="this zone has no image data under this key")

    async def read(self, request: web.Request) -> web.StreamResponse:
        """Respond with a key's data, or with one byte range of them.

        They are sent in the compressed format of `frames` if the caller accepts it, and they are not empty.
        """
        data = await self._data(request)
        with self._stream_slot(request):
            if request.headers.get("Accept") == frames.CONTENT_TYPE and data.size:
                part = requested_range(request, data.size)
                body = self._ranges(data, [part or (0, data.size)])
                return await self._send_frames(request, body, 206 if part else 200)
            response = await send_data(request, data, self._limits)
            self._traffic.count_sent(request[CALLER], response.content_length or 0)
            return response

    async def read_ranges(self, request: web.Request) -> web.StreamResponse:
        """Respond with the byte ranges that the request's body lists, concatenated and in the format of `frames`."""
        data = await self._data(request)
        with self._stream_slot(request):
            try:
                body = await read_body(request, self._limits.fetch_idle_max_s, self._limits.transfer_bytes_per_s_min)
                wanted = msgspec.msgpack.decode(body, type=list[Range])
            except (TimeoutError, msgspec.DecodeError):
                raise BadRequest("the body must be a list of [START, END] in MessagePack, and arrive in time") from None
            self._traffic.received[request[CALLER]] += len(body)
            ranges.check(wanted, data.size)
            response = await self._send_frames(request, self._ranges(data, wanted), 200)
            note(request, outcome="read")  # a POST would be logged as a change
            return response

    async def read_chunks(self, request: web.Request) -> web.StreamResponse:
        """Respond with one page of the data's chunk list (digests and sizes), in the compressed format of `frames`. The
        page begins at the byte offset `start` of the image.
        """
        data = await self._data(request)
        start = int(request.match_info["start"])
        ranges.check([(start, data.size)], data.size)
        with self._stream_slot(request):
            return await self._send_frames(
                request, chunk_lists.encode_list(data, start, self._limits.data_chunk_bytes), 200
            )

    async def read_summary(self, request: web.Request) -> web.Response:
        manifest = (await self._data(request)).chunked
        if manifest is None or not manifest.description.chunks_blake3:
            raise web.HTTPNotFound(text="these data have no digest of their chunks")
        body = msgspec.json.encode(chunk_lists.Summary(manifest.description.sha512, manifest.description.chunks_blake3))
        self._traffic.count_sent(request[CALLER], len(body))
        return web.Response(body=body, content_type="application/json")

    def _ranges(self, data: Data, wanted: list[Range]) -> AsyncGenerator[bytes]:
        return ranges.read(data, wanted, min(_PIECE_BYTES, self._limits.data_chunk_bytes))

    async def _send_frames(self, request: web.Request, body: AsyncGenerator[bytes], status: int) -> web.StreamResponse:
        response = web.StreamResponse(status=status, headers={"Content-Type": frames.CONTENT_TYPE})
        async with aclosing(body):
            packed = frames.packed(body, partial(self._traffic.count_sent, request[CALLER]))
            return await send_pieces(request, response, packed, self._limits)

    @in_steps(Body.DATA)
    async def put(self, request: web.Request) -> web.Response:
        async with self._puts.slot(request[CALLER]):
            subject = _subject(request)
            body = self._receive_body(request)
            if transfer := request.headers.get(TRANSFER_HEADER):
                stored = await self._resumable.accept(subject, transfer, _key(request), _offset(request), body)
            else:
                stored = await self._uploads.accept(subject.zone, subject.uuid, _key(request), body, subject.store)
        result = {name: stored[name] for name in ("size", "md5", "sha512", "store")}
        return web.Response(status=201, body=orjson.dumps(result), content_type="application/json")

    async def kept(self, request: web.Request) -> web.Response:
        """Respond with the offset from which an interrupted upload can continue."""
        size = await self._resumable.kept_bytes(_subject(request), request.headers.get(TRANSFER_HEADER, ""))
        return web.Response(body=orjson.dumps({"size": size}), content_type="application/json")

    async def order(self, request: web.Request) -> web.StreamResponse:
        """Store image data on behalf of another zone by fetching them, instead of receiving them in the body as `put`
        does. See `zonegw.copies.orders`.
        """
        subject = _subject(request)
        key = _key(request)
        if request.headers.get("Accept") != orders.CONTENT_TYPE:
            raise web.HTTPNotAcceptable(text=f"an order needs the header Accept: {orders.CONTENT_TYPE}")
        self._orders.start(subject, key, self._puts.slot(subject.zone))
        return await self.follow_order(request)

    async def follow_order(self, request: web.Request) -> web.StreamResponse:
        """Respond with the status of an order until it has ended."""
        subject = _subject(request)
        key = _key(request)
        if not self._orders.has(subject, key):
            unknown = web.Response(status=404, text="this gateway has no such order")
            unknown.force_close()  # a balancer may give the next connection to the gateway that has the order
            return unknown
        response = web.StreamResponse(headers={"Content-Type": orders.CONTENT_TYPE})
        return await send_pieces(request, response, self._orders.status_lines(subject, key), self._limits)

    async def withdraw(self, request: web.Request) -> web.Response:
        self._uploads.withdraw(request[CALLER], _key(request))
        await self._uploads.durable()
        return web.Response(status=204)

    @contextmanager
    def _stream_slot(self, request: web.Request) -> Iterator[None]:
        if not self._streams.free_for(request[CALLER]):
            raise DataUnavailable(BUSY, retry_after_s=1)
        with self._streams.taken(request[CALLER]), self._pacing.sending(request.transport, request[CALLER]):
            yield

    async def _receive_body(self, request: web.Request) -> AsyncIterator[bytes]:
        """Yield the body of an upload from another zone in pieces, within the bandwidth limit.

        The sending gateway may itself be waiting for a slow client, so its idle timeout is longer than a client's.
        """
        idle_s = self._limits.upload_idle_max_s + self._limits.fetch_idle_max_s
        pieces = frames.unpacked if request.content_type == frames.CONTENT_TYPE else incoming
        try:
            async for piece in pieces(request.content.readany, idle_s, self._limits.transfer_bytes_per_s_min):
                self._traffic.received[request[CALLER]] += link_bytes(piece)
                await self._bandwidth.take(link_bytes(piece), urgent=lambda: True)
                yield piece
        except TimeoutError:
            raise DataUnavailable("the remote upload was discarded because its data arrived too slowly") from None


def _subject(request: web.Request) -> Subject:
    return Subject(request[CALLER], request.headers.get(IMAGE_HEADER, ""), request.headers.get(STORE_HEADER))


def _offset(request: web.Request) -> int:
    text = request.headers.get(OFFSET_HEADER, "")
    if not re.fullmatch("[0-9]{1,18}", text):
        raise BadRequest(f"a resumable upload needs a number of bytes in {OFFSET_HEADER}")
    return int(text)


def _key(request: web.Request) -> str:
    key = request.match_info["key"]
    if not is_key(key):
        raise web.HTTPNotFound(text="this zone has no image data under this key")
    return key
