"""`takeover`: `zonegw glance import` of N images (10,000), against only reading them and their members from Glance.
`takeover-memory`: the memory that the import of N images (100,000) takes.

Glance is real, on SQLite, whose rows are written directly. Each image has a file, four properties and a tag. Every
tenth is shared, and so costs a request for its members; with more of them, Glance's part of the time would be larger.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import json
import sqlite3
import tempfile
import time
import uuid
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import aiohttp

from chaos.cluster.cluster import Cluster
from chaos.cluster.processes import Process, python_command
from ops.dev import setup
from ops.dev.glance import Glance, glance
from ops.soak import peers
from ops.soak.outcome import Outcome
from ops.soak.watch import anonymous_bytes
from zonegw.takeover.glance import REQUESTS_MAX

IMAGES = 10_000
RATIO_MAX = 2.0
MEMORY_MAX_MIB = 300
ZONE = "fra"
GATEWAY = "fra-1"
_DATA_BYTES = 4096
_SAMPLE_S = 0.05


async def run(images: int = IMAGES) -> Outcome:
    outcome = Outcome("takeover", {"images": images})
    async with _site(images) as (server, cluster):
        began = time.monotonic()
        outcome.require(await _read(server) == images, "Glance does not list all images")
        read_s = time.monotonic() - began
        import_s = await _import(outcome, server, cluster, images)
    outcome.figures |= {
        "read_s": round(read_s, 1),
        "import_s": round(import_s, 1),
        "ratio": round(import_s / read_s, 2),
    }
    outcome.within(import_s <= RATIO_MAX * read_s, f"the import took more than {RATIO_MAX} times as long as reading")
    return outcome


async def run_memory(images: int = 10 * IMAGES) -> Outcome:
    outcome = Outcome("takeover-memory", {"images": images})
    async with _site(images) as (server, cluster):
        await _import(outcome, server, cluster, images)
    return outcome


@contextlib.asynccontextmanager
async def _site(images: int) -> AsyncIterator[tuple[Glance, Cluster]]:
    """Run a Glance with `images` images, and three peers with a gateway whose store is Glance's directory."""
    await asyncio.to_thread(setup.prepare, setup.GLANCE)
    with tempfile.TemporaryDirectory(prefix="soak-") as base, glance(Path(base)) as server:
        await asyncio.to_thread(_fill, server, images)
        await asyncio.to_thread(server.ask, "GET", "images")  # its first list loads modules
        store = {"name": "local", "type": "filesystem", "directory": str(server.files), "default": True}
        async with peers.running(gateways={GATEWAY: ZONE}, stores=[store]) as cluster:
            yield server, cluster


def _fill(server: Glance, images: int) -> None:
    data = bytes(_DATA_BYTES)
    same = {
        "status": "active", "disk_format": "raw", "container_format": "bare", "size": len(data), "min_disk": 0,
        "min_ram": 0, "checksum": hashlib.md5(data, usedforsecurity=False).hexdigest(), "os_hash_algo": "sha512",
        "os_hash_value": hashlib.sha512(data).hexdigest(),
    }  # fmt: skip
    with server.database() as rows:
        for n in range(images):
            image = str(uuid.uuid5(uuid.NAMESPACE_OID, str(n)))
            visibility = "private" if n % 10 else "shared"
            with (server.files / image).open("wb") as file:
                file.truncate(len(data))
            _insert(rows, "images", id=image, name=f"backup {n}", owner=f"{n % 400:032}", visibility=visibility, **same)
            url = (server.files / image).as_uri()
            store = '{"store": "local"}'
            _insert(rows, "image_locations", image_id=image, value=url, meta_data=store, status="active")
            _insert(rows, "image_tags", image_id=image, value="daily")
            for name in ("instance_uuid", "base_image_ref", "user_id", "description"):
                _insert(rows, "image_properties", image_id=image, name=name, value=image)
            for member in ("one", "two") if visibility == "shared" else ():
                _insert(rows, "image_members", image_id=image, member=member, status="accepted", can_share=False)
        rows.execute("ANALYZE")  # without statistics SQLite reads whole tables for each image


def _insert(rows: sqlite3.Connection, table: str, **values: Any) -> None:
    values |= dict.fromkeys(("created_at", "updated_at"), "2020-01-01 00:00:00.000000") | {"deleted": False}
    rows.execute(
        f"INSERT INTO {table} ({', '.join(values)}) VALUES ({', '.join('?' * len(values))})", [*values.values()]
    )


async def _read(server: Glance) -> int:
    """Read the largest pages and all members, with as many requests at once as the import, and return the count."""
    connector = aiohttp.TCPConnector(limit=REQUESTS_MAX)
    headers = {"X-Auth-Token": server.token}
    async with aiohttp.ClientSession(server.url, connector=connector, headers=headers, raise_for_status=True) as http:

        async def get(path: str) -> Any:
            async with http.get(path) as response:
                return await response.json()

        count = 0
        path = "/v2/images?visibility=all&limit=1000&sort_key=id&sort_dir=asc"
        while path:
            page = await get(path)
            shared = [image for image in page["images"] if image["visibility"] == "shared"]
            await asyncio.gather(*(get(f"{image['self']}/members") for image in shared))
            count = count + len(page["images"])
            path = page.get("next")
        return count


async def _import(outcome: Outcome, server: Glance, cluster: Cluster, images: int) -> float:
    """Run the command, which ends when the gateway shows all images, and return its seconds."""
    clouds = cluster.base / "clouds.yaml"
    config = cluster.wiring.gateway_dir(GATEWAY) / "zonegw.toml"
    clouds.write_text(json.dumps({"clouds": {ZONE: server.cloud()}}))
    words = python_command("zonegw.cli.main", "glance", "import", "--os-cloud", ZONE, "--config", config)
    command = Process("import", words, log=cluster.base / "import.log")
    watched = {"command": command, "gateway": cluster.processes[GATEWAY], "peer": cluster.processes[cluster.peers[0]]}
    most = dict.fromkeys(watched, 0)
    began = time.monotonic()
    servers = {name: process for name, process in watched.items() if process is not command}
    before = {name: process.cpu_s for name, process in servers.items()}
    command_s = 0.0
    command.start({"OS_CLIENT_CONFIG_FILE": str(clouds)})
    try:
        while command.running:
            most = {name: max(most[name], anonymous_bytes(process) >> 20) for name, process in watched.items()}
            command_s = max(command_s, command.cpu_s)
            await asyncio.sleep(_SAMPLE_S)
    finally:
        command.stop()
    seconds = time.monotonic() - began
    summary = f"bytes: {images * _DATA_BYTES:,} in place"  # a batch that was sent twice counts as unchanged
    outcome.require(command.exit_status == 0 and summary in command.log.read_text(), command.ending())
    used = {"command": command_s} | {name: process.cpu_s - before[name] for name, process in servers.items()}
    outcome.figures |= {f"{name}_cpu_s": round(cpu_s, 1) for name, cpu_s in used.items()}
    outcome.figures |= {f"{name}_mib": mib for name, mib in most.items()}
    outcome.require(
        most["command"] + most["gateway"] <= MEMORY_MAX_MIB, f"command and gateway took more than {MEMORY_MAX_MIB} MiB"
    )
    return seconds
