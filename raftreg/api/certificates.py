"""Renewal and revocation of certificates over HTTP."""

from __future__ import annotations

import msgspec
from aiohttp import web

from raftreg import errors
from raftreg.api.bodies import Binary, Body
from raftreg.api.context import Handlers, connection_of
from raftreg.credentials.revocations import Revocation
from raftreg.protocol import wire
from raftreg.state.zones import revocations

# The machine with the CA key dates a revocation. A date in the future would also revoke the next certificate, and a
# date in the past would miss the stolen certificate.
_CLOCK_ERROR_MAX_S = 600


class RevocationBody(Body):
    """The body of a request that revokes certificates, with the fields of `Revocation`."""

    role: str
    name: str
    issued_until: int
    signature: Binary


class Certificates(Handlers):
    """Handlers that renew and revoke certificates: /registry/v1/renewal and revocations."""

    def routes(self) -> list[web.RouteDef]:
        return [
            web.post(f"{wire.PREFIX}/renewal", self.renew),
            web.get(f"{wire.PREFIX}/revocations", self.list, allow_head=False),
            web.post(f"{wire.PREFIX}/revocations", self.revoke),
        ]

    async def renew(self, request: web.Request) -> web.Response:
        """Renew the client certificate of this connection, and respond with {"certificate": the new cert.pem}.

        A voter signs without consulting the leader, because revoking a certificate also revokes its renewals.
        """
        context = self._context
        if context.config.observer:
            raise errors.NotLeader(await context.leadership.wait_for_leader())
        pem = context.holder.sign_renewal(connection_of(request).origin) if context.config.api_tls else None
        if pem is None:
            raise errors.Conflict(
                f"peer {context.peer_name} can't renew certificates: its API has no TLS, or its certificate is from "
                "an earlier release; see `raftreg certificate extend --help`",
                code="cannot_renew",
            )
        return context.respond(request, {"certificate": pem.decode()})

    async def list(self, request: web.Request) -> web.Response:
        """Respond with the latest revocation of each role and name: {"revocations": [...]}."""
        return self._context.respond(
            request, {"revocations": revocations.list_revocations(await self._context.view(request))}
        )

    async def revoke(self, request: web.Request) -> web.Response:
        """Store a signed revocation, and respond with {"revocation", "fenced": whether a session was fenced}.

        Operators send new revocations. Gateways resend earlier revocations that a restore has lost.
        """
        context = self._context
        body = await context.body(request, RevocationBody)
        wanted = Revocation(body.role, body.name, body.issued_until, wire.as_bytes(body.signature, "signature"))
        if not context.holder.is_authentic(wanted):
            raise errors.BadRequest(
                "the revocation is not signed by this cluster's authority; use `raftreg certificate revoke`"
            )
        ahead_s = (body.issued_until - context.now_us()) / 1e6
        if (abs(ahead_s) if context.caller(request).is_operator else ahead_s) > _CLOCK_ERROR_MAX_S:
            wrong = f"{abs(ahead_s):.0f} s {'ahead' if ahead_s > 0 else 'behind'}"
            raise errors.BadRequest(f"the clock of the machine with ca.key is {wrong}: correct it first")
        if body.role == "peer" and context.addresses.is_member(body.name):
            # Its links would end, and with them perhaps the majority that is needed to remove it.
            raise errors.Conflict(f"{body.name} is a peer of the registry: run `raftreg peer remove {body.name}` first")
        await context.view(request)  # catch up first: an earlier revocation must not replace a later one
        latest = context.holder.revocation(body.role, body.name, body.issued_until) or wanted
        command = {"op": "revoke_certificates", **msgspec.structs.asdict(latest)}
        return await context.write(request, command)
