"""Zones, gateways, sessions, image numbers and ID blocks over HTTP."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Annotated, Any

from aiohttp import web

from raftreg import errors
from raftreg.api import paging, rights
from raftreg.api.allocation_log import AllocationLog
from raftreg.api.batch_order import BatchOrder
from raftreg.api.bodies import Binary, Body
from raftreg.api.context import Caller, Context, Document, Unchecked
from raftreg.api.parameters import number_parameter
from raftreg.api.restrictions import Projects
from raftreg.api.session_results import with_written_image
from raftreg.model.api_schema import (
    Count,
    ExactCount,
    GatewayName,
    Identifier,
    Positive,
    Schema,
    SessionId,
    ShortText,
    Uuid,
    ZoneName,
)
from raftreg.model.restrictions import projects_of
from raftreg.protocol import wire
from raftreg.state import queries
from raftreg.state.encoding.tables import View
from raftreg.state.ids import epochs
from raftreg.state.limits import BLOCK_SIZE_MAX, IDS_PER_COMMAND_MAX
from raftreg.state.schema import Block
from raftreg.state.validators.values import IDENTIFIER_CHARS_MAX
from raftreg.state.zones.sessions import window

_UUID = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.IGNORECASE | re.ASCII)


class ZoneBody(Body):
    """A zone's registration. Omitted fields keep their values."""

    endpoint: ShortText | None = None
    """The URL of the zone's Images API."""
    capabilities: Annotated[dict[str, Any], Schema("Capabilities")] | None = None
    projects: Projects | None = None
    """The IDs of the projects to which a new zone is restricted. Each zone but the registry's first needs this field or
    `all_projects`. Only operators may send either, and for a registered zone it must match what that has.
    """
    all_projects: bool | None = None
    """True gives a new zone the images and backups of all projects."""


class GatewayBody(Body):
    """A gateway's registration."""

    endpoint: ShortText | None = None
    """The URL at which other zones' gateways reach this gateway. If it is omitted, the registered URL stays."""


class IdsBody(Body):
    """A request for unique numbers from the counter that also numbers images."""

    count: Annotated[int, Schema(minimum=1, maximum=IDS_PER_COMMAND_MAX)]
    """How many consecutive numbers to allocate; at most the peer's `limits.id_count_max`."""


class BlockBody(Body):
    """A gateway's request for an ID block."""

    gateway: GatewayName
    session: SessionId
    size: Annotated[int, Schema(minimum=1, maximum=BLOCK_SIZE_MAX)]
    """How many consecutive image numbers to reserve."""
    token: Count
    """The fencing token that the gateway got when it opened the session. Any other is refused with `session_fenced`."""


class SealBody(Body):
    """The session whose ID blocks are to be closed."""

    gateway: GatewayName
    session: Uuid | None = None
    """The UUID of the session. Default: the gateway's current session."""


class SessionBody(Body):
    """A gateway's view of its session, which the registry compares with its own."""

    gateway: GatewayName
    zone: ZoneName
    session: SessionId
    highest_sequence: Count
    """The highest sequence number that the gateway has used."""
    acked_sequence: Count
    """The sequence number of the last operation that the registry has acknowledged to the gateway; 0 if there is none.
    """
    acked_hash: Annotated[Binary, Schema("Bytes")]
    """The session's running hash up to `acked_sequence`; 16 zero bytes in a new session."""
    epoch: Count | None = None
    """The `epoch` in the last response; 0 before the first one."""
    epoch_began: Count | None = None
    """The `epoch_began` in the last response; 0 before the first one."""
    highest_number: ExactCount | None = None
    """The highest image number that the gateway knows. A new epoch continues above it."""


class OperationBody(Body):
    """One write of a gateway, with its position in the session."""

    sequence: Positive
    """The operation's position in the session, counted from 1 without gaps."""
    previous_hash: Annotated[Binary, Schema("Bytes")]
    """The session's running hash before this operation. It starts as 16 zero bytes; the next value is the 16-byte
    BLAKE2b hash of this value followed by `payload`.
    """
    payload: Annotated[Binary, Schema("Bytes")]
    """The command in msgpack: `create_image`, `update_image` or `delete_image`."""
    ahead: bool | None = None
    """True if the operation is sent before earlier batches were acknowledged. The registry then keeps more results, and
    refuses a wrong hash with `sequence_gap` instead of fencing the session.
    """


class OperationsBody(Body):
    """A batch of a gateway's pending writes."""

    operations: Annotated[list[OperationBody], Schema(minItems=1, maxItems=256)]
    """The writes to apply, with consecutive sequence numbers."""
    gateway: Identifier | None = None
    """The name of the gateway that owns the session. Default: the caller."""


class Zones:
    """Handlers that manage zones and allocate IDs: /registry/v1/zones, directory, sessions, ids and blocks."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._order = BatchOrder()
        self._allocation_log = AllocationLog()

    def routes(self) -> list[web.RouteDef]:
        prefix = wire.PREFIX
        return [
            web.get(f"{prefix}/directory", self.directory, allow_head=False),
            web.get(f"{prefix}/zones", self.list, allow_head=False),
            web.get(f"{prefix}/zones/{{zone}}", self.show, allow_head=False),
            web.put(f"{prefix}/zones/{{zone}}", self.register),
            web.put(f"{prefix}/zones/{{zone}}/gateways/{{gateway}}", self.register_gateway),
            web.post(f"{prefix}/ids", self.allocate),
            web.get(f"{prefix}/blocks", self.blocks, allow_head=False),
            web.post(f"{prefix}/blocks", self.grant),
            web.post(f"{prefix}/blocks/seal", self.seal),
            web.post(f"{prefix}/sessions", self.open_session),
            web.get(f"{prefix}/sessions", self.sessions, allow_head=False),
            web.get(f"{prefix}/sessions/{{session}}", self.session, allow_head=False),
            web.post(f"{prefix}/sessions/{{session}}/operations", self.operate),
        ]

    async def list(self, request: web.Request) -> web.Response:
        """Respond with a page of the registered zones: {"zones": {name: zone}, "next"}."""
        rows_max = self._context.page_rows(request)
        after = request.query.get("after")
        if after is not None and len(after) > IDENTIFIER_CHARS_MAX:
            raise errors.BadRequest(f"after={after[:60]!r} must be the name of a zone")
        page, after = await paging.read_page(self._context, request, queries.list_zones, after, rows_max, "zone")
        return self._context.respond(request, {"zones": page.as_map(), "next": after})

    async def directory(self, request: web.Request) -> web.Response:
        """Respond with the directory, which lists all zones with their gateways: {"digest", "directory"}.

        It is compressed once for all callers, and is null if the parameter `known` equals the digest. The digest
        includes the epoch, since a restore rolls the zones' versions back.
        """
        context = self._context
        await context.view(request)
        digest = f"{context.epoch}.{context.leases.zones.digest()}"
        directory = None if request.query.get("known") == digest else context.leases.zones.directory()
        return context.respond(request, {"digest": digest, "directory": directory})

    async def show(self, request: web.Request) -> web.Response:
        """Respond with one registered zone: {"zone": zone}."""
        name = request.match_info["zone"]
        view = await self._context.view(request)
        zone = queries.get_zone(view, name) if len(name) <= IDENTIFIER_CHARS_MAX else None
        if zone is None:
            raise errors.NotFound(f"zone {name[:80]!r} is not registered", code="zone_not_found")
        return self._context.respond(request, {"zone": zone})

    async def register(self, request: web.Request) -> web.Response:
        """Register the zone, or change its endpoint and capabilities. Idempotent."""
        context = self._context
        zone = request.match_info["zone"]
        body = await context.body(request, ZoneBody, optional=True)
        fields = {name: value for name, value in body.given().items() if name in ("endpoint", "capabilities")}
        command = {"op": "register_zone", "zone": zone, **fields}
        if body.projects is None and not body.all_projects:
            return await context.write(request, command)
        if body.projects is not None and body.all_projects:
            raise errors.BadRequest("send either projects or all_projects, not both")
        return await self._register_with_projects(request, command, body.projects)

    async def _register_with_projects(
        self, request: web.Request, command: Document, projects: Sequence[str] | None
    ) -> web.Response:
        """Register a zone and set its list of projects in one log entry, so that it never has more. None means all."""
        context = self._context
        caller = context.caller(request)
        name = command["zone"]
        restriction = {"op": "restrict_zone", "zone": name, "projects": projects, "actor": caller.actor}
        await context.validate(request, [restriction])
        caller.chooses_projects = True
        await context.reads.barrier("linearizable")
        if zone := queries.get_zone(context.reads.view(), name):
            if "retired" not in zone and projects_of(zone) != (projects and sorted({*projects})):
                raise errors.Conflict(
                    f"zone {name} exists, and has other projects: leave the choice out to keep them, or change them "
                    f"with `raftreg zone restrict {name}` or `raftreg zone unrestrict {name}`"
                )
            return await context.write(request, command)
        results = await context.propose_all(request, [{**command, "actor": caller.actor}, restriction])
        for result in results:
            if "error" in result:
                raise errors.refusal(result["error"])
        restricted: Any = results[-1]
        return context.respond(request, {name: restricted["ok"][name] for name in ("zone", "revision")})

    async def register_gateway(self, request: web.Request) -> web.Response:
        """Register the gateway, or change its endpoint. Idempotent."""
        context = self._context
        zone = request.match_info["zone"]
        gateway = request.match_info["gateway"]
        body = await context.body(request, GatewayBody, optional=True)
        command = {"op": "register_gateway", "zone": zone, "gateway": gateway, **body.given()}
        return await context.write(request, command)

    async def allocate(self, request: web.Request) -> web.Response:
        """Allocate consecutive image numbers for the caller's exclusive use, and respond with {"first", "last"}."""
        context = self._context
        count = (await context.body(request, IdsBody)).count
        if not 0 < count <= context.limits.id_count_max:
            raise errors.BadRequest(f"count must be 1 to {context.limits.id_count_max}, not {count}")
        allocated = await context.propose(request, {"op": "allocate_ids", "count": count})
        if wire.HEADER_KEY not in request.headers:
            self._allocation_log.record(request, context.caller(request).subject.key)
        return context.respond(request, allocated, 201)

    async def blocks(self, request: web.Request) -> web.Response:
        """Respond with a page of ID blocks, ordered by number: {"blocks", "next"}. For operators and voters.

        With `gateway`, a page may be short, even empty, before the end.
        """
        context = self._context
        rows_max = context.page_rows(request)
        after = number_parameter(request.query, "after") or 0

        def read(view: View, after: int, count: int) -> tuple[Sequence[Block], int | None]:
            return queries.blocks(view, gateway=request.query.get("gateway"), after=after, limit=count)

        page, following = await paging.read_page(context, request, read, after, rows_max)
        return context.respond(request, {"blocks": page.as_list(), "next": following})

    async def grant(self, request: web.Request) -> web.Response:
        """Grant an ID block to a gateway's session, and respond with {"first", "last", "token"}."""
        return await self._for_gateway(request, "grant_block", BlockBody, 201)

    async def seal(self, request: web.Request) -> web.Response:
        """Seal a session's live ID blocks, so that no more images get numbers from them; respond with {"sealed":
        count}.
        """
        return await self._for_gateway(request, "seal_blocks", SealBody, 200)

    async def _for_gateway(
        self, request: web.Request, op: str, kind: type[BlockBody] | type[SealBody], status: int
    ) -> web.Response:
        body = await self._context.body(request, kind)
        return await self._context.write(request, {"op": op, **body.given()}, status)

    async def sessions(self, request: web.Request) -> web.Response:
        """Respond with a page of gateway sessions, including fenced ones: {"sessions": {uuid: session}, "next"}.

        For operators and voters.
        """
        rows_max = self._context.page_rows(request)
        after = request.query.get("after")
        if after is not None and not _UUID.fullmatch(after):
            raise errors.BadRequest(f"after={after[:60]!r} must be the UUID of a session")
        after = after and after.lower()
        page, after = await paging.read_page(self._context, request, queries.list_sessions, after, rows_max, "session")
        return self._context.respond(request, {"sessions": page.as_map(), "next": after})

    async def session(self, request: web.Request) -> web.Response:
        """Respond with one gateway session: {"session": session}. For operators and voters."""
        name = request.match_info["session"]
        view = await self._context.view(request)
        session = queries.get_session(view, name.lower()) if _UUID.fullmatch(name) else None
        if session is None:
            raise errors.NotFound(f"session {name[:80]!r} is unknown", code="session_unknown")
        return self._context.respond(request, {"session": session})

    async def open_session(self, request: web.Request) -> web.Response:
        """Open the session in which a gateway sends its pending writes, or respond with a known session's progress.

        A new session fences the gateway's previous one.
        """
        context = self._context
        caller = context.caller(request)
        body = await context.body(request, SessionBody)
        acked_hash = wire.as_bytes(body.acked_hash, "acked_hash")
        command = {"op": "open_session", **body.given(), "acked_hash": acked_hash}
        rights.check_command(caller.subject, command)
        has_valid_names = (
            _UUID.fullmatch(body.session) and body.gateway.isascii() and len(body.gateway) <= IDENTIFIER_CHARS_MAX
        )
        epoch = (body.epoch or 0, body.epoch_began or 0)
        view = await context.view(request)
        if has_valid_names and queries.has_applied(view, body.session.lower(), body.highest_sequence + 1):
            # The gateway's database was rolled back, or this is a delayed duplicate, which must change nothing.
            raise errors.SessionDiverged(
                f"the registry has applied operations of this session after operation {body.highest_sequence}, the "
                "last that the gateway knows: its database was rolled back, or this request was delayed"
            )
        if has_valid_names and queries.lacks_writes(
            view, body.gateway, body.session.lower(), epoch, body.acked_sequence
        ):
            raise errors.WritesLost(
                f"this registry lacks operations up to {body.acked_sequence} of the session, which it has acknowledged"
            )
        following = epochs.next_epoch(view, body.epoch) if body.epoch else None
        opened = await context.propose(request, command)
        return context.respond(request, opened if following is None else {**opened, "next_epoch": following})

    async def operate(self, request: web.Request) -> web.Response:
        """Apply a batch of a session's operations (a gateway's pending writes) in order.

        Responds with {"results"}, which has for each operation {"ok": {"sequence", "result"}} or the session's refusal.
        The parameter `images` chooses the form of the images in them (`with_written_image`).
        """
        context = self._context
        caller = context.caller(request)
        images = request.query.get("images")
        if images not in (None, "outline", "whole"):
            raise errors.BadRequest(f"images={images[:40]!r} must be outline or whole")
        body = await context.body(request, OperationsBody)
        gateway = body.gateway or caller.actor.get("gateway") or caller.subject.name
        if not 0 < len(body.operations) <= context.limits.session_operations_max:
            raise errors.TooLarge(f"a request must have 1 to {context.limits.session_operations_max} operations")
        session = request.match_info["session"]
        unchecked = [_session_operation(operation, session, gateway, caller) for operation in body.operations]
        proposed = await context.validate(request, unchecked)
        first = body.operations[0].sequence
        stored_session = (
            queries.get_session(context.reads.view(), session.lower()) if _UUID.fullmatch(session) else None
        )
        if stored_session is not None and not stored_session["fenced"]:
            recent = window(stored_session)
            if 0 < first < recent.start:
                raise errors.SessionDiverged(
                    f"operation {first} of the session was applied long ago: this request was delayed"
                )
            if body.operations[0].ahead and first > recent.stop and context.leadership.leader == context.peer_name:
                # This wait is for the gateway's link, so it must neither block other gateways nor look like progress.
                context.waiting.leave_bulk(request)
                context.notices.stop(request)
                await self._order.wait_for(session, first - 1, context.deadline_s(request))
                if request.transport is None:
                    raise ConnectionResetError("the gateway has abandoned the batch")
        is_proposed = self._order.proposed(session, body.operations[-1].sequence)
        is_proposed.set()
        results = await context.replicate(request, proposed)
        if images is not None:
            view = context.reads.view()
            restricted = context.restricted_zone(request)
            as_outline = images == "outline"
            results = [with_written_image(result, view, restricted, as_outline=as_outline) for result in results]
        return context.respond(request, {"results": results})


def _session_operation(operation: OperationBody, session: str, gateway: str, caller: Caller) -> Unchecked:
    command = {
        "op": "session_operation",
        "actor": caller.actor,
        "gateway": gateway,
        "session": session,
        "sequence": operation.sequence,
        "previous_hash": wire.as_bytes(operation.previous_hash, "previous_hash"),
        "payload": wire.as_bytes(operation.payload, "payload"),
    }
    return command | {"ahead": True} if operation.ahead else command
