"""Lets a client resume its TLS sessions, which spares both ends the signatures and the verification of certificates.

A resumed session has the certificates of the full handshake that began it. So a session ends when the client has loaded
a new certificate, when the server refuses the client, and after `SESSION_MAX_S`.
"""

from __future__ import annotations

import ssl
import time
from collections import deque
from http import HTTPStatus
from typing import NamedTuple

from raftreg.wan.tls_hooks import with_hook

SESSION_MAX_S = 2 * 3600.0
"""How long after a full handshake its session is resumed. It is also the lifetime of OpenSSL's tickets."""
# Enough for the connections that a gateway has to one peer. A ticket takes a few kilobytes.
_TICKETS_MAX = 8


class _Ticket(NamedTuple):
    session: ssl.SSLSession
    context: ssl.SSLContext
    verified_at: float
    """The monotonic time of the full handshake."""


class Tickets:
    """The session tickets that one server has given to this client.

    Each is used once (RFC 8446, C.4), and only a connection that gets a response brings a new ticket. So a session that
    the server refuses is followed by a full handshake, which reports the reason.
    """

    def __init__(self) -> None:
        self._unused: deque[_Ticket] = deque(maxlen=_TICKETS_MAX)

    def add(self, ticket: _Ticket) -> None:
        self._unused.append(ticket)

    def take(self, context: ssl.SSLContext) -> _Ticket | None:
        """Remove and return the newest ticket that is valid for a connection of `context`."""
        while self._unused:
            ticket = self._unused.pop()
            if ticket.context is context and time.monotonic() - ticket.verified_at < SESSION_MAX_S:
                return ticket
        return None

    def clear(self) -> None:
        self._unused.clear()


class Resumption:
    """Offers one of `tickets` in the handshake of one HTTPS connection, and adds the ticket that it receives."""

    def __init__(self, tickets: Tickets) -> None:
        self._tickets = tickets
        self._connection: ssl.SSLObject | None = None
        self._verified_at = time.monotonic()

    def offering(self, tls: ssl.SSLContext) -> ssl.SSLContext:
        """Return the context for the connection's handshake."""
        return with_hook(tls, self._offer)

    def record_response(self, status: int) -> None:
        """Keep the connection's ticket, which precedes its first response, unless the server refuses the client."""
        connection = self._connection
        self._connection = None
        if status == HTTPStatus.FORBIDDEN:  # the certificate may be revoked, and the context may have its replacement
            self._tickets.clear()
        elif connection is not None and (session := connection.session) is not None:
            verified_at = self._verified_at if connection.session_reused else time.monotonic()
            self._tickets.add(_Ticket(session, connection.context, verified_at))

    def _offer(self, connection: ssl.SSLObject, _outgoing: ssl.MemoryBIO) -> None:
        self._connection = connection
        if (ticket := self._tickets.take(connection.context)) is not None:
            connection.session = ticket.session
            self._verified_at = ticket.verified_at
