"""The cluster of a load: the running development cluster, or one of its own. Its zones can be isolated."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import uuid
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from chaos.checkout import RUN_DIR
from chaos.cluster.cluster import Cluster, Zone, started
from chaos.cluster.links import Links
from chaos.cluster.state_file import STATE_FILE, ClusterError, read_state, running_processes
from chaos.workloads.images_api import ImagesApi, ImagesApiError
from raftreg.client.client import Client, client_ssl_context


@dataclass(frozen=True)
class Target:
    """The cluster under load: its zones, a registry client, the peers' PIDs, and the links if they have a proxy.

    `gateways` maps gateways to zones. `salt` makes the UUIDs of this run differ from those of other runs.
    """

    zones: Mapping[str, Zone]
    gateways: Mapping[str, str]
    registry: Client
    peers: Mapping[str, int]
    links: Links | None
    salt: str

    async def isolate(self, zone: str) -> None:
        """Partition the zone from the registry and other zones. Connections stay open, and nothing passes."""
        await asyncio.to_thread(self._proxied().cut, self._links_of(zone), mode="blackhole")

    async def reconnect(self, zone: str) -> None:
        """Undo `isolate`."""
        await asyncio.to_thread(self._proxied().heal, self._links_of(zone))

    def _links_of(self, zone: str) -> list[str]:
        return links_of(zone, self.gateways, list(self._proxied().addresses()))

    def _proxied(self) -> Links:
        if self.links is None:
            raise ClusterError("this cluster's links have no proxy: start it with `make up ARGS=--proxied`")
        return self.links


def links_of(zone: str, gateways: Mapping[str, str], links: Sequence[str]) -> list[str]:
    """Return the links between the zone and the registry, and those for image data of all zones."""
    own = tuple(f"registry-{gateway}-" for gateway, gateway_zone in gateways.items() if gateway_zone == zone)
    return [name for name in links if name.startswith((*own, "interzone-"))]


@contextlib.asynccontextmanager
async def target(zones: int | None) -> AsyncIterator[Target]:
    """Yield the running development cluster. With `zones`, or if none runs, run a proxied cluster for the block."""
    state = read_state()
    if zones is None and state is not None and state["zones"] and running_processes(state):
        async with _connect_to_running(state) as found:
            yield found
        return
    base = RUN_DIR / "backup-load"
    gateways = {f"zone{n}-1": f"zone{n}" for n in range(1, (zones or 2) + 1)}
    await asyncio.to_thread(shutil.rmtree, base, ignore_errors=True)
    async with started(Cluster(base, proxied=True, gateways=gateways)) as cluster, cluster.client() as registry:
        pids = {name: identity.pid for name in cluster.peers if (identity := cluster.processes[name].identity)}
        yield Target(cluster.zones, gateways, registry, pids, cluster.links, "")


@contextlib.asynccontextmanager
async def _connect_to_running(state: Mapping[str, Any]) -> AsyncIterator[Target]:
    if "gateways" not in state:
        raise ClusterError(f"{STATE_FILE} is of an earlier checkout: `make down`, then `make up`")
    zones = {name: Zone(zone["url"], zone["token"]) for name, zone in state["zones"].items()}
    # The other processes are gateways and the proxy.
    peers = {
        entry["name"]: entry["pid"]
        for entry in running_processes(state)
        if Path(entry["data_dir"]).parent.name == "registry"
    }
    async with Client(state["registry"], ssl=client_ssl_context(**state["operator"])) as registry:
        links = await asyncio.to_thread(_adopt_links, state)
        yield Target(zones, state["gateways"], registry, peers, links, uuid.uuid4().hex)


def _adopt_links(state: Mapping[str, Any]) -> Links | None:
    proxy = state.get("proxy")
    if proxy is None:
        return None
    links = Links(proxy["control"], run=proxy["run"])
    for name in state["links"]:
        links.adopt(name)
    return links


async def status_of(api: ImagesApi) -> dict[str, Any] | None:
    """Return the status of a gateway, or None if it does not respond in time."""
    with contextlib.suppress(ImagesApiError, OSError, TimeoutError):
        return await api.status()
    return None
