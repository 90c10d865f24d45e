"""Requests about the distribution of base images. They need feature level 6."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, cast

from raftreg.client.requests import Requests, path_of
from raftreg.service.public_images import Holdings
from raftreg.state.schema import DistributionReport

_WORK_S, _REPORT_MAX_S = 5.0, 40.0
"""Thousands of zones take seconds."""


class DistributionRequests(Requests):
    """The methods of `Client` for base images."""

    async def distribution(
        self, images: Sequence[str] = (), zones: Sequence[str] = (), *, names: int | None = None
    ) -> DistributionReport:
        """Return which of the zones have the base images with these names or UUIDs; by default all. Each list of zones
        has at most so many `names`. Raises NotFound for a zone, LevelNotInForce."""
        params = {"image": [*images], "zone": [*zones], "names": names}
        report = await self.request("GET", "distribution", params=params, deadline_s=_REPORT_MAX_S, work_s=_WORK_S)
        return cast(DistributionReport, report)

    async def set_prefetched(self, zone: str, uuid: str, location: Mapping[str, Any] | None) -> None:
        """Replace or remove the zone's prefetched location of an image. An image with many locations may get no new
        one (`public_images.LOCATIONS_MAX`), which is no error. Raises ImageNotFound, ImageDeleted."""
        body = {"uuid": uuid, "location": location}
        await self.request("POST", path_of("zones", zone, "prefetched"), body=body, safe=True)

    async def report_holdings(self, zone: str, holdings: Holdings) -> None:
        """Replace the zone's report of the base images that it has and lacks."""
        await self.request("PUT", path_of("zones", zone, "holdings"), body={"holdings": holdings}, safe=True)
