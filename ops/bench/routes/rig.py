"""A registry and a gateway on default settings, with a catalogue of some size and a cap on their memory.

The registry has one voter. That fills three times as fast as three, and does all that a leader does for a request
except sending its log.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import resource
import time
from collections.abc import AsyncIterator, Iterable
from string import Template
from typing import Any

from chaos.cluster.cluster import Cluster
from chaos.cluster.processes import Process, until
from ops.bench.images_api import GATEWAY, ZONE
from ops.bench.load import new_uuid
from ops.bench.routes import catalogue, gateway_forms, registry_forms
from ops.bench.routes.exchange import Exchange, Request
from ops.bench.routes.forms import PAGE, Use, Values
from ops.measure import processor
from ops.measure.connections import WrongResponse
from ops.measure.driver import drive
from ops.soak import images, peers
from raftreg.model import access
from raftreg.offline import init
from zonegw.identity.static_tokens import create_token

# The guide's size for a small zone.
MEMORY_BYTES_MAX = 2 << 30
_VOTER = "a"
# Each of them has two of a flood's 512 clients.
_PROJECTS = 256
# A batch of large images must fit into a request.
_LARGE_BATCH = 10
_READY_MAX_S = 600.0
# Servers are idle once they use less than this share of a core for `_IDLE_S`.
_IDLE_CORES = 0.2
_IDLE_S = 0.05
_IDLE_WAIT_MAX_S = 10.0
_SHOWN_BYTES_MAX = 200


class Rig:
    """Running servers with `size` images. `tokens` are the gateway's, by caller."""

    def __init__(self, cluster: Cluster, size: int, leader: str, tokens: dict[str, str]) -> None:
        self.cluster = cluster
        self.size = size
        self._leader = leader
        self._tokens = tokens
        self._requests = itertools.count()
        self._known: dict[str, Any] = {}

    def server(self, program: str) -> Process:
        return self.cluster.processes[self._leader if program == registry_forms.PROGRAM else GATEWAY]

    def values(self, client: int = 0) -> Values:
        """Return the values for one request of a client.

        `new` is an unused UUID, and `page` a limit of at least a full page. Both differ each time, so that no cache has
        the response. `count` counts the requests. `images` are a page of backups, and `cursor` is the changefeed's
        position before the last page of images. `uploaded` is an image with data in the gateway's zone.
        """
        count = next(self._requests)
        return {**self._known, "new": new_uuid().decode(), "page": PAGE + count, "count": count, "client": client}

    def request(self, use: Use, values: Values) -> Request:
        wiring = self.cluster.wiring
        caller = use.form.caller
        if use.program == registry_forms.PROGRAM:
            tls = wiring.registry / "clients" / caller / "tls"
            last = Template(use.form.last).substitute(values).encode()
            return Request(wiring.listen(f"api-{self._leader}"), tls, use.encode(values, {}), last)
        if caller == gateway_forms.PROJECTS:
            caller = catalogue.project(values["client"] % _PROJECTS)
        data = use.encode(values, {"X-Auth-Token": self._tokens[caller]})
        return Request(wiring.listen(f"images-{GATEWAY}"), None, data)

    async def prepare(self, exchange: Exchange, use: Use, client: int = 0) -> Request:
        """Send the requests that must come before a form, and return its own. Raises as `send` does."""
        values = self.values(client)
        for earlier in use.before:
            body = await send(exchange, earlier, self.request(earlier, values))
            if earlier.form.keeps:
                values = {**values, **earlier.form.keeps(json.loads(body))}
        return self.request(use, values)

    async def fill(self) -> None:
        """Create the catalogue, and the other objects that the registry's forms name."""
        async with images.client(self.cluster) as registry:
            for zone in (*catalogue.ZONES, registry_forms.RESTRICTED_ZONE):
                await registry.register_zone(zone, all_projects=True)

            async def create(positions: range) -> None:
                await images.send(registry, [catalogue.image(position) for position in positions])

            # One at a time, so that these images get the numbers from 1 on.
            ordered = catalogue.FIRST_BACKUP + 1
            await drive([create], _batches(0, ordered, _LARGE_BATCH))
            await drive([create] * images.BATCHES_AT_ONCE, _batches(ordered, self.size - PAGE, images.BATCH))
            status = await registry.status()
            await drive([create], _batches(self.size - PAGE, self.size, images.BATCH))
            listed = await registry.list_images(limit=PAGE)
        self._known |= {"images": listed["images"], "cursor": f"{status['epoch']}.{status['revision']}"}
        self._known["last"] = catalogue.image(self.size - 1)["uuid"]

    async def furnish(self) -> None:
        """Start the gateway, and create the other objects that forms name."""
        await self._send_once(registry_forms.furnishing(), self.values())
        await asyncio.to_thread(self.cluster.start_gateways, _READY_MAX_S)
        values = self.values()
        await self._send_once(gateway_forms.furnishing(), values)
        self._known["uploaded"] = values["new"]

        async def is_complete() -> bool:
            status = await asyncio.to_thread(self.cluster.gateway_status, GATEWAY)
            return status is not None and status["catalogue_images"] > self.size and not status["queue_depth"]

        await until(is_complete, _READY_MAX_S)
        self._cap_memory()

    async def _send_once(self, uses: Iterable[Use], values: Values) -> None:
        with contextlib.closing(Exchange()) as exchange:
            for use in uses:
                await send(exchange, use, self.request(use, values))

    async def restart(self) -> None:
        """Kill and start the servers, so that neither work nor memory is left of earlier requests."""
        await asyncio.to_thread(self.cluster.kill, GATEWAY, self._leader)
        await asyncio.to_thread(self.cluster.start_and_wait, self._leader, GATEWAY, timeout_s=_READY_MAX_S)
        self._cap_memory()

    def _cap_memory(self) -> None:
        """Limit what the servers can allocate. Mapped files don't count, so the kernel can evict the databases."""
        for process in self.cluster.processes.values():
            if process.identity is not None:
                resource.prlimit(process.identity.pid, resource.RLIMIT_DATA, (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX))

    def cpu_s(self) -> float:
        """Return the CPU seconds of all servers. Raises ProcessError if one has ended."""
        return sum(processor.cpu_s(process) for process in self.cluster.processes.values() if process.identity)

    async def settle(self) -> None:
        """Wait until the servers have done what earlier requests have left, but no longer than `_IDLE_WAIT_MAX_S`."""
        ends = time.monotonic() + _IDLE_WAIT_MAX_S
        while time.monotonic() < ends:
            before_s = self.cpu_s()
            await asyncio.sleep(_IDLE_S)
            if self.cpu_s() - before_s < _IDLE_CORES * _IDLE_S:
                return


async def send(exchange: Exchange, use: Use, request: Request) -> bytes:
    """Send a form's request, and return the response's body. Raises WrongResponse or OSError."""
    status, body = await exchange.send(request)
    if status not in use.statuses:
        raise WrongResponse(f"{status} for {use.route}: {_excerpt(body, 0)}")
    if use.form.failure and use.form.failure in body:
        raise WrongResponse(f"{status} for {use.route}, with {_excerpt(body, body.index(use.form.failure))}")
    return body


def _excerpt(body: bytes, start: int) -> str:
    text = body[start:].rpartition(b"</h1>")[2]  # a gateway's errors are HTML, as Glance's
    return " ".join(text[:_SHOWN_BYTES_MAX].decode(errors="replace").split())


def _batches(start: int, end: int, size: int) -> Iterable[range]:
    return (range(first, min(first + size, end)) for first in range(start, end, size))


async def filled(cluster: Cluster, size: int) -> Rig:
    """Fill a running registry, and return it as a rig without a gateway."""
    for name in (registry_forms.CLIENT, registry_forms.LIGHT_CALLER):
        init.add_certificates(cluster.wiring.registry, {}, [name], access=access.FULL)
    tokens = await asyncio.to_thread(_create_tokens, cluster)
    rig = Rig(cluster, size, await asyncio.to_thread(cluster.wait_leader), tokens)
    await rig.fill()
    return rig


def _create_tokens(cluster: Cluster) -> dict[str, str]:
    file = cluster.wiring.gateway_dir(GATEWAY) / "tokens.json"
    tokens = {gateway_forms.ADMIN: cluster.wiring.admin_token(GATEWAY)}
    tokens[gateway_forms.SERVICE] = create_token(file, user="nova", project="service", roles=["admin", "service"])
    for project in (gateway_forms.LIGHT_CALLER, *map(catalogue.project, range(_PROJECTS))):
        tokens[project] = create_token(file, user=project, project=project, roles=["member", "reader"])
    return tokens


@contextlib.asynccontextmanager
async def running(size: int) -> AsyncIterator[Rig]:
    """Run a rig with `size` images."""
    async with peers.running(peers=(_VOTER,), gateways={GATEWAY: ZONE}, gateways_run=False) as cluster:
        rig = await filled(cluster, size)
        await rig.furnish()
        yield rig
