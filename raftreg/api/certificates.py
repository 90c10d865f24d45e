"""Renewal, listing and revocation of certificates over HTTP."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain

import msgspec
from aiohttp import web

from raftreg import errors
from raftreg.api import paging
from raftreg.api.bodies import Binary, Body
from raftreg.api.context import Context, Handlers, connection_of
from raftreg.api.parameters import flag_parameter
from raftreg.credentials.revocations import BUCKETS, Revocation, RevocationList
from raftreg.listeners import responses, time_slices
from raftreg.protocol import wire
from raftreg.state.zones import revocations

# The machine with the CA key dates a revocation. A date in the future would also revoke the next certificate, and a
# date in the past would miss the stolen certificate.
_CLOCK_ERROR_MAX_S = 600
# In JSON, with the longest name and signature.
_REVOCATION_BYTES_MAX = 512
_BUCKET_NUMBERS = frozenset(map(str, range(BUCKETS)))


class RevocationBody(Body):
    """The body of a request that revokes certificates, with the fields of `Revocation`."""

    role: str
    name: str
    issued_until: int
    signature: Binary


class Certificates(Handlers):
    """Handlers that renew, list and revoke certificates: /registry/v1/renewal, certificates and revocations.

    `stored` has the authentic revocations of this peer's state.
    """

    def __init__(self, context: Context, stored: RevocationList) -> None:
        super().__init__(context)
        self._stored = stored

    def routes(self) -> list[web.RouteDef]:
        return [
            web.post(f"{wire.PREFIX}/renewal", self.renew),
            web.get(f"{wire.PREFIX}/certificates", self.in_use, allow_head=False),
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
                f"peer {context.peer_name} can't renew certificates: its API has no TLS, or it has no intermediate "
                "authority to sign with; see `raftreg certificate extend --help`",
                code="cannot_renew",
            )
        return context.respond(request, {"certificate": pem.decode()})

    async def in_use(self, request: web.Request) -> web.Response:
        """Respond with the certificates of clients and operators that have recently connected to this peer."""
        return self._context.respond(request, {"certificates": self._context.holder.callers.in_use()})

    async def list(self, request: web.Request) -> web.Response:
        """Respond with the latest revocation of each role and name: {"revocations": [...]}.

        With `known`, the digest of the caller's list, the response has no revocations, but their "count" and the
        "digests" of all buckets, or null if the lists are equal. With `buckets`, it has the revocations of those.
        With `servers`, it has those of voters and observers.
        """
        context = self._context
        await context.view(request)
        stored = self._stored
        if "known" in request.query:
            digests = None if request.query["known"] == stored.digest() else stored.bucket_digests()
            return context.respond(request, {"revocations": [], "count": len(stored), "digests": digests})
        found: Sequence[object]
        if "buckets" in request.query:
            buckets = await time_slices.apply(stored.bucket, _parse_buckets(request.query["buckets"]))
            await responses.reserve(_REVOCATION_BYTES_MAX * sum(map(len, buckets)))
            found = await time_slices.apply(msgspec.structs.asdict, list(chain.from_iterable(buckets)))
        elif flag_parameter(request.query, "servers"):
            servers = stored.of_servers()
            await responses.reserve(_REVOCATION_BYTES_MAX * len(servers))
            found = await time_slices.apply(msgspec.structs.asdict, servers)
        else:
            await responses.reserve(_REVOCATION_BYTES_MAX * len(stored))
            found = await paging.run_steps(revocations.list_revocations(context.current_view(request)))
        page = paging.Page(request)
        await time_slices.apply(page.add, found)
        return context.respond(request, {"revocations": page.as_list()})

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


def _parse_buckets(text: str) -> list[int]:
    """Return the distinct numbers in the query parameter `buckets`. Raises BadRequest."""
    parts = set(text.split(","))
    if not parts <= _BUCKET_NUMBERS:
        raise errors.BadRequest(f"buckets={text[:40]!r} must be numbers from 0 to {BUCKETS - 1}, separated by commas")
    return sorted(map(int, parts))
