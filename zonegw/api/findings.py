"""The routes by which `zonegw server backup` records and reads findings: the outcome of each server's latest backup
attempt.
"""

from dataclasses import dataclass
from typing import Annotated

import msgspec
from aiohttp import web

from raftreg.listeners.request_log import note_effect
from raftreg.model.findings import FINDINGS_MAX
from zonegw.api.context import identity, json_body, json_response
from zonegw.config.gateway import Config
from zonegw.copies.findings import Findings, RunEvent
from zonegw.database import level, restrictions
from zonegw.database.store import Store
from zonegw.errors import BadRequest
from zonegw.records import FindingRow, ServerId


class _Body(msgspec.Struct, forbid_unknown_fields=True):
    findings: Annotated[list[FindingRow], msgspec.Meta(max_length=FINDINGS_MAX)]
    run: RunEvent | None = None


@dataclass(slots=True)
class FindingsApi:
    """Handlers of /zonegw/v1/findings, which record and list the per-server results of backup runs. They work while the
    registry is unreachable.
    """

    findings: Findings
    store: Store
    config: Config

    def routes(self) -> list[web.RouteDef]:
        path = "/zonegw/v1/findings"
        return [web.get(path, self.page, allow_head=False), web.post(path, self.record)]

    async def page(self, request: web.Request) -> web.Response:
        self.config.policy.require("operate_zone", identity(request))
        after = request.query.get("after", "")
        try:
            rows, following = self.findings.page(msgspec.convert(after, ServerId) if after else "")
        except msgspec.ValidationError:
            raise BadRequest(f"the query parameter after must be the ID of a server, not {after!r:.60}") from None
        for row in rows:
            row.project = self.config.projects.outward(row.project)
        listed = restrictions.get(self.store.committed(), self.config.zone)["projects"]
        projects = None if listed is None else [self.config.projects.outward(project) for project in listed]
        return json_response({"findings": msgspec.to_builtins(rows), "next": following, "restricted_to": projects})

    async def record(self, request: web.Request) -> web.Response:
        self.config.policy.require("operate_zone", identity(request))
        try:
            body = msgspec.convert(await json_body(request, self.config.limits), _Body)
        except msgspec.ValidationError as error:
            raise BadRequest(f"no finding was recorded: {error!s:.200}") from None
        for row in body.findings:
            row.project = self.config.projects.inward(row.project)
        refused = await self.findings.record(body.findings, body.run)
        note_effect(has_changed=len(refused) < len(body.findings) or body.run is not None)
        # A refusal is no error status, since the other findings of the request are stored.
        refusal = {"refused": refused, "refusal": self.findings.describe_refusal()} if refused else {}
        return json_response({"level": level.in_force(self.store.committed()), **refusal})
