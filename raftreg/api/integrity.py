"""The routes with which `raftreg verify` reads a peer's state digests, and has it scan its data for corruption."""

from __future__ import annotations

from typing import Protocol

from aiohttp import web

from raftreg import errors
from raftreg.api.context import Context, Document
from raftreg.api.parameters import number_parameter
from raftreg.peer.archive_keeper import ArchiveKeeper
from raftreg.protocol import wire


class StateChecks(Protocol):
    """The peer's integrity checks, as the digest and scrub routes use them."""

    def report(self, wanted: int | None = None) -> Document: ...

    def scrub(self) -> int | None: ...


class Integrity:
    """Handlers that report this peer's state digests and start its scrub: /registry/v1/digest and scrub.

    These requests are never forwarded.
    """

    def __init__(self, context: Context, checks: StateChecks, archive: ArchiveKeeper) -> None:
        self._context = context
        self._checks = checks
        self._archive = archive

    def routes(self) -> list[web.RouteDef]:
        return [
            web.get(f"{wire.PREFIX}/digest", self.digest, allow_head=False),
            web.post(f"{wire.PREFIX}/scrub", self.scrub),
        ]

    async def digest(self, request: web.Request) -> web.Response:
        """Respond with this peer's state digests, scrub progress and any corruption found.

        The body is {"name", "applied", "version", "digests": {index: digest}, "scrub", "damage", ...}. The parameter
        `index` requests the digest at that log index. An index that is not applied yet appears in `digests` later.
        """
        wanted = number_parameter(request.query, "index", int)
        report = self._checks.report(wanted)
        report |= {"archive": self._archive.status(), "errors": [*report["errors"], *self._archive.problem.messages()]}
        return self._context.respond(request, report)

    async def scrub(self, request: web.Request) -> web.Response:
        """Start a scrub of all rows and archive files, and respond with {"pass": its number}.

        The scrub is done when the digest route reports this number as `scrub.finished`, and `archive.scrubbing` is
        false.
        """
        number = self._checks.scrub()
        if number is None:
            raise errors.NotFound("this peer has no state to scrub", code="unknown_route")
        self._archive.start_full_scrub()
        return self._context.respond(request, {"pass": number})
