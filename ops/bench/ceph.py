"""Image data in Ceph: an upload and a download beside Glance in the same pool, and what a nearly empty disk costs."""

from __future__ import annotations

import asyncio
import contextlib
import json
import random
import re
import tempfile
from functools import partial
from pathlib import Path
from typing import Any
from urllib.request import Request, urlopen

from chaos.cluster.ceph import WAIT_MAX_S, Ceph, bindings, running, why_not
from chaos.cluster.cluster import Cluster
from chaos.cluster.processes import wait_until
from ops.bench import data, glance, images_api
from ops.bench.load import Work
from ops.bench.targets import Comparison, Figures, Target
from ops.dev.glance import ask
from ops.measure.stream_client import MIB, KnownBytes
from ops.soak import peers

TO_GLANCE_MIN = 1.0
TO_DATA_MAX = 1.2
_GATEWAYS = {images_api.GATEWAY: images_api.ZONE, "ams-1": "ams"}
_PAGE_BYTES = 4096


async def measure(figures: Figures, *, mib: int, turns: int, compares: bool) -> None:
    """Add the figures for images of `mib` MiB. Raises RuntimeError for wrong bytes or digests."""
    if reason := why_not():
        figures.missing["Ceph"] = reason
        return
    async with contextlib.AsyncExitStack() as stack:
        base = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-")))
        ceph = stack.enter_context(running(base / "ceph", on_disk=True))
        figures.versions["Ceph"] = ceph.rbd("--version").split()[2]
        zones = peers.running(peers=("a",), gateways=_GATEWAYS, stores=[ceph.store("default")])
        cluster = await stack.enter_async_context(zones)
        figures.targets += await asyncio.to_thread(_measure_sparse_disk, ceph, cluster, mib)
        systems = [await images_api.gateway(cluster)]
        known = KnownBytes(base, mib)
        if compares:
            store = glance.Store("rbd", f"rbd_store_user = glance\nrbd_store_ceph_conf = {ceph.conf}", bindings(base))
            with figures.unless_missing(glance.NAME):
                systems.append(await stack.enter_async_context(glance.running(store)))
        figures.versions |= {system.name: system.version for system in systems}
        found = await data.measure_in_turns(
            {system.name: partial(data.measure_transfers, system, known, mib) for system in systems}, turns
        )
    for work, by_system in found.items():
        figures.add(Comparison(Work(work.key, f"{work.name}, Ceph"), 1, by_system, {glance.NAME: TO_GLANCE_MIN}))


def _sparse_disk(size: int) -> tuple[bytes, int]:
    """Return a disk with random data in a tenth of it, in extents of 4 KiB to 1 MiB, and the size of those data."""
    chance = random.Random(0)
    disk = bytearray(size)
    used = set[int]()
    while len(used) < size // _PAGE_BYTES // 10:
        pages = 1 << chance.randrange(9)
        first = chance.randrange(size // _PAGE_BYTES - pages)
        disk[first * _PAGE_BYTES : (first + pages) * _PAGE_BYTES] = chance.randbytes(pages * _PAGE_BYTES)
        used.update(range(first, first + pages))
    return bytes(disk), len(used) * _PAGE_BYTES


def _measure_sparse_disk(ceph: Ceph, cluster: Cluster, mib: int) -> list[Target]:
    """Upload a 90 % empty disk in one zone, copy it to the other, and return its costs in the pool and on the WAN."""
    logins = [(cluster.zones[zone].url, cluster.wiring.admin_token(name)) for name, zone in _GATEWAYS.items()]
    here, there = (partial(ask, *login) for login in logins)
    disk, data_bytes = _sparse_disk(mib * MIB)
    empty = _allocated_bytes(ceph)
    uuid = here("POST", "images", {"disk_format": "raw", "container_format": "bare"})["id"]

    def wait_for_copies(count: int) -> None:
        def has_them() -> bool:
            listed = there("GET", f"images?status=active&id={uuid}")["images"]
            return any(len(image["stores"].split(",")) == count for image in listed)

        if not wait_until(has_them, WAIT_MAX_S, 0.2):
            raise RuntimeError(f"the disk is not in {count} stores after {WAIT_MAX_S} s")

    here("PUT", f"images/{uuid}/file", disk)
    uploaded = _allocated_bytes(ceph)
    wait_for_copies(1)
    there("POST", f"images/{uuid}/import", {"method": {"name": "copy-image"}, "stores": ["ams"]})
    wait_for_copies(2)
    if there("GET", f"images/{uuid}/file") != disk:
        raise RuntimeError("the copy of the disk differs")
    costs = {
        "in the pool": uploaded - empty, "on the WAN": _link_bytes(*logins[1]),
        "in the pool as a copy": _allocated_bytes(ceph) - uploaded,
    }  # fmt: skip
    if min(costs.values()) < data_bytes:
        raise RuntimeError(f"{data_bytes} random bytes can't take so little: {costs}")
    what = "90 % empty disk {} ÷ its data"
    return [Target(what.format(where), cost / data_bytes, TO_DATA_MAX, False) for where, cost in costs.items()]


def _allocated_bytes(ceph: Ceph) -> int:
    """Return the bytes in use on the OSD's disk. `rbd du` would also count the holes within an object."""
    counters: dict[str, Any] = json.loads(ceph.run("ceph", "tell", "osd.0", "perf", "dump"))["bluestore"]
    return int(counters["allocated"] if "allocated" in counters else counters["bluestore_allocated"])


def _link_bytes(url: str, token: str) -> int:
    with urlopen(Request(f"{url}/metrics", headers={"X-Auth-Token": token}), timeout=WAIT_MAX_S) as response:
        counted = re.findall(rb"(?m)^zonegw_interzone_(?:received|sent)_bytes_total\S* (\S+)$", response.read())
    return int(sum(map(float, counted)))
