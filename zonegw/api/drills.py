"""The route by which `zonegw server restore --drill` records the result of a test restore in the registry."""

from dataclasses import dataclass
from typing import Protocol

from aiohttp import web

from raftreg.listeners.request_log import note
from zonegw.access.policy import Policy
from zonegw.api.context import identity, json_body
from zonegw.config.limits import Limits
from zonegw.errors import BadRequest, Conflict, Degraded, NotFound, OutcomeUnknown, RegistryAway, RegistryRefused

# The longest failure reason that the registry accepts.
FAILURE_CHARS_MAX = 255
_USAGE = 'the body must be {"backup": "UUID", "failure": null}, with the reason in "failure" if the drill failed'


class DrillRecorder(Protocol):
    """The part of the registry link that records the results of drills, which are test restores of servers."""

    @property
    def up(self) -> bool: ...

    async def record_drill(self, backup: str, failure: str | None) -> None: ...


@dataclass(slots=True)
class Drills:
    """Handler of /zonegw/v1/drills, which sends the result of a drill (a server's test restore) straight to the
    registry. The zone neither queues nor stores the result.
    """

    registry: DrillRecorder
    policy: Policy
    limits: Limits

    def routes(self) -> list[web.RouteDef]:
        return [web.post("/zonegw/v1/drills", self.record)]

    async def record(self, request: web.Request) -> web.Response:
        self.policy.require("operate_zone", identity(request))
        match await json_body(request, self.limits):
            case {"backup": str(backup), "failure": str() | None as failure, **others} if not others:
                note(request, image=backup[:36])
            case _:
                raise BadRequest(_USAGE)
        if not self.registry.up:
            raise Degraded("the registry is unreachable, so the drill was not recorded: repeat it later")
        try:
            await self.registry.record_drill(backup, failure and failure[:FAILURE_CHARS_MAX])
        except RegistryAway as error:
            raise OutcomeUnknown("the registry did not confirm the drill: repeat the request", cause=error) from error
        except RegistryRefused as refused:
            message = f"the drill was not recorded: {refused.message}"
            if refused.malformed:
                raise BadRequest(message) from refused
            if refused.code == "server_not_found":
                raise NotFound(message) from refused
            raise Conflict(message) from refused
        return web.Response(status=204)
