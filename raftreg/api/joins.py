"""The routes that hold invitations in memory: the encrypted certificate and settings that a new peer or gateway fetches
with its join token (`raftreg.offline.joining`).
"""

from __future__ import annotations

from aiohttp import web

from raftreg import errors
from raftreg.api.bodies import Body
from raftreg.api.context import Context
from raftreg.credentials.invitations import HEADER_CLAIM, KEPT_S, Invitations
from raftreg.credentials.invitations import KEPT_MAX as KEPT_MAX
from raftreg.protocol import wire

SEALED_BYTES_MAX = 32 << 10


class JoinBody(Body):
    """What a new peer or gateway needs in order to join."""

    sealed: str
    """The new machine's certificate and settings, encrypted so that only the join token opens them."""


class Joins:
    """Handlers that store and hand out the invitations of new peers and gateways: /registry/v1/joins."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._kept = Invitations()

    def routes(self) -> list[web.RouteDef]:
        path = f"{wire.PREFIX}/joins/{{join}}"
        return [web.put(path, self.keep), web.get(path, self.fetch, allow_head=False)]

    async def keep(self, request: web.Request) -> web.Response:
        """Store the invitation of a new peer or gateway in this peer's memory, for up to an hour. For operators."""
        body = await self._context.body(request, JoinBody)
        if len(body.sealed) > SEALED_BYTES_MAX:
            raise errors.TooLarge(f"an invitation may have at most {SEALED_BYTES_MAX} characters")
        self._kept.keep(request.match_info["join"], body.sealed.encode())
        return self._context.respond(request, {"kept_s": KEPT_S})

    async def fetch(self, request: web.Request) -> web.Response:
        """Respond with the encrypted certificate and settings of a new peer or gateway: {"sealed"}.

        This peer gives them only to the first machine that presents the join token to it.
        """
        sealed = self._kept.take(request.match_info["join"], request.headers.get(HEADER_CLAIM))
        if sealed is None:
            raise errors.NotFound(
                f"{self._context.peer_name} has no such invitation, or it has expired: repeat the command that has "
                "printed the token"
            )
        return self._context.respond(request, {"sealed": sealed.decode()})
