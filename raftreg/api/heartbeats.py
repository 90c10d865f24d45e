"""Receives the heartbeats of gateways, as single requests or as messages over a WebSocket.

A message costs far less CPU time than a request. The WebSocket carries only successes: any error closes it, and the
gateway's next request gets the reason. If a heartbeat has the flag `relay`, a follower or observer may respond in place
of the leader (`raftreg.api.relay`).
"""

from __future__ import annotations

import asyncio
from typing import Annotated, Any

import msgspec
from aiohttp import WSMsgType, web

from raftreg import errors
from raftreg.api import relay, rights
from raftreg.api.bodies import Body
from raftreg.api.context import Context
from raftreg.api.parameters import flag_parameter
from raftreg.api.receipts import Guard
from raftreg.listeners.request_log import note
from raftreg.model.api_schema import Identifier, Schema
from raftreg.protocol import wire, zone_report
from raftreg.protocol.zone_report import ZoneReport

MESSAGE_BYTES_MAX = 2048
"""The maximum size of a WebSocket message. It fits a heartbeat with the longest name and report."""


class HeartbeatBody(Body):
    """The sender of a heartbeat."""

    gateway: Identifier | None = None
    """The name of the gateway that sends the heartbeat. Default: the name in the caller's certificate."""
    level: Annotated[int, Schema(minimum=1, default=1)] | None = None
    """The highest feature level that the gateway supports."""


class _Message(msgspec.Struct):
    """A heartbeat sent over a WebSocket. Unknown fields are ignored, as in `ZoneReport`."""

    gateway: str
    level: int
    report: ZoneReport | None = None
    relay: bool = False


_decode = msgspec.msgpack.Decoder(_Message).decode


class Heartbeats:
    """Handlers that renew the zones' leases: /registry/v1/zones/{zone}/heartbeat and heartbeats."""

    def __init__(self, context: Context, own: relay.Relay, guard: Guard) -> None:
        self._context = context
        self._relay = own
        self._guard = guard

    def routes(self) -> list[web.RouteDef]:
        path = f"{wire.PREFIX}/zones/{{zone}}/heartbeat"
        return [
            web.post(path, self.handle_request),
            web.get(path, self.handle_websocket, allow_head=False),
            web.post(relay.PATH, self.summary),
        ]

    async def handle_request(self, request: web.Request) -> web.Response:
        """Handle a single heartbeat: renew the zone's lease, which the leader keeps in memory."""
        context = self._context
        body = await context.body(request, HeartbeatBody, optional=True)
        gateway = context.caller(request).subject.name if body.gateway is None else body.gateway
        self._check_rights(request, gateway)
        level = 1 if body.level is None else body.level
        heartbeat = _Message(
            gateway, level, zone_report.from_query(request.query), flag_parameter(request.query, "relay")
        )
        if not heartbeat.relay:
            await context.leadership.wait_for_leader()
        return context.respond(request, await self._renew_lease(request.match_info["zone"], heartbeat))

    async def _renew_lease(self, zone: str, heartbeat: _Message) -> dict[str, Any]:
        context = self._context
        if heartbeat.relay and context.leadership.leader != context.peer_name:
            lease = self._relay.heartbeat(zone, heartbeat.gateway, heartbeat.level, heartbeat.report)
        else:
            lease = await context.leases.heartbeat(zone, heartbeat.gateway, heartbeat.level, heartbeat.report)
        if (receipt := self._guard.issue()) is not None:
            lease["receipt"] = receipt
        return lease | {"zones": context.leases.zone_count(), "time_us": context.now_us()}

    async def summary(self, request: web.Request) -> web.Response:
        """Renew the leases of the zones whose heartbeats a follower or observer has relayed."""
        context = self._context
        sender = context.caller(request).subject
        if sender.role == "peer" and not context.addresses.is_voter(sender.name, sender.incarnation):
            raise errors.Forbidden(f"peer {sender.name} is not a voter of this cluster, so it can't relay heartbeats")
        body = await context.body(request, relay.Summary)
        context.leases.record_relayed(
            (beat.zone, beat.gateway, beat.level, beat.age_s, beat.report) for beat in body.heartbeats
        )
        return context.respond(request, {})

    async def handle_websocket(self, request: web.Request) -> web.WebSocketResponse:
        """Open a WebSocket, and serve a gateway's heartbeats over it.

        Each message {"gateway", "level", "report", "relay"} gets the response {"lease", "headers"}, both in msgpack.
        """
        if "peer" in self._context.caller(request).actor:  # a forwarded WebSocket would outlast that peer's removal
            raise errors.Forbidden("a peer forwards single heartbeats only; open the WebSocket at the leader itself")
        socket = web.WebSocketResponse(autoping=False, compress=False, max_msg_size=MESSAGE_BYTES_MAX)
        try:
            await socket.prepare(request)
        except (web.HTTPBadRequest, ValueError):
            raise errors.BadRequest("GET opens a WebSocket here; send a single heartbeat with POST") from None
        try:
            with self._context.track_long_lived(request):
                await self._serve_messages(request, socket)
        except (errors.RegistryError, msgspec.DecodeError, UnicodeError, RecursionError) as error:
            note(request, reason=str(error))
        except (TimeoutError, ConnectionError):
            pass  # The gateway has gone.
        return socket

    async def _serve_messages(self, request: web.Request, socket: web.WebSocketResponse) -> None:
        context = self._context
        zone = request.match_info["zone"]
        sent_receipt = None
        while not context.stopping:
            async with asyncio.timeout(context.limits.connection_idle_max_s):
                message = await socket.receive()
                if message.type is not WSMsgType.BINARY:
                    return
                heartbeat = _decode(message.data)
                context.refuse_revoked(request)
                self._check_rights(request, heartbeat.gateway)
                lease = await self._renew_lease(zone, heartbeat)
                if (receipt := lease.pop("receipt", None)) != sent_receipt:  # an idle zone gets it only once
                    lease["receipt"] = sent_receipt = receipt
                await socket.send_bytes(wire.pack({"lease": lease, "headers": context.headers()}))
            await asyncio.sleep(0)  # a caller may have sent many at once

    def _check_rights(self, request: web.Request, gateway: str) -> None:
        command: dict[str, Any] = {"op": "heartbeat", "zone": request.match_info["zone"], "gateway": gateway}
        rights.check_command(self._context.caller(request).subject, command)
