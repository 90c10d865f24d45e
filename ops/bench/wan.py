"""Drain, first copy and prefetch on packet-level links, each beside a plain TCP transfer of the same bytes.

docs/performance.md defines the sizes, and the moments between which each time is counted.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import io
import json
import os
import random
import socket
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from chaos import config
from chaos.checkout import RUN_DIR
from chaos.cluster import ports
from chaos.cluster.cluster import Cluster
from chaos.cluster.processes import wait_until
from chaos.cluster.readout import registry_images
from chaos.cluster.wan import namespaces
from chaos.cluster.wan.link import WanLink
from chaos.cluster.wan.profiles import PROFILES, Direction
from chaos.cluster.wan.transfer import transfer_s
from chaos.cluster.wan.zone import RemoteZone
from chaos.cluster.wiring import INIT_IMAGE_SETTINGS
from chaos.workloads import nova_backups
from chaos.workloads.images_api import OCTETS, ImagesApi
from chaos.workloads.nova_backups import NovaBackup
from ops.bench.targets import Figures, WanTransfer
from ops.soak import images, peers
from raftreg.protocol import wire
from zonegw.identity import static_tokens

WORKS = ("drain", "copy", "prefetch")
_LOGS = RUN_DIR / "bench" / "wan"
# The zone beside the registry. Every other zone has the name of its link.
HUB = "hub"
_SEED = 1
# The default of Nova's `max_concurrent_snapshots`, on two compute nodes.
_BACKUPS_AT_ONCE = 10
# Work that needs so much longer than its baseline counts as stalled.
_STALL_S = 90.0
_REQUEST_MAX_S = 120.0


@dataclass(frozen=True)
class Size:
    """The size of a run. The prefetched image has the bytes that the link carries in `prefetch_s` at its full rate."""

    links: tuple[str, ...] = tuple(PROFILES)
    backups: int = 1000
    images: int = 10_000
    prefetch_s: float = 20.0


QUICK = Size(links=("satellite",), backups=100, images=1000, prefetch_s=3.0)


async def measure(figures: Figures, size: Size, works: Sequence[str]) -> None:
    """Measure the named works, or all for no names, on each link."""
    if reason := namespaces.missing_prerequisite():
        figures.missing["wan"] = reason
        print(f"  skipped, because {reason}", flush=True)
        return
    works = works or WORKS
    print(f"  the logs go to {_LOGS}", flush=True)
    with namespaces.private_network():
        if "drain" in works:
            for link in size.links:
                await _measure_drain(figures, link, size.backups)
        if "copy" in works:
            await _measure_copies(figures, size)
        if "prefetch" in works:
            for link in size.links:
                await _measure_prefetch(figures, link, size.prefetch_s)


@contextlib.asynccontextmanager
async def running_cluster(name: str, links: Sequence[str]) -> AsyncIterator[Cluster]:
    """Run a registry. The gateways of the hub and of a zone on each link are configured, but not started."""
    async with peers.running(
        gateways={zone: zone for zone in (HUB, *links)},
        gateways_run=False,
        wan={link: PROFILES[link] for link in links},
        image_settings=INIT_IMAGE_SETTINGS,
        keep_logs_in=_LOGS / name,
    ) as cluster:
        await asyncio.to_thread(cluster.add_zones)
        yield cluster


def _record(figures: Figures, transfer: WanTransfer, zone: RemoteZone) -> None:
    figures.wan.append(transfer)
    print(f"  {transfer}", flush=True)
    if transfer.took_s is None:
        figures.problems.append(f"{transfer.title} is unfinished {_STALL_S:.0f} s after its baseline: {zone.summary()}")


def _catch_up(figures: Figures, zone: RemoteZone, work: str, direction: Direction, size_bytes: int) -> bool:
    """Time plain TCP, and then the catch-up of a zone that is partitioned or stopped. Return whether it finished."""
    baseline_s = _baseline_s(zone, direction, size_bytes)
    before = zone.link.sent_bytes()
    if zone.link.is_up:
        zone.cluster.start_process(zone.gateway)
    else:
        zone.link.heal()
    took_s = zone.wait_caught_up(baseline_s + _STALL_S)
    sent = zone.link.sent_bytes() - before
    reverse_bytes = sent.total() - sent[direction]
    _record(figures, WanTransfer(work, zone.name, size_bytes, baseline_s, took_s, sent[direction], reverse_bytes), zone)
    return took_s is not None


def _baseline_s(zone: RemoteZone, direction: Direction, size_bytes: int) -> float:
    """Return the time of plain TCP on a second link with the zone's profile, which no traffic of the zone can slow
    down.
    """
    with contextlib.closing(WanLink(zone.link.profile)) as link:
        return transfer_s(link, direction, size_bytes)


async def _measure_drain(figures: Figures, link: str, count: int) -> None:
    backups = nova_backups.generate(count, random.Random(_SEED))
    async with running_cluster(f"drain-{link}", [link]) as cluster:
        zone = RemoteZone(cluster, link)
        file = cluster.wiring.gateway_dir(zone.gateway) / "tokens.json"
        tokens = {
            owner: static_tokens.create_token(file, user=owner.user, project=owner.project, roles=["member", "reader"])
            for owner in {backup.owner for backup in backups}
        }
        await asyncio.to_thread(cluster.start_and_wait, zone.gateway)
        await asyncio.to_thread(zone.partition)
        async with ImagesApi(cluster.zones[link], _REQUEST_MAX_S) as api:
            await nova_backups.back_up(api, backups, at_once=_BACKUPS_AT_ONCE, tokens=tokens)
        size_bytes = await asyncio.to_thread(_pending_bytes, zone)
        if await asyncio.to_thread(_catch_up, figures, zone, f"drain of {count:,} backups", "up", size_bytes):
            async with cluster.client(_REQUEST_MAX_S) as registry:
                if incomplete := nova_backups.incomplete(backups, await registry_images(registry)):
                    figures.problems.append(f"after the drain on {link}, {len(incomplete)} backups are incomplete")


def _pending_bytes(zone: RemoteZone) -> int:
    """Return the size of all pending writes in msgpack, in the shortest form in which a gateway sends them."""
    size_bytes = 0
    position = 0
    while True:
        page = zone.cluster.zonegw(zone.gateway, "queue", "list", "--after", position, "--limit", 1000, "--json")
        writes = json.loads(page)["pending"]
        if not writes:
            return size_bytes
        for write in writes:
            position = write["position"]
            command = write["command"]
            command["actor"].pop("gateway", None)
            if "image" in command:
                command["image"] = {"sequence": position}
            size_bytes += len(wire.pack(command))


async def _measure_copies(figures: Figures, size: Size) -> None:
    backups = nova_backups.generate(size.images, random.Random(_SEED))
    async with running_cluster("copy", size.links) as cluster:
        size_bytes = await _register(cluster, backups)
        for link in size.links:
            zone = RemoteZone(cluster, link)
            if await asyncio.to_thread(_catch_up, figures, zone, f"copy of {size.images:,} images", "down", size_bytes):
                zone.link.cut()
                as_admin = replace(cluster.zones[link], token=cluster.wiring.admin_token(zone.gateway))
                async with ImagesApi(as_admin, _REQUEST_MAX_S) as api:
                    listed = {image["id"] for image in await api.images()}
                if listed != {backup.uuid for backup in backups}:
                    figures.problems.append(f"the zone on {link} lists {len(listed)} of {size.images} images")
            await asyncio.to_thread(cluster.kill, zone.gateway)


async def _register(cluster: Cluster, backups: Sequence[NovaBackup]) -> int:
    """Create finished backups of the hub at the registry. Return the bytes of these images in msgpack."""
    async with cluster.client(_REQUEST_MAX_S) as registry:
        for first in range(0, len(backups), images.BATCH):
            await images.send(registry, [_uploaded_image(backup) for backup in backups[first : first + images.BATCH]])
        return sum([len(wire.pack(image)) async for chunk in registry.bootstrap() for image in chunk["images"]])


def _uploaded_image(backup: NovaBackup) -> dict[str, Any]:
    """Return the fields that create a backup as it is after its upload."""
    md5 = hashlib.md5(backup.data, usedforsecurity=False).hexdigest()
    key = random.Random(backup.uuid).randbytes(16).hex()
    size = len(backup.data)
    hashes = {"checksum": md5, "os_hash_algo": "sha512", "os_hash_value": backup.sha512}
    return {
        "uuid": backup.uuid,
        "attributes": {**backup.attributes, **hashes, "owner": backup.owner.project, "status": "active", "size": size},
        "properties": backup.properties,
        "home_zone": HUB,
        "locations": [{"zone": HUB, "store": "default", "key": key, "size": size, "md5": md5, "sha512": backup.sha512}],
    }


async def _measure_prefetch(figures: Figures, link: str, seconds: float) -> None:
    data = os.urandom(int(PROFILES[link].bytes_per_s("down") * seconds))
    async with (
        running_cluster(f"prefetch-{link}", [link]) as cluster,
        ImagesApi(replace(cluster.zones[HUB], token=cluster.wiring.admin_token(HUB)), _REQUEST_MAX_S) as hub,
        ImagesApi(cluster.zones[link], _REQUEST_MAX_S) as edge,
    ):
        zone = RemoteZone(cluster, link)
        await asyncio.to_thread(cluster.start_gateways)
        baseline_s = await asyncio.to_thread(_baseline_s, zone, "down", len(data))
        fields = {"name": "base image", "visibility": "public", "disk_format": "raw", "container_format": "bare"}
        image = (await hub.expect(201, "POST", "/v2/images", json=fields)).document()
        await hub.expect(204, "PUT", image["file"], data=io.BytesIO(data), headers=OCTETS)
        if await asyncio.to_thread(_watch_prefetch, figures, zone, len(data), baseline_s):
            zone.link.cut()
            if (await edge.request("GET", image["file"])).body != data:
                figures.problems.append(f"the partitioned zone on {link} does not serve the prefetched image")


def _watch_prefetch(figures: Figures, zone: RemoteZone, size_bytes: int, baseline_s: float) -> bool:
    """Sample the zone's state from its first connection to the hub on. Return whether it holds the image in time."""
    states: Counter[str] = Counter()

    def holds_image() -> bool:
        status = zone.status()
        states[status["state"]] += 1
        return bool(status["public_images_held"])

    if not wait_until(lambda: _connects_to_hub(zone), _STALL_S):
        figures.problems.append(f"the prefetch on {zone.name} has not begun in {_STALL_S:.0f} s: {zone.summary()}")
        return False
    began = time.monotonic()
    before = zone.link.sent_bytes()
    is_held = wait_until(holds_image, baseline_s + _STALL_S, config.POLL_S)
    took_s = time.monotonic() - began if is_held else None
    sent = zone.link.sent_bytes() - before
    online = states["online"] / states.total()
    transfer = WanTransfer("prefetch", zone.name, size_bytes, baseline_s, took_s, sent["down"], sent["up"], online)
    _record(figures, transfer, zone)
    return is_held


def _connects_to_hub(zone: RemoteZone) -> bool:
    """Return whether the zone has a TCP connection to the hub's gateway, or has sent the SYN for it."""
    host, port = ports.split(zone.cluster.wiring.listen(f"interzone-{HUB}"))
    address = int.from_bytes(socket.inet_aton(host), sys.byteorder)
    with zone.link.namespace.entered():
        return f"{address:08X}:{port:04X}" in Path("/proc/thread-self/net/tcp").read_text(encoding="ascii")
