"""The tenants' part of the decade: projects, servers and images come and go, and servers get rotated backups.

There is no Nova here. The requests are those that Nova and `zonegw server backup --expire-deleted` send to a gateway.
"""

import random
import time
from collections import deque
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from chaos.workloads.images_api import OCTETS, PATCH, ImagesApi
from chaos.workloads.workload import new_uuid
from ops.soak.decade.cloud import HOME, REMOTE, Cloud, wait_until_none
from raftreg.model import server_description
from raftreg.state.schema import Rule

RULE: Rule = {"properties": {"image_type": "backup"}, "to_zones": [REMOTE]}
# The ages are in rounds.
_SERVER_AGE = 3
_DELETED_BACKUP_AGE = 3
_IMAGE_AGE = 2
_BACKUPS_KEPT = 2
# In each round, this many projects begin with one server, and this many only list the public images.
_NEW_CUSTOMERS = 2
_NEW_VISITORS = 4
_DISK_BYTES = 256 << 10
_CHANGE_BYTES = 4 << 10
_FORMATS = {"disk_format": "raw", "container_format": "bare"}


@dataclass
class Server:
    """A server with the round of its creation, its disk, and the UUIDs of its backups, the oldest first."""

    id: str
    project: str
    created: int
    disk: bytearray
    backups: deque[str] = field(default_factory=deque)


class Tenants:
    """Creates a steady turnover in the zone HOME. Every refused request raises ImagesApiError.

    One project and one of its servers last for the whole decade. Other projects are deleted with their server.
    """

    def __init__(self, cloud: Cloud, chance: random.Random) -> None:
        self._cloud = cloud
        self._chance = chance
        self._round = 0
        self._lasting = self._add_server(self._add_project())
        self._passing: deque[Server] = deque()
        self._deleted: deque[Server] = deque()
        self._images: deque[tuple[int, str]] = deque()
        self.backups_made = 0

    @property
    def _live(self) -> list[Server]:
        return [self._lasting, *self._passing]

    async def run_round(self) -> None:
        """Replace the oldest projects, servers and images, and back up all servers. Raises NotReached unless each live
        server then becomes safe, and the copy of a rotated backup is retained.
        """
        self._round += 1
        await self._replace_servers()
        await self._visit()
        await self._replace_images()
        before = [*self._lasting.backups]
        await self._run_night()
        await wait_until_none(self._find_unsafe)
        for backup in {*before} - {*self._lasting.backups}:
            await wait_until_none(partial(self._find_unretained, backup))
        await self._check_restore(self._lasting)

    def _add_project(self) -> str:
        project = self._chance.randbytes(16).hex()
        self._cloud.keystone.projects.add(project)
        return project

    def _add_server(self, project: str) -> Server:
        return Server(new_uuid(self._chance), project, self._round, bytearray(self._chance.randbytes(_DISK_BYTES)))

    async def _replace_servers(self) -> None:
        """Add this round's servers, delete the oldest with their projects, and expire the oldest deleted servers."""
        projects = [self._lasting.project, *(self._add_project() for _ in range(_NEW_CUSTOMERS))]
        self._passing.extend(map(self._add_server, projects))
        async with self._cloud.images(HOME) as operator:
            while self._passing[0].created <= self._round - _SERVER_AGE:
                server = self._passing.popleft()
                self._deleted.append(server)
                if server.project != self._lasting.project:
                    self._cloud.keystone.projects.remove(server.project)
                note = server_description.described(server.id, time.time())
                for backup in server.backups:
                    await _set(operator, backup, {server_description.DELETED: note})
            while self._deleted and self._deleted[0].created <= self._round - _SERVER_AGE - _DELETED_BACKUP_AGE:
                for backup in self._deleted.popleft().backups:
                    await operator.expect(204, "DELETE", f"/v2/images/{backup}")

    async def _visit(self) -> None:
        """Let short-lived projects list the images, as the jobs of a CI system do."""
        for _ in range(_NEW_VISITORS):
            project = self._add_project()
            async with self._cloud.images(HOME, project) as visitor:
                await visitor.images()
            self._cloud.keystone.projects.remove(project)

    async def _replace_images(self) -> None:
        """Publish a base image in the other zone, import and share a tenant's image, and delete the oldest of both."""
        async with self._cloud.images(REMOTE) as operator:
            base = await self._create(operator, name=f"base-{self._round}", visibility="public", tags=["base"])
            await operator.expect(204, "PUT", f"/v2/images/{base}/file", data=self._data(), headers=OCTETS)
            await _set(operator, base, {"name": f"base-{self._round}-released"})
        async with self._cloud.images(HOME, self._lasting.project) as tenant:
            own = await self._create(tenant, name=f"own-{self._round}", visibility="shared")
            await tenant.expect(204, "PUT", f"/v2/images/{own}/stage", data=self._data(), headers=OCTETS)
            await tenant.expect(202, "POST", f"/v2/images/{own}/import", json={"method": {"name": "glance-direct"}})
            await tenant.expect(200, "POST", f"/v2/images/{own}/members", json={"member": self._passing[-1].project})
            for image in (own, base):
                await _wait_until_active(tenant, image)
                await tenant.download(image)
        self._images.extend([(self._round, base), (self._round, own)])
        async with self._cloud.images(HOME) as operator:
            while self._images[0][0] <= self._round - _IMAGE_AGE:
                _, image = self._images.popleft()
                await operator.expect(204, "DELETE", f"/v2/images/{image}")

    def _data(self) -> bytes:
        return self._chance.randbytes(_CHANGE_BYTES)

    async def _create(self, api: ImagesApi, **attributes: Any) -> str:
        uuid = new_uuid(self._chance)
        await api.expect(201, "POST", "/v2/images", json={"id": uuid, **_FORMATS, **attributes})
        return uuid

    async def _run_night(self) -> None:
        began_us = time.time_ns() // 1000
        async with self._cloud.images(HOME) as operator:
            await operator.expect(200, "POST", "/zonegw/v1/findings", json={"findings": [], "run": "began"})
            for server in self._live:
                await self._back_up(server)
            findings = [_finding(server, "backed_up", began_us) for server in self._live]
            findings += [_finding(server, "deleted", began_us) for server in self._deleted]
            await operator.expect(200, "POST", "/zonegw/v1/findings", json={"findings": findings, "run": "ended"})

    async def _back_up(self, server: Server) -> None:
        """Change a part of the server's disk, upload a backup of it, and delete the backups beyond the rotation."""
        offset = self._chance.randrange(_DISK_BYTES - _CHANGE_BYTES)
        server.disk[offset : offset + _CHANGE_BYTES] = self._data()
        async with self._cloud.images(HOME, server.project) as nova:
            properties = {"image_type": "backup", "backup_type": "daily", "instance_uuid": server.id}
            backup = await self._create(nova, name="backup", visibility="private", **properties)
            await _set(nova, backup, {"image_state": "available", "owner_id": server.project})
            await nova.expect(204, "PUT", f"/v2/images/{backup}/file", data=bytes(server.disk), headers=OCTETS)
            server.backups.append(backup)
            while len(server.backups) > _BACKUPS_KEPT:
                await nova.expect(204, "DELETE", f"/v2/images/{server.backups.popleft()}")
        self.backups_made += 1

    async def _find_unsafe(self) -> str | None:
        """Return a sentence about a live server that is not safe with its newest backup, or None."""
        for server in self._live:
            remote = self._cloud.gateways[REMOTE]
            newest = remote.db.catalogue.get(remote.store.committed(), server.backups[-1])
            if newest is None or REMOTE not in {location["zone"] for location in newest["locations"]}:
                return f"the newest backup of server {server.id} has no copy: {self._cloud.errors()}"
        async with self._cloud.registry() as registry:
            reports = {report["server"]: report for report in (await registry.servers(limit=1000))["servers"]}
        for server in self._live:
            report = reports.get(server.id)
            if report is None:
                return f"the live server {server.id} is not in the report"
            if report["state"] != "safe":
                return f"the live server {server.id} is {report['state']}: {report['reason']}"
        return None

    async def _find_unretained(self, backup: str) -> str | None:
        """Return a sentence if the copy of a deleted backup is not in its retention period, or None."""
        remote = self._cloud.gateways[REMOTE]
        trash = remote.blobs.ledger.trash
        row = trash.get(remote.store.committed(), backup)
        return None if row and trash.left_s(row) else f"the copy of the rotated backup {backup} is not retained"

    async def _check_restore(self, server: Server) -> None:
        async with self._cloud.images(REMOTE, server.project) as tenant:
            response = await tenant.expect(200, "GET", f"/v2/images/{server.backups[-1]}/file")
        if response.body != server.disk:
            raise RuntimeError(f"the copy of server {server.id} differs from its disk")


async def _set(api: ImagesApi, image: str, values: dict[str, str]) -> None:
    patch = [{"op": "add", "path": f"/{name}", "value": value} for name, value in values.items()]
    await api.expect(200, "PATCH", f"/v2/images/{image}", json=patch, headers=PATCH)


async def _wait_until_active(api: ImagesApi, image: str) -> None:
    async def find_inactive() -> str | None:
        response = await api.request("GET", f"/v2/images/{image}")
        is_active = response.status == 200 and response.document()["status"] == "active"
        return None if is_active else f"image {image} is not active: {response.body[:300]!r}"

    await wait_until_none(find_inactive)


def _finding(server: Server, result: str, time_us: int) -> dict[str, Any]:
    return {
        "server": server.id,
        "project": server.project,
        "name": "server",
        "result": result,
        "reason": "",
        "lacks": [],
        "time": time_us,
        "selection": "all",
    }
