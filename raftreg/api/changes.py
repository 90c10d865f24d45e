"""The changefeed, its bootstrap and its compaction over HTTP."""

from __future__ import annotations

import contextlib
import logging
import time
from dataclasses import replace
from typing import Annotated, cast

from aiohttp import web
from msgspec import Meta

from raftreg import errors
from raftreg.api import paging
from raftreg.api.bodies import Body
from raftreg.api.bulk import Name
from raftreg.api.compressed import wants_compression
from raftreg.api.context import Document, Handlers, wants_msgpack
from raftreg.api.parameters import flag_parameter, number_parameter, refuse_unknown
from raftreg.config import Limits
from raftreg.listeners import transports
from raftreg.listeners.pace import outgoing
from raftreg.model.api_schema import Count, Positive
from raftreg.protocol import wire
from raftreg.protocol.feed_filter import ALL, FILTERS, PROJECTS_MAX, FeedFilter, parse_filter
from raftreg.state import queries
from raftreg.state.encoding.tables import read_head
from raftreg.state.schema import ChangesCompacted, Image
from raftreg.wan.paths import extend_for_connection

logger = logging.getLogger(__name__)

# The maximum overhead that HTTP and TLS add to one write.
_FRAMING_BYTES = 1024
_FOLLOW_PARAMETERS = {"after", "heartbeat_s", *FILTERS}
_BOOTSTRAP_PARAMETERS = {
    "after",
    "limit",
    "consistency",
    "max_staleness",
    *FILTERS,
    *(f"known_{name}" for name in FILTERS),
}


class ZoneBody(Body):
    """The changefeed filter of a zone that learns its projects. Images without an owner always match.

    It is sent as a request body, because a query string holds too few tenants.
    """

    zone: Name
    """Include the images that this zone has created, holds data of, or must copy under a replication rule."""
    tenants: Annotated[list[Name], Meta(max_length=PROJECTS_MAX)]
    """Include the images that the projects with these IDs own or can see."""


class CompactBody(Body):
    """How much of the changefeed to keep. Give exactly one of `floor` and `age_s`."""

    floor: Positive | None = None
    """The lowest revision to keep."""
    age_s: Count | None = None
    """The age in seconds of the oldest change to keep."""


class Changes(Handlers):
    """Handlers that serve and compact the changefeed: /registry/v1/changes, bootstrap and compact."""

    def routes(self) -> list[web.RouteDef]:
        return [
            web.get(f"{wire.PREFIX}/changes", self.follow, allow_head=False),
            web.post(f"{wire.PREFIX}/changes", self.follow),
            web.get(f"{wire.PREFIX}/bootstrap", self.bootstrap, allow_head=False),
            web.post(f"{wire.PREFIX}/compact", self.compact),
        ]

    async def _refuse_future(self, cursor: wire.Cursor) -> None:
        """Reject a cursor beyond the newest change with BadRequest, since all changes up to it would be skipped.

        This peer may merely lag behind the peer that issued the cursor, so it catches up first. If it can't, as without
        a quorum, the cursor is accepted.
        """
        with contextlib.suppress(errors.NoQuorum, errors.Overloaded):
            await self._context.reads.barrier("linearizable")
            newest = self._context.feed.newest
            if cursor.revision > newest:
                raise errors.BadRequest(
                    f"after={cursor} is in the future: the newest change is {cursor.epoch}.{newest}. Use the cursor "
                    "of a bootstrap, or of the last change that was read"
                )

    async def follow(self, request: web.Request) -> web.StreamResponse:
        """Stream changes and heartbeats without end: as msgpack maps, or as one JSON object per line.

        The filters `kind`, `tenant` and `visibility` may be repeated. Cursors advance over changes that are not sent.
        """
        context = self._context
        limits = self._context.limits
        refuse_unknown(request.query, _FOLLOW_PARAMETERS)
        after = request.query.get("after")
        if after is None:
            raise errors.BadRequest("after=EPOCH.REVISION is missing; GET bootstrap returns a cursor to start from")
        cursor = wire.parse_cursor(after)
        heartbeat_s = number_parameter(request.query, "heartbeat_s", float)
        heartbeat_s = min(heartbeat_s or limits.feed_heartbeat_s, limits.feed_heartbeat_max_s)
        wanted = self._filter(request)
        if request.method == "POST":
            body = await context.body(request, ZoneBody)
            context.release_body_memory(request)  # the response never ends, so release the body's memory now
            wanted = replace(wanted, tenants=wanted.tenants.union(body.tenants), zone=body.zone)
        wanted = replace(wanted, quiet=flag_parameter(request.headers, wire.HEADER_QUIET))
        context.feed.check(cursor)
        if cursor.revision > context.feed.newest:
            await self._refuse_future(cursor)
        caller = context.caller(request).subject.key
        context.feed.admit(caller)
        own = context.caller(request).actor.get("gateway") if request.headers.get(wire.HEADER_OWN) == "brief" else None
        as_msgpack = wants_msgpack(request)
        response = web.StreamResponse(headers=context.headers())
        response.content_type = wire.MSGPACK if as_msgpack else wire.NDJSON
        await response.prepare(request)
        write = _Writer(request, response, limits)
        try:
            await context.feed.follow(
                cursor,
                write,
                caller=caller,
                as_msgpack=as_msgpack,
                heartbeat_s=heartbeat_s,
                wanted=wanted,
                own=own,
                zone=context.caller(request).actor.get("zone"),
                compresses=as_msgpack and wants_compression(request),
            )
        except TimeoutError:
            context.metrics.feed_cut_off.inc()
            logger.warning("a feed consumer read too slowly for at least %.1f s; disconnected", limits.feed_stall_max_s)
        except ConnectionError:
            pass  # The consumer disconnected, which is how a feed ends.
        return response

    async def bootstrap(self, request: web.Request) -> web.Response:
        """Respond with one chunk of the images that a new feed consumer loads first: {"images", "next", "start"}.

        A consumer reads all chunks, then follows the feed from the `start` of the first one, and merges by version: an
        image that changes meanwhile is sent again by the feed. The filters are those of the feed.

        A consumer that widens its filter sends the old one as `known_kind`, `known_tenant` and `known_visibility`, and
        gets the images that the old one did not include. It then follows the feed with the new filter from the cursor
        that it had.
        """
        context = self._context
        limits = self._context.limits
        query = request.query
        refuse_unknown(query, _BOOTSTRAP_PARAMETERS)
        limit = number_parameter(query, "limit")
        rows_max = max(1, min(limits.page_rows_max if limit is None else limit, limits.page_rows_max))
        after = number_parameter(query, "after")
        wanted = self._filter(request)
        known = self._filter(request, "known_")
        view = await paging.view_for_page(context, request, rows_max)
        wanted = replace(wanted, restricted=context.restricted_zone(request))

        def is_wanted(image: Image) -> bool:
            return wanted.shows(image) and (known == ALL or not known.shows(image))

        scan = queries.scan_by_number(view, after or 0, rows_max, None if wanted == known == ALL else is_wanted)
        rest: Document = {"start": f"{context.epoch}.{queries.revision(view)}"}
        if wanted == known == ALL:
            rest["total"] = read_head(view).images
        return await paging.respond_with_images(context, request, scan, rows_max, rest)

    def _filter(self, request: web.Request, prefix: str = "") -> FeedFilter:
        query = request.query
        wanted = parse_filter(lambda name: query.getall(name, []), self._context.limits.feed_filter_values_max, prefix)
        zone = self._context.caller(request).actor.get("zone")
        return replace(wanted, replica_zone=zone) if wanted.tenants else wanted

    async def compact(self, request: web.Request) -> web.Response:
        """Remove changes below `floor`, or older than `age_s`, and respond with {"floor", "more"}. For operators.

        It may take many commands, each bounded in rows and bytes. `more` means that the work was not done within half
        of the deadline: send the request again. It is safe to repeat, so it needs no idempotency key.
        """
        context = self._context
        caller = context.caller(request)
        body = await context.body(request, CompactBody)
        if (body.floor is None) == (body.age_s is None):
            raise errors.BadRequest("the body needs either floor (a revision) or age_s (in seconds)")
        ends = time.monotonic() + context.deadline_s(request) / 2
        command = {"op": "compact_changes", "actor": caller.actor, "floor": self._wanted_floor(body)}
        while True:
            (result,) = await context.propose_all(request, [command])
            if "error" in result:
                raise errors.refusal(result["error"])
            ok = cast(ChangesCompacted, result["ok"])
            if not ok["more"] or time.monotonic() >= ends:
                return context.respond(request, ok)

    def _wanted_floor(self, body: CompactBody) -> int:
        if body.floor is not None:
            return body.floor
        age_s = body.age_s or 0
        if age_s < 0:
            raise errors.BadRequest(f"age_s must be 0 or more, not {age_s}")
        since_us = self._context.now_us() - age_s * 1_000_000
        return max(1, queries.first_change_since(self._context.reads.view(), since_us))


class _Writer:
    """Writes changefeed data to one consumer's connection, and disconnects a consumer that reads too slowly."""

    def __init__(self, request: web.Request, response: web.StreamResponse, limits: Limits) -> None:
        transport = request.transport
        if transport is None:
            raise ConnectionResetError("the consumer has disconnected")
        low = limits.feed_buffer_max_bytes // 4
        transport.set_write_buffer_limits(high=limits.feed_buffer_max_bytes, low=low)
        self._transport = transport
        self._response = response
        self._limits = limits
        self._never_waits_bytes = low - _FRAMING_BYTES

    async def __call__(self, data: bytes) -> None:
        """Write `data` to the consumer.

        Raises TimeoutError after disconnecting a consumer that reads too slowly, and ConnectionError if it has gone.
        """
        if self._transport.is_closing():
            raise ConnectionResetError("the consumer has disconnected")
        if self._transport.get_write_buffer_size() + len(data) <= self._never_waits_bytes:
            await self._response.write(data)  # a timer would cost as much as the write
            return
        stall_max_s = extend_for_connection(self._limits.feed_stall_max_s, self._transport)
        try:
            async with outgoing(self._transport, stall_max_s, self._limits.transfer_bytes_per_s_min):
                await self._response.write(data)
        except TimeoutError:
            transports.abort(self._transport)
            raise
