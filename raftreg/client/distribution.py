"""Requests about the distribution of base images. They need feature level 6."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from raftreg.client.requests import Requests, path_of
from raftreg.service.public_images import Holdings


class DistributionRequests(Requests):
    """The methods of `Client` for base images."""

    async def set_prefetched(self, zone: str, uuid: str, location: Mapping[str, Any] | None) -> None:
        """Replace or remove the zone's prefetched location of an image. An image with many locations may get no new
        one (`public_images.LOCATIONS_MAX`), which is no error. Raises ImageNotFound, ImageDeleted."""
        body = {"uuid": uuid, "location": location}
        await self.request("POST", path_of("zones", zone, "prefetched"), body=body, safe=True)

    async def report_holdings(self, zone: str, holdings: Holdings) -> None:
        """Replace the zone's report of the base images that it has and lacks."""
        await self.request("PUT", path_of("zones", zone, "holdings"), body={"holdings": holdings}, safe=True)
