"""The routes that restrict a zone to a list of projects."""

from collections.abc import Iterator
from typing import Annotated, Any

from aiohttp import web

from raftreg import errors
from raftreg.api.bodies import Body
from raftreg.api.context import Handlers
from raftreg.model.api_schema import Schema, ShortName
from raftreg.model.restrictions import PROJECTS_MAX, projects_of
from raftreg.peer.leases import LeaseKeeper
from raftreg.protocol import wire
from raftreg.service.human_values import first_names
from raftreg.state import commands, queries
from raftreg.state.copies import replication
from raftreg.state.encoding.tables import View
from raftreg.state.schema import Zone
from raftreg.state.validators.values import Invalid

Projects = Annotated[list[Any], Schema(items=ShortName, maxItems=PROJECTS_MAX)]


class RestrictionBody(Body):
    """The projects that a zone is to be restricted to."""

    projects: Projects | None
    """The IDs of the projects; null lifts the restriction."""
    force: bool | None = None
    """It has no effect: no unreachable gateway prevents a restriction."""


class RecoveryBody(Body):
    """A restriction that a gateway remembers, and that a restored registry has lost."""

    projects: Projects
    """The IDs of the projects that the zone was restricted to, as the gateway last knew them."""


class Restrictions(Handlers):
    """Handlers of /registry/v1/zones/{zone}/restriction."""

    def routes(self) -> list[web.RouteDef]:
        path = f"{wire.PREFIX}/zones/{{zone}}/restriction"
        return [web.put(path, self.replace), web.post(f"{path}/recovery", self.recover)]

    async def replace(self, request: web.Request) -> web.Response:
        """Replace or lift a zone's list of projects, and respond with {"zone", "changed", "warnings"}. Idempotent."""
        context = self._context
        name = request.match_info["zone"]
        body = await context.body(request, RestrictionBody)
        try:
            command = commands.validate({"op": "restrict_zone", "zone": name, "projects": body.projects})
        except Invalid as invalid:
            raise errors.BadRequest(str(invalid)) from None
        view = await context.view(request)
        zone = queries.get_zone(view, name)
        warnings: list[str] = []
        if zone is not None and body.projects is not None:
            old = projects_of(zone)
            is_narrower = old is None or not {*old} <= {*body.projects}
            warnings += _unreachable_zones(context.leases)
            warnings += _remarks(view, zone, body.projects, is_narrower=is_narrower)
        done = await context.propose(request, command)
        return context.respond(request, {**done, "warnings": warnings})

    async def recover(self, request: web.Request) -> web.Response:
        """Narrow a zone's list again after a restore has lost it, and respond with {"zone", "changed"}. Idempotent."""
        body = await self._context.body(request, RecoveryBody)
        command = {"op": "recover_restriction", "zone": request.match_info["zone"], "projects": body.projects}
        return await self._context.write(request, command)


def _unreachable_zones(leases: LeaseKeeper) -> Iterator[str]:
    """Yield a warning if zones that serve image data can't learn of a new list now."""
    unreachable = [
        name
        for name, zone in sorted(leases.zones.rows().items())
        if not zone["live"] and any(gateway["endpoint"] for gateway in zone["gateways"].values())
    ]
    if unreachable:
        yield f"these unreachable zones enforce their last list until they reconnect: {first_names(unreachable)}"


def _remarks(view: View, zone: Zone, projects: list[str], *, is_narrower: bool) -> Iterator[str]:
    """Yield warnings about likely mistakes in a zone's new list, and about what the zone still has of other
    projects.
    """
    name = zone["zone"]
    old = projects_of(zone) or []
    if empty := [
        project for project in projects if project not in old and not queries.get_project(view, project)["images"]
    ]:
        yield f"these projects own no image, so check that they are IDs and not names: {first_names(empty)}"
    if removed := [project for project in old if project not in projects]:
        yield f"the new list replaces the old one, so {name} loses these projects: {first_names(removed)}"
    for rule_name, rule in replication.rules_of(view).items():
        targets = (replication.successor_zone(view, target) for target in rule.get("to_zones", ()))
        if name in targets and ("projects" not in rule or not {*rule["projects"]} <= {*projects}):
            yield f"rule {rule_name} may still copy images of other projects to {name}"
    if is_narrower and zone["gateways"]:
        yield (
            f"{name} has already run: its data stores keep what they hold of other projects, and removed metadata can "
            "be recovered from its disks. See docs/guide/edges.md#narrow-a-list"
        )
