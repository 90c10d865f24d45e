"""Invitations of new peers and gateways, sealed, which this peer keeps in memory (`raftreg.offline.joining`)."""

from __future__ import annotations

import time

from aiohttp import web

from raftreg import errors
from raftreg.api.bodies import Body
from raftreg.api.context import Context
from raftreg.protocol import wire

KEPT_S = 3600.0
KEPT_MAX = 64
SEALED_BYTES_MAX = 32 << 10


class JoinBody(Body):
    """`sealed` is the invitation."""

    sealed: str


class Joins:
    """Handlers of /registry/v1/joins."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._kept: dict[str, tuple[float, str]] = {}

    def routes(self) -> list[web.RouteDef]:
        path = f"{wire.PREFIX}/joins/{{join}}"
        return [web.put(path, self.keep), web.get(path, self.fetch, allow_head=False)]

    async def keep(self, request: web.Request) -> web.Response:
        """Keep an invitation for an hour, in this peer only. For operators."""
        body = await self._context.body(request, JoinBody)
        if len(body.sealed) > SEALED_BYTES_MAX:
            raise errors.TooLarge(f"an invitation has at most {SEALED_BYTES_MAX} characters")
        now = time.monotonic()
        kept = [(join, one) for join, one in self._kept.items() if now - one[0] < KEPT_S]
        self._kept = dict(kept[-KEPT_MAX + 1 :])
        self._kept[request.match_info["join"]] = now, body.sealed
        return self._context.answer(request, {"kept_s": KEPT_S})

    async def fetch(self, request: web.Request) -> web.Response:
        """{"sealed"}. For the holder of the token."""
        kept = self._kept.get(request.match_info["join"])
        if kept is None or time.monotonic() - kept[0] >= KEPT_S:
            raise errors.NotFound(
                f"{self._context.peer_name} has no such invitation, or it has expired: repeat the command that has "
                "printed the token"
            )
        return self._context.answer(request, {"sealed": kept[1]})
