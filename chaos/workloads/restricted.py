"""The restricted workload: restricts the last zone to the projects of the other workloads, and keeps changing its list.

The zone must serve a base image of another project, and never that project's private image. A third project
enters and leaves the list. Whenever the zone is online with the latest list, it must have that project's image exactly
if the project is listed.
"""

import asyncio
from collections.abc import Coroutine, Sequence
from contextlib import suppress
from typing import Any, ClassVar

import aiohttp

from chaos import config
from chaos.cluster.state_file import ClusterError
from chaos.cluster.under_test import TENANTS
from chaos.cluster.wiring import PROJECT
from chaos.workloads.images_api import OCTETS, ImagesApi, ImagesApiError
from chaos.workloads.workload import RunContext, Workload
from raftreg.errors import RegistryError

_PROJECTS = [PROJECT, *TENANTS]
_DATA = b"the disk of an image of the administrators"
_CHANGING_PROJECT = "sometimes-listed"
# The chance of a new list after each round of reads.
_CHANGE_CHANCE = 0.03


class Restricted(Workload):
    name: ClassVar[str] = "restricted"

    def __init__(self) -> None:
        self._paths: dict[str, str] = {}
        """The paths of the other project's two images, by visibility."""
        self._changing_image = ""
        """The UUID of the image whose project enters and leaves the list."""
        self._latest = _PROJECTS
        """The list that was last sent to the registry. No list is sent twice."""

    async def prepare(self, site: RunContext) -> None:
        await _restrict(site, _PROJECTS)
        async with site.client() as registry:
            self._changing_image = (await registry.create_image(attributes={"owner": _CHANGING_PROJECT}))["uuid"]
        async with ImagesApi(site.cluster.as_admin(site.cluster.gateways[0])) as home:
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
        async with ImagesApi(site.cluster.as_admin(site.cluster.gateways[-1])) as edge:
            while await site.pace():
                with suppress(aiohttp.ClientError, OSError, RegistryError):
                    await self._read(edge)
                    await self._check_changing_project(edge)
                    if chance.random() < _CHANGE_CHANCE:
                        self._latest = [*_PROJECTS, f"unused-{chance.random()}"]
                        if chance.random() < 0.5:
                            self._latest.append(_CHANGING_PROJECT)
                        await _restrict(site, self._latest)

    async def _check_changing_project(self, edge: ImagesApi) -> None:
        """Raise ClusterError if the zone is online with the latest list, but its images don't match that list."""
        with suppress(ImagesApiError):
            if (await edge.status())["restricted_to"] != sorted(self._latest):
                return
            response = await edge.request("GET", f"/v2/images/{self._changing_image}")
            wrong_status = 404 if _CHANGING_PROJECT in self._latest else 200
            if response.status == wrong_status and response.headers.get("X-Zonegw-State") == "online":
                raise ClusterError(
                    f"the restricted zone is online with the list {self._latest}, but responds with {wrong_status} "
                    f"for the image of {_CHANGING_PROJECT}"
                )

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
        """Check that the zone serves the base image, and delete the images, which the other checks don't expect."""
        async with (
            ImagesApi(site.cluster.as_admin(site.cluster.gateways[-1])) as edge,
            asyncio.timeout(config.RECOVERY_MAX_S),
        ):
            while not await self._read(edge):  # noqa: ASYNC110 - another process
                await asyncio.sleep(config.POLL_S)
        async with ImagesApi(site.cluster.as_admin(site.cluster.gateways[0])) as home:
            for path in self._paths.values():
                await home.expect(204, "DELETE", path)
        async with site.client() as registry:
            await registry.delete_image(self._changing_image)


async def _restrict(site: RunContext, projects: list[str]) -> None:
    async with site.client() as registry:
        await registry.restrict_zone(site.cluster.zone_of(site.cluster.gateways[-1]), projects, force=True)
