"""Leases that keep two runs of `zonegw server restore` out of the same project. They live in the leader's memory."""

import time
from dataclasses import dataclass, field
from typing import Annotated

import msgspec
from aiohttp import web

from raftreg.listeners.request_log import note_effect
from zonegw.access.policy import Policy
from zonegw.api.context import identity, json_body
from zonegw.config.limits import Limits
from zonegw.errors import BadRequest

# A run renews its lease six times in this period.
LEASE_S = 30
# The most leases at a time. Further runs have to wait.
_LEASES_MAX = 256
_PATH = "/zonegw/v1/restore-leases/{run}"


class _Request(msgspec.Struct, forbid_unknown_fields=True):
    projects: set[Annotated[str, msgspec.Meta(max_length=255)]]


@dataclass(slots=True)
class RestoreLeases:
    """Handlers that grant and release the leases by which a restore run locks projects. A lease that names no project
    covers all projects.
    """

    policy: Policy
    limits: Limits
    _leases: dict[str, tuple[set[str], float]] = field(default_factory=dict)

    def routes(self) -> list[web.RouteDef]:
        return [web.put(_PATH, self.acquire), web.delete(_PATH, self.release)]

    async def acquire(self, request: web.Request) -> web.Response:
        self.policy.require("operate_zone", identity(request))
        try:
            wanted = msgspec.convert(await json_body(request, self.limits), _Request).projects
        except msgspec.ValidationError:
            raise BadRequest('the body must be {"projects": ["ID", ...]}') from None
        run = request.match_info["run"]
        now_s = time.monotonic()
        self._leases = {holder: lease for holder, lease in self._leases.items() if lease[1] > now_s and holder != run}
        for holder, (held, _) in self._leases.items():
            overlaps = not held or not wanted or held & wanted
            if overlaps or len(self._leases) >= _LEASES_MAX:
                note_effect(has_changed=False)
                return web.json_response({"holder": holder})
        self._leases[run] = wanted, now_s + LEASE_S
        return web.json_response({"holder": run})

    async def release(self, request: web.Request) -> web.Response:
        self.policy.require("operate_zone", identity(request))
        released = self._leases.pop(request.match_info["run"], None)
        note_effect(has_changed=released is not None)
        return web.Response(status=204)
