"""The client's requests about Nova servers and the zones' copies of their backups."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Mapping, Sequence
from copy import deepcopy
from typing import TypedDict, cast

from raftreg.client.arguments import OfferedCopy
from raftreg.client.requests import Requests, path_of
from raftreg.model.findings import Finding
from raftreg.model.owner_pages import OwnerRange
from raftreg.state.schema import CopyRef, CopyStanding, Doubts, Image, Places, ServerRef, ServerReport, ServerSums


class ServerPage(TypedDict):
    """One page of the report on servers and their backups.

    `sums` are the totals of all matching servers. Pass `next` as `after` to get the following page; it is None on the
    last page.
    """

    servers: list[ServerReport]
    sums: ServerSums
    next: str | None


class ServerRequests(Requests):
    """The methods of `Client` for Nova servers and their backups."""

    # The digest and the content of the last response to `set_places`. The registry doesn't send that content again.
    _last_places: tuple[str | None, dict[str, Places]] = (None, {})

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
        """Return a page of the report on servers and their backups.

        Servers at risk come first, then those that are behind, safe, and exempt (deleted or excluded). Within each
        class, those without a copy in another zone come first, then those with the oldest copy. `only_in` selects the
        servers whose recovery point is replicated to that zone and to no other.
        """
        params = {"zone": [*zones], "project": project, "state": [*states], "only_in": only_in}
        return cast(ServerPage, await self.request("GET", "servers", params={**params, "after": after, "limit": limit}))

    async def server(self, server: str, *, project: str | None = None) -> list[ServerReport]:
        """Return the servers with this ID, each with its backups. Raises NotFound.

        There are several, up to 16, only if different projects claim the same ID.
        """
        answer = await self.request("GET", path_of("servers", server), params={"project": project})
        found: list[ServerReport] = answer["servers"]
        return found

    async def forget_servers(self, servers: Sequence[ServerRef], *, runs_of: str | None = None) -> int:
        """Remove up to 256 servers from the report on backups, and return how many were known.

        Their last copies can then expire. `runs_of` is a zone from which no further backup run is expected.
        """
        body = {"servers": list(servers), **({} if runs_of is None else {"runs_of": runs_of})}
        answer = await self.request("POST", "forgotten-servers", body=body, safe=True)
        return int(answer["forgotten"])

    async def report_servers(self, zone: str, findings: Sequence[Finding], last_run_us: int | None = None) -> None:
        """Report the results of a backup run for up to 200 servers, replacing their previous results.

        Servers whose backups are from another zone are ignored. `last_run_us`, if given, replaces the time of the
        zone's last backup run.
        """
        body = {"findings": list(findings), "last_run": last_run_us}
        await self.request("POST", path_of("zones", zone, "findings"), body=body, safe=True)

    async def kept_copies(self, zone: str) -> AsyncGenerator[list[Image], None]:
        """Yield pages of the deleted images of which the zone holds a retained copy."""
        async for page in self._pages(path_of("zones", zone, "kept")):
            yield page["images"]

    async def standings(self, zone: str, copies: Sequence[CopyRef]) -> tuple[list[CopyStanding], int]:
        """Return what the registry knows about up to 512 of the zone's copies of images, and the registry's epoch.

        The zone uses this to decide whether it may delete each copy.
        """
        answer = await self.request("POST", path_of("zones", zone, "standings"), body={"copies": copies}, safe=True)
        return answer["copies"], answer["epoch"]

    async def offer_copy(self, zone: str, copy: OfferedCopy) -> int:
        """Register a copy again after the registry has lost its record; return the number of its image.

        Raises Forbidden while the home zone may still send the image.
        """
        answer = await self.request("POST", path_of("zones", zone, "offers"), body={"copy": copy}, safe=True)
        return int(answer["number"])

    async def set_doubts(
        self, zone: str, doubts: Doubts, verified: dict[str, int] | None = None, owners_range: OwnerRange | None = None
    ) -> None:
        """Replace the zone's health report, which lists the problems that make its copies unusable.

        `verified` maps each data store to the start time of its last complete scrub, in microseconds.
        `owners_range` makes the report one page of several (`raftreg.model.owner_pages`).
        """
        body: dict[str, object] = {"doubts": doubts}
        if verified:
            body["verified"] = verified
        if owners_range:
            body["owners_range"] = owners_range
        has_more = True
        while has_more:
            result = await self.request("PUT", path_of("zones", zone, "doubts"), body=body, safe=True)
            has_more = result.get("more", False)

    async def record_drill(self, zone: str, backup: str, failure: str | None = None) -> None:
        """Record a restore drill: the backup with this UUID booted in the zone, or failed with `failure`. Raises
        NotFound.
        """
        body = {"backup": backup, "failure": failure}
        await self.request("POST", path_of("zones", zone, "drills"), body=body, safe=True)

    async def set_places(
        self, zone: str, places: Mapping[str, list[str] | None], others: Sequence[str] = ()
    ) -> dict[str, Places]:
        """Report the IDs of the storage behind the zone's data stores, which reveal when zones share storage.

        `places` maps each store's name to its IDs; None keeps the known IDs. Returns the stores' IDs by zone: for this
        zone, the zones in `others`, the unretired zones that share its storage, and up to 256 that share any storage.
        """
        known, by_zone = self._last_places
        body = {"places": places, "others": others}
        path = path_of("zones", zone, "places")
        answer = await self.request("PUT", path, params={"known": known}, body=body, safe=True)
        if answer["digest"] != known:
            by_zone = answer["zones"]
            self._last_places = answer["digest"], by_zone
        return deepcopy(by_zone)
