"""Requests about servers, and about the copies that zones keep for them. Most need feature level 5."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping, Sequence
from typing import Any, TypedDict, cast

from raftreg.client.requests import Requests, path_of
from raftreg.service.findings import Finding
from raftreg.state.schema import CopyRef, CopyStanding, Doubts, Image, Places, ServerRef, ServerReport, ServerSums


class ServerPage(TypedDict):
    """`sums` are of all servers that match. `next` is the `after` of the next page, or None at the end."""

    servers: list[ServerReport]
    sums: ServerSums
    next: str | None


class ServerRequests(Requests):
    """The methods of `Client` for servers."""

    async def servers(
        self,
        *,
        zones: Sequence[str] = (),
        project: str | None = None,
        states: Sequence[str] = (),
        only_in: str | None = None,
        after: str | None = None,
        limit: int | None = None,
    ) -> ServerPage:
        """Return a page of servers: those at risk, behind, safe, then the exempt ones; of each, the oldest first.

        `only_in` selects those whose copy is in this zone, and in no further one.
        """
        params = {"zone": [*zones], "project": project, "state": [*states], "only_in": only_in}
        return cast(ServerPage, await self.request("GET", "servers", params={**params, "after": after, "limit": limit}))

    async def server(self, server: str, *, project: str | None = None) -> list[ServerReport]:
        """Return the server with its backups; several, if projects claim the same ID. Raises NotFound."""
        answer = await self.request("GET", path_of("servers", server), params={"project": project})
        found: list[ServerReport] = answer["servers"]
        return found

    async def forget_servers(self, servers: Sequence[ServerRef], *, runs_of: str | None = None) -> int:
        """Take up to 256 servers out of the report, and let their last copies go. Returns how many were known.

        `runs_of` is a zone from which no further backup run is expected. It needs feature level 6.
        """
        body = {"servers": list(servers), **({} if runs_of is None else {"runs_of": runs_of})}
        answer = await self.request("POST", "forgotten-servers", body=body, safe=True)
        return int(answer["forgotten"])

    async def report_servers(self, zone: str, findings: Sequence[Finding], last_run_us: int | None = None) -> None:
        """Replace the findings of up to 200 servers, and the time of the zone's last backup run if it is given. It
        needs feature level 6."""
        body = {"findings": list(findings), "last_run": last_run_us}
        await self.request("POST", path_of("zones", zone, "findings"), body=body, safe=True)

    async def kept_copies(self, zone: str) -> AsyncIterator[list[Image]]:
        """Yield pages of the deleted images of which the zone keeps a copy by rule."""
        async for page in self._pages(path_of("zones", zone, "kept")):
            yield page["images"]

    async def standings(self, zone: str, copies: Sequence[CopyRef]) -> tuple[list[CopyStanding], int]:
        """Return what speaks for or against the deletion of up to 512 copies of the zone, and the registry's epoch."""
        answer = await self.request("POST", path_of("zones", zone, "standings"), body={"copies": copies}, safe=True)
        return answer["copies"], answer["epoch"]

    async def offer_copy(self, zone: str, copy: Mapping[str, Any]) -> int:
        """Register a copy again that the registry has lost; return the number of its image. `copy` has the fields of
        `OfferCopy`. It needs feature level 6. Raises Forbidden while the home zone may still send the image."""
        answer = await self.request("POST", path_of("zones", zone, "offers"), body={"copy": copy}, safe=True)
        return int(answer["number"])

    async def set_doubts(self, zone: str, doubts: Doubts, verified: dict[str, int] | None = None) -> None:
        """Replace what the zone knows against its copies. `verified` needs feature level 6: by data store, when the
        last complete scrub began, in microseconds."""
        body = {"doubts": doubts, **({"verified": verified} if verified else {})}
        await self.request("PUT", path_of("zones", zone, "doubts"), body=body, safe=True)

    async def record_drill(self, zone: str, backup: str, failure: str | None = None) -> None:
        """Record that the backup with this UUID has booted in the zone, or why it has not. Raises NotFound."""
        body = {"backup": backup, "failure": failure}
        await self.request("POST", path_of("zones", zone, "drills"), body=body, safe=True)

    async def set_places(
        self, zone: str, places: Mapping[str, list[str] | None], others: Sequence[str] = ()
    ) -> dict[str, Places]:
        """Report the IDs of the zone's data stores; None keeps those of a store. Return the places of this zone, of the
        zones that share one with any other, and of the `others`."""
        body = {"places": places, "others": others}
        found: dict[str, Places] = (await self.request("PUT", path_of("zones", zone, "places"), body=body, safe=True))[
            "zones"
        ]
        return found
