"""Heartbeats of gateways: each as a request, or many over one WebSocket.

Heartbeats are most of a leader's work in a large cloud, and a message costs it a fraction of a request. The WebSocket
carries successes only. On anything else it ends, and the gateway's next request learns why.
"""

from __future__ import annotations

import asyncio
from typing import Any

import msgspec
from aiohttp import WSMsgType, web

from raftreg import errors
from raftreg.api import rights
from raftreg.api.bodies import Body
from raftreg.api.context import Context
from raftreg.listeners.request_log import note
from raftreg.protocol import wire, zone_report
from raftreg.protocol.zone_report import ZoneReport

MESSAGE_BYTES_MAX = 2048
"""A heartbeat with the longest name and report has less than half of that."""


class HeartbeatBody(Body):
    """`gateway` is by default the caller; `level` is the highest feature level that it supports."""

    gateway: str | None = None
    level: int | None = None


class _Message(msgspec.Struct):
    """A heartbeat in a WebSocket. Unknown fields are ignored, as in the report."""

    gateway: str
    level: int
    report: ZoneReport | None = None


_decode = msgspec.msgpack.Decoder(_Message).decode


class Heartbeats:
    """Handlers of /registry/v1/zones/{zone}/heartbeat."""

    def __init__(self, context: Context) -> None:
        self._context = context

    def routes(self) -> list[web.RouteDef]:
        path = f"{wire.PREFIX}/zones/{{zone}}/heartbeat"
        return [web.post(path, self.one), web.get(path, self.many, allow_head=False)]

    async def one(self, request: web.Request) -> web.Response:
        """Renew the zone's lease, which the leader keeps in memory."""
        context = self._context
        body = await context.body(request, HeartbeatBody, optional=True)
        gateway = context.caller(request).subject.name if body.gateway is None else body.gateway
        self._check_rights(request, gateway)
        await context.leadership.known()
        level = 1 if body.level is None else body.level
        report = zone_report.from_query(request.query)
        lease = await context.leases.heartbeat(request.match_info["zone"], gateway, level, report)
        return context.answer(request, lease)

    async def many(self, request: web.Request) -> web.WebSocketResponse:
        """Answer each message {"gateway", "level", "report"} with {"lease", "headers"}, both in msgpack."""
        if "peer" in self._context.caller(request).actor:  # it would outlast that peer's removal
            raise errors.Forbidden("a peer forwards single heartbeats only; open the WebSocket at the leader itself")
        socket = web.WebSocketResponse(autoping=False, compress=False, max_msg_size=MESSAGE_BYTES_MAX)
        try:
            await socket.prepare(request)
        except (web.HTTPBadRequest, ValueError):
            raise errors.BadRequest("GET opens a WebSocket here; send a single heartbeat with POST") from None
        try:
            with self._context.lasting(request):
                await self._answer_all(request, socket)
        except (errors.RegistryError, msgspec.DecodeError, UnicodeError, RecursionError) as error:
            note(request, reason=str(error))
        except (TimeoutError, ConnectionError):
            pass  # The gateway has gone.
        return socket

    async def _answer_all(self, request: web.Request, socket: web.WebSocketResponse) -> None:
        context, zone = self._context, request.match_info["zone"]
        while not context.stopping:
            async with asyncio.timeout(context.limits.connection_idle_max_s):
                message = await socket.receive()
                if message.type is not WSMsgType.BINARY:
                    return
                heartbeat = _decode(message.data)
                context.refuse_revoked(request)
                self._check_rights(request, heartbeat.gateway)
                lease = await context.leases.heartbeat(zone, heartbeat.gateway, heartbeat.level, heartbeat.report)
                await socket.send_bytes(wire.pack({"lease": lease, "headers": context.headers()}))
            await asyncio.sleep(0)  # a caller may have sent many at once

    def _check_rights(self, request: web.Request, gateway: str) -> None:
        command: dict[str, Any] = {"op": "heartbeat", "zone": request.match_info["zone"], "gateway": gateway}
        rights.check_command(self._context.caller(request).subject, command)
