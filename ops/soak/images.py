"""Registries with many images. A cluster is filled once, and each run works on a copy of its stores."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import subprocess
import time
import uuid
from collections.abc import AsyncIterator, Callable, Sequence
from pathlib import Path
from typing import Any, cast

from chaos.checkout import RUN_DIR
from chaos.cluster.cluster import Cluster
from ops.measure.driver import drive
from raftreg import errors
from raftreg.client.arguments import CreateOperation
from raftreg.client.client import Client
from raftreg.credentials import certificates
from raftreg.offline.copied_directory import ORIGIN_FILE

# A request is about one log entry. Two in progress and one in transit keep the leader busy.
BATCH = 500
BATCHES_AT_ONCE = 3
_OWNERS = 400
_DEADLINE_S = 60.0


ZONES = tuple(f"zone{number}" for number in range(8))
TAGGED_EVERY = 50


def image(number: int) -> dict[str, Any]:
    """Return the fields of a typical image: a private backup of a server, or in one of ten cases a public image."""
    public = number % 10 == 0
    return {
        "uuid": str(uuid.uuid4()),
        "attributes": {
            "name": f"backup of server {number} of project {number % _OWNERS}",
            "disk_format": ("raw", "iso")[number // 10 % 2] if public else "qcow2",
            "container_format": "bare",
            "visibility": "public" if public else "private",
            "owner": owner(number),
            "min_disk": 20,
            "size": number * 1_000_003 % 10_000_000_019,
        },
        "properties": {
            "os_type": "linux",
            "os_distro": "debian",
            "architecture": "x86_64",
            "base_image_ref": str(uuid.uuid4()),
            "instance_uuid": str(uuid.uuid4()),
            "image_type": "snapshot",
        },
        "tags": [f"tag{number // TAGGED_EVERY % 10}"] if number % TAGGED_EVERY == 0 else [],
        "home_zone": ZONES[number % len(ZONES)],
    }


def owner(number: int) -> str:
    """Return the project that owns image `number`."""
    return f"{number % _OWNERS:032x}"


def client(cluster: Cluster) -> Client:
    """Return a client with the operator's certificate and a long deadline."""
    context = certificates.api_client_context(cluster.wiring.operator_tls())
    return Client(cluster.registry_urls, ssl=context, deadline_s=_DEADLINE_S)


async def load(registry: Client, count: int) -> float:
    """Create `count` images, and return the seconds."""
    started = time.monotonic()
    batches = ([*map(image, range(first, min(first + BATCH, count)))] for first in range(0, count, BATCH))
    await drive([lambda batch: send(registry, batch)] * BATCHES_AT_ONCE, batches)
    return time.monotonic() - started


async def send(registry: Client, images: Sequence[dict[str, Any]]) -> None:
    """Create a batch of images.

    Retry while the outcome is unknown, which is safe because existing UUIDs are refused.
    """
    operations = [cast(CreateOperation, {"op": "create_image", **fields}) for fields in images]
    while True:
        try:
            results = await registry.batch(operations)
        except (errors.OutcomeUnknown, errors.NoQuorum):
            continue
        refused = [result for result in results if "ok" not in result and result["error"]["code"] != "uuid_taken"]
        if refused:
            raise RuntimeError(f"an image was refused: {refused[0]}")
        return


@contextlib.asynccontextmanager
async def filled(count: int, purpose: str) -> AsyncIterator[Path]:
    """Yield a temporary copy of the directory of a cluster with `count` images."""
    copy = await asyncio.to_thread(_copy_cluster, count, purpose)
    try:
        yield copy
    finally:
        shutil.rmtree(copy)


def _copy_cluster(count: int, purpose: str) -> Path:
    stores = made_once(f"images-{count}", lambda base: fill(base, count))
    copy = stores.with_name(f"{stores.name}-{purpose}")
    shutil.rmtree(copy, ignore_errors=True)
    copy_stores(stores, copy)
    return copy


def made_once(name: str, make: Callable[[Path], None]) -> Path:
    """Return the directory `name` below .run/soak. If it does not exist, `make` fills it first."""
    base = RUN_DIR / "soak" / name
    if not base.exists():
        making = base.with_name(f"{name}.making")
        shutil.rmtree(making, ignore_errors=True)
        making.mkdir(parents=True)
        make(making)
        making.rename(base)
    return base


def copy_stores(stores: Path, to: Path) -> None:
    """Copy LMDB environments with their holes, and sync them: the first commits of a run must not wait for that."""
    to.parent.mkdir(parents=True, exist_ok=True)
    subprocess.run(["cp", "-r", "--sparse=always", str(stores), str(to)], check=True)
    for file in list(to.rglob(ORIGIN_FILE)):  # the voters take the copies for their originals
        file.unlink()
    os.sync()


def fill(base: Path, count: int) -> None:
    """Create a cluster in `base` with `count` images, and stop it."""
    cluster = Cluster(base, gateways={})
    cluster.start()
    try:
        asyncio.run(_fill(cluster, count))
    finally:
        cluster.stop()


async def _fill(cluster: Cluster, count: int) -> None:
    async with client(cluster) as registry:
        for zone in ZONES:
            await registry.register_zone(zone, all_projects=True)
        took = await load(registry, count)
        status = await registry.status()
    print(
        f"{count} images in {took:.1f} s: {count / took:.0f}/s; "
        f"used {status['db']['used_bytes'] >> 20} MiB, file {status['db']['file_bytes'] >> 20} MiB",
        flush=True,
    )
