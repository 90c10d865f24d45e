"""The restricted workload: restricts the last zone to the projects of the other workloads, and keeps changing its list.

The zone must serve a base image of another project, and never that project's private image.
"""

import asyncio
from collections.abc import Coroutine, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, ClassVar

import aiohttp

from chaos import config
from chaos.cluster.state_file import ClusterError
from chaos.cluster.under_test import GUEST_PROJECT
from chaos.cluster.wiring import PROJECT
from chaos.workloads.images_api import OCTETS, ImagesApi
from chaos.workloads.workload import RunContext, Workload
from raftreg.errors import RegistryError

_PROJECTS = [PROJECT, GUEST_PROJECT]
_DATA = b"the disk of an image of the administrators"
# The chance of a new list after each pair of reads. The zone then reads its catalogue again.
_CHANGE_CHANCE = 0.01


class Restricted(Workload):
    name: ClassVar[str] = "restricted"

    def __init__(self) -> None:
        self._paths: dict[str, str] = {}
        """The paths of the other project's two images, by visibility."""

    async def prepare(self, site: RunContext) -> None:
        await _restrict(site, _PROJECTS)
        async with _as_admin(site, site.cluster.gateways[0]) as home:
            for visibility in ("private", "public"):
                image = {"name": visibility, "visibility": visibility, "disk_format": "raw", "container_format": "bare"}
                path = self._paths[visibility] = (await home.expect(201, "POST", "/v2/images", json=image)).document()[
                    "self"
                ]
                await home.expect(204, "PUT", f"{path}/file", data=_DATA, headers=OCTETS)

    def clients(self, site: RunContext) -> Sequence[Coroutine[Any, Any, None]]:
        return [self._client(site)]

    async def _client(self, site: RunContext) -> None:
        chance = site.chance(self.name)
        async with _as_admin(site, site.cluster.gateways[-1]) as edge:
            while await site.pace():
                with suppress(aiohttp.ClientError, OSError, RegistryError):
                    await self._read(edge)
                    if chance.random() < _CHANGE_CHANCE:
                        await _restrict(site, [*_PROJECTS, f"unused-{chance.random()}"])

    async def _read(self, edge: ImagesApi) -> bool:
        """Request both images in the restricted zone, and return whether it served the base image. Raises
        ClusterError.
        """
        if (await edge.request("GET", self._paths["private"])).status == 200:
            raise ClusterError("the restricted zone shows another project's private image")
        response = await edge.request("GET", f"{self._paths['public']}/file")
        if response.status == 200 and response.body != _DATA:
            raise ClusterError("the restricted zone has served wrong data of the base image")
        return response.status == 200

    async def finish(self, site: RunContext) -> None:
        """Check that the zone serves the base image, and delete both images, which the other checks don't expect."""
        async with _as_admin(site, site.cluster.gateways[-1]) as edge, asyncio.timeout(config.RECOVERY_MAX_S):
            while not await self._read(edge):  # noqa: ASYNC110 - another process
                await asyncio.sleep(config.POLL_S)
        async with _as_admin(site, site.cluster.gateways[0]) as home:
            for path in self._paths.values():
                await home.expect(204, "DELETE", path)


async def _restrict(site: RunContext, projects: list[str]) -> None:
    async with site.client() as registry:
        await registry.restrict_zone(site.cluster.zone_of(site.cluster.gateways[-1]), projects, force=True)


def _as_admin(site: RunContext, gateway: str) -> ImagesApi:
    cluster = site.cluster
    return ImagesApi(replace(cluster.zones[cluster.zone_of(gateway)], token=cluster.wiring.admin_token(gateway)))
