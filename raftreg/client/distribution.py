"""Requests about which zones hold the base images (public, active and not hidden)."""

from __future__ import annotations

from collections.abc import Sequence
from typing import cast

from raftreg.client.requests import Requests, path_of
from raftreg.model.public_images import Holdings
from raftreg.state.schema import DistributionReport, Location, NewLocation

_WORK_S, _REPORT_MAX_S = 5.0, 40.0
"""The extra idle timeout and the deadline for requesting the report of which zones hold which base images.

With thousands of zones, a peer needs seconds to compute it.
"""


class DistributionRequests(Requests):
    """The methods of `Client` for base images."""

    async def distribution(
        self, images: Sequence[str] = (), zones: Sequence[str] = (), *, names: int | None = None
    ) -> DistributionReport:
        """Return a report of which zones hold which base images (those that are public, active and not hidden).

        `images` (names or UUIDs) and `zones` restrict the report. It covers at most 2,000 images. `names` limits the
        length of each list of zone names. Raises NotFound for an unknown or retired zone.
        """
        params = {"image": [*images], "zone": [*zones], "names": names}
        report = await self.request("GET", "distribution", params=params, deadline_s=_REPORT_MAX_S, work_s=_WORK_S)
        return cast(DistributionReport, report)

    async def set_prefetched(self, zone: str, uuid: str, location: NewLocation | Location | None) -> None:
        """Record the location of the zone's prefetched copy of an image, or remove it if `location` is None.

        If the image already has many locations (`public_images.LOCATIONS_MAX`), a new location may be ignored without
        an error. Raises ImageNotFound, ImageDeleted.
        """
        body = {"uuid": uuid, "location": location}
        await self.request("POST", path_of("zones", zone, "prefetched"), body=body, safe=True)

    async def report_holdings(self, zone: str, holdings: Holdings) -> None:
        """Replace the zone's report of the base images that it has and lacks."""
        await self.request("PUT", path_of("zones", zone, "holdings"), body={"holdings": holdings}, safe=True)
