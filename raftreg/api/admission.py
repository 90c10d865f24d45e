"""Admission to the registry's API: it limits requests, checks their callers, and turns errors into responses.

Followers forward writes to the leader. Without a leader, writes wait for the next one.
"""

from __future__ import annotations

import logging

from aiohttp import web
from aiohttp.typedefs import Handler

from raftreg import errors
from raftreg.api.compressed import compress_response, wants_compression
from raftreg.api.console import refuse_other_sites
from raftreg.api.context import LEADER_DEADLINE, Context
from raftreg.api.forward import Forwarder
from raftreg.api.metrics import STREAMS
from raftreg.api.waiting import BULK_ROUTES, LOAD_ROUTES, URGENT_ROUTES
from raftreg.listeners import time_slices
from raftreg.listeners.admission import READ_METHODS, Admission, Route
from raftreg.listeners.request_log import UNCHANGED_HEADER, note, note_effect, request_id
from raftreg.listeners.responses import ResponseSender
from raftreg.listeners.shares import Shares
from raftreg.listeners.time_slices import WaitedTooLong
from raftreg.peer.leadership import NO_WAIT
from raftreg.peer.proposer import overloaded
from raftreg.protocol import wire

logger = logging.getLogger(__name__)

# A read that is late, as after a wait for a leader, still gets this long for its first time slice.
_TURN_S = 0.5
_READ_ONLY_POSTS = [
    f"{wire.PREFIX}/{path}"
    for path in (
        "images/fates",
        "images/by-data",
        "changes",
        "selection",
        "heartbeats",
        "level/schedule",
        "receipts",
        "zones/{zone}/heartbeat",
        "zones/{zone}/standings",
    )
]
# The writes that change something without a command. Any other write is a change only if one of its commands is.
_WITHOUT_COMMAND = tuple(
    f"{wire.PREFIX}/{path}" for path in ("joins/", "leader/", "level/hold", "renewal", "scrub", "voters")
)


class RegistryAdmission(Admission):
    """The middleware around every API handler: it limits and authorizes requests, forwards writes, and maps errors."""

    def __init__(self, context: Context, forwarder: Forwarder, answers: ResponseSender) -> None:
        super().__init__("registry", answers, context.metrics.requests, reads=_READ_ONLY_POSTS)
        self._context = context
        self._forwarder = forwarder
        self._running = Shares(context.limits.requests_max)

    async def respond(self, request: web.Request, handler: Handler, route: Route) -> web.StreamResponse:
        context = self._context
        connections = self._connections
        protocol = request.protocol
        if not context.config.api_tls:  # only this machine's operators reach it
            connections.assign_caller(protocol, "local")
        is_read = request.method in READ_METHODS
        is_urgent = route.name in URGENT_ROUTES
        await connections.wait_for_turn(protocol, is_urgent=is_urgent)
        if route.name in STREAMS:
            context.notices.stop(request)
        elif is_read and (work := time_slices.current()) is not None:
            context.notices.mark_as_read(request, work)
        context.served += 1
        owner = connections.owner(protocol)
        if not self._running.take_if_free(owner):
            refusal = errors.TooManyRequests("this client has too many concurrent requests (limits.requests_max)")
            return self._finish(request, _error_response(context, request, refusal))
        context.running += 1
        try:
            try:
                context.admit(request, route.name)
            except errors.ZoneNotAdded:
                await context.reads.barrier("linearizable")  # this peer may not have applied the registration yet
                context.admit(request, route.name)
            refuse_other_sites(request, context.config)
            wire.check_expected(request.headers.get(wire.HEADER_EXPECT), context.cluster_id, context.epoch)
            if route.name in LOAD_ROUTES:
                context.waiting.refuse_if_late(request)
            response = await (handler(request) if is_read else self._handle_or_forward(request, handler))
            return self._finish(request, response)
        except ConnectionError:
            raise  # the client has disconnected
        except Exception as error:
            return self._finish(request, _error_response(context, request, _to_registry_error(context, request, error)))
        finally:
            self._running.release(owner)
            context.running -= 1
            context.release_body_memory(request)
            if route.name in BULK_ROUTES:
                context.waiting.leave_bulk(request)

    def wait_max_s(self, request: web.Request) -> float | None:
        """Return what is left of the time that a read may spend in queues. A stream may have begun, so it waits."""
        context = self._context
        return None if context.caller(request).route in STREAMS else max(context.waiting.queue_left_s(request), _TURN_S)

    def respond_over_budget(self, request: web.Request, response: web.StreamResponse) -> web.StreamResponse:
        reason = "this client has too many unread responses (limits.answers_max_bytes)"
        refusal = errors.TooManyRequests(reason) if self.is_read(request) else errors.OutcomeUnknown(reason)
        return _error_response(self._context, request, refusal)

    def stamp(self, request: web.Request, response: web.StreamResponse) -> None:
        self._context.notices.stop(request)

    def _finish(self, request: web.Request, response: web.StreamResponse) -> web.StreamResponse:
        if response.prepared:
            return response
        if self._context.stopping:
            response.force_close()
        if wants_compression(request):
            compress_response(response)
        return response

    async def _handle_or_forward(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Handle a write at this peer, or forward it to the leader.

        A write that finds no leader was surely not applied. It is retried with the next leader, until a deadline that
        counts from its arrival.
        """
        leadership = self._context.leadership
        forwarder = self._forwarder
        was_forwarded = wire.HEADER_HOP in request.headers
        # The forwarding peer does the waiting, so that the waits of two peers don't add up.
        deadline = NO_WAIT if was_forwarded else leadership.wait_deadline()
        LEADER_DEADLINE.set(deadline)
        if not self._context.caller(request).route.partition(" ")[2].startswith(_WITHOUT_COMMAND):
            note_effect(has_changed=False)
        while True:
            version = leadership.version
            if self._context.follows and self._context.caller(request).route in BULK_ROUTES:
                await self._context.read_body(request)  # only the leader needs to decode it
                refusal = errors.NotLeader(leadership.leader)
            else:
                try:
                    return await handler(request)
                except errors.NotLeader as not_leader:
                    refusal = not_leader
            try:
                response = await forwarder.forward(request, refusal)
            except (errors.NotLeader, errors.NoQuorum):
                if (
                    was_forwarded
                    or not forwarder.reaches(refusal.leader)
                    or not await leadership.wait_for_change(version, deadline)
                ):
                    raise
            else:
                note_effect(has_changed=UNCHANGED_HEADER not in response.headers)
                return response


def _to_registry_error(context: Context, request: web.Request, error: Exception) -> errors.RegistryError:
    if isinstance(error, errors.RegistryError):
        return error
    if isinstance(error, WaitedTooLong):
        return overloaded()
    if isinstance(error, web.HTTPException):
        return _translate_http_error(context, request, error)
    logger.error("%s %s failed (%s)", request.method, request.path, request_id(request), exc_info=error)
    return errors.InternalError(f"{type(error).__name__}; the log of peer {context.peer_name} has the details")


def _translate_http_error(context: Context, request: web.Request, http: web.HTTPException) -> errors.RegistryError:
    """Translate an HTTP exception of aiohttp into the corresponding registry error."""
    if http.status == 413:
        return errors.TooLarge(f"the body is larger than {context.limits.body_bytes_max} bytes; send several requests")
    if http.status == 404:
        return errors.NotFound(f"no such route: {request.path[:200]}", code="unknown_route")
    if isinstance(http, web.HTTPMethodNotAllowed):
        allowed = ", ".join(sorted(http.allowed_methods))
        return _MethodNotAllowed(f"this route does not support {request.method}; use {allowed}", allowed=allowed)
    return errors.BadRequest(http.reason)


class _MethodNotAllowed(errors.RegistryError):
    """The route does not support this HTTP method; `allowed` lists the methods that it supports."""

    code = "method_not_allowed"
    http_status = 405


def _error_response(context: Context, request: web.Request, error: errors.RegistryError) -> web.Response:
    note(request, code=error.code, reason=error.message)
    headers = {}
    if error.http_status in (429, 503):
        headers["Retry-After"] = str(error.details.get("retry_after_s", errors.RETRY_AFTER_S))
    if isinstance(error, errors.OutcomeUnknown) and wire.HEADER_KEY in request.headers:
        error.details.setdefault("key", request.headers[wire.HEADER_KEY])
    response = context.respond(request, error.to_wire(), error.http_status, headers)
    if isinstance(error, errors.CertificateRevoked):
        response.force_close()  # the next connection may have a new certificate
    return response
