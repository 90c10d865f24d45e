"""A registry of one peer that is backed up and restored while gateways are running."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
from collections.abc import AsyncIterator, Iterable
from pathlib import Path
from typing import Any

from raftreg import stored_peer
from raftreg.cli.new_epoch import now_us
from raftreg.offline import recovery
from tests.harness.cli.processes import raftreg
from tests.harness.gateway import Zone, running, until
from tests.harness.registry import Registry, registry

# Fields of an image that change when its registry is restored.
EPOCH_FIELDS = ("version", "revision", "updated_at", "attribute_versions", "epoch_version", "resent")
# With these limits a gateway notices in a fraction of a second that its link is cut or healed.
PROMPT: dict[str, Any] = {"heartbeat_interval_s": 0.1, "retry_delay_max_s": 1}


async def command(*arguments: object) -> str:
    """Run `raftreg`, which must succeed, and return its output."""
    return await asyncio.to_thread(raftreg, *arguments)


class Restorable:
    """Backs up and restores a registry whose only peer is `a`."""

    def __init__(self, cluster: Registry) -> None:
        self.cluster = cluster

    async def save(self, name: str = "backup") -> Path:
        """Back up the running registry, and return the backup's path."""
        file = self.cluster.directory.parent / name
        await command("backup", "create", file, "--config", self.cluster.directory / "a")
        return file

    async def stop(self, *zones: Zone) -> None:
        """Stop the registry and wait until the zones are degraded."""
        await self.cluster.stop("a")
        for zone in zones:
            await until(lambda zone=zone: zone.gateway.status.state == "degraded", "the link to count as down")  # type: ignore[misc]

    async def start_from(self, file: Path, *, epoch: int | None = None) -> None:
        """Replace the state of the stopped registry by a backup, in a new epoch, and start it."""
        shutil.rmtree(self.cluster.directory / "a" / "store")
        configured = stored_peer.load_peers(self.cluster.directory / "a")[0]
        recovery.from_backup(configured, file, epoch=epoch, id_floor=None, now_us=now_us())
        await self.cluster.start("a")
        await self.cluster.add_zones(*sorted(self.cluster.added_zones))  # as the guide says, if the backup lacks them

    async def restore(self, file: Path, *zones: Zone, epoch: int | None = None) -> None:
        await self.stop(*zones)
        await self.start_from(file, epoch=epoch)

    async def images(self) -> dict[str, dict[str, Any]]:
        """Return all images by UUID, without EPOCH_FIELDS."""
        images: dict[str, dict[str, Any]] = {}
        marker: int | None = None
        async with self.cluster.client() as client:
            while True:
                page = await client.list_images(limit=500, **({"marker": marker} if marker else {}))
                for image in page["images"]:
                    images[image["uuid"]] = {name: value for name, value in image.items() if name not in EPOCH_FIELDS}
                marker = page["next"]
                if marker is None:
                    return images


@contextlib.asynccontextmanager
async def restorable(directory: Path, **options: Any) -> AsyncIterator[Restorable]:
    async with registry(directory, **options) as cluster:
        yield Restorable(cluster)


@contextlib.asynccontextmanager
async def zone_of(registry: Restorable, directory: Path, zone: str = "fra", **limits: Any) -> AsyncIterator[Zone]:
    """Run a zone's gateway, and yield it once it is online and has no pending write."""
    async with running(directory / zone, registry=registry.cluster, zone=zone, **PROMPT, **limits) as started:
        await started.drained_but_parked()
        yield started


async def in_epoch(zone: Zone, epoch: int) -> None:
    """Wait until the catalogue is of this epoch and no write is pending."""
    gateway = zone.gateway
    await until(lambda: gateway.db.catalogue.epoch(gateway.store.committed()) == epoch, f"a catalogue of epoch {epoch}")
    await zone.drained_but_parked()


def parked(zone: Zone) -> list[tuple[str, str, str]]:
    """Return (UUID, operation, error code) of every parked write, in order."""
    rows = zone.gateway.db.queue.parked(zone.gateway.store.read())
    return [(row["write"]["uuid"], row["write"]["command"]["op"], row["reason"]["code"]) for row in rows]


def garbage(zone: Zone) -> int:
    """Return the number of files and objects that wait for garbage collection."""
    return zone.gateway.store.committed().count("garbage")


def files(zones: Iterable[Zone]) -> dict[Path, bytes]:
    """Return the contents of all image data files of these zones, by path."""
    directories = [zone.gateway.config.data_dir / "data" for zone in zones]
    contents = {}
    for path in (path for directory in directories for path in directory.glob("??/*")):
        with contextlib.suppress(FileNotFoundError):  # a thread of the gateway has just removed it
            contents[path] = path.read_bytes()
    return contents
