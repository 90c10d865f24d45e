"""The dedup workload: servers in both zones are backed up repeatedly, and backups are replicated and deleted at
random.
"""

from __future__ import annotations

import asyncio
import hashlib
import random
import time
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from typing import Any, ClassVar

from chaos import config
from chaos.checker.validators.dedup import ALONE, SETTLED
from chaos.cluster import seaweed
from chaos.cluster.groups import disks
from chaos.cluster.readout import registry_images
from chaos.cluster.state_file import ClusterError
from chaos.dedup import corruption
from chaos.dedup.cluster import ON_FILES, DedupCluster
from chaos.workloads.data import download
from chaos.workloads.image_set import number
from chaos.workloads.images_api import OCTETS
from chaos.workloads.recording import ZoneClient
from chaos.workloads.workload import RunContext, Workload, new_uuid
from zonegw.blobs.mounts import IDENTITY_FILE

_SERVERS_PER_ZONE = 2
_KEPT = 3
# A server's disk consists of blocks, a third of them zeros. Enough change between backups that packs soon need
# repacking.
_BLOCK_BYTES = 32 << 10
_BLOCKS = 48
_CHANGED_BLOCKS = 5
# An upload is sent in this many pieces, with a pause before each, so that faults hit uploads in progress.
_PIECES = 16
# Data that begin with text would be inspected as the descriptor of a VMDK.
_BOOT_SECTOR = bytes(512)
# A backup's timeout is longer than a fault, because an abandoned upload would prove nothing.
_BACKUP_TIMEOUT_S = 30.0
# The last part of a disk never changes. The bytes at _PROBE, in its middle, are in a chunk that is stored uncompressed.
_SYSTEM_BYTES = 160 << 10
_PROBE = slice(80 << 10, (80 << 10) + 32)
_READER = "dedup-reader"
# Enough for a lease to expire, or for a garbage collection of a minute on a busy machine and the pause after it, which
# is four times as long.
_SETTLE_MAX_S = 300.0


class Dedup(Workload):
    name: ClassVar[str] = "dedup"

    async def prepare(self, site: RunContext) -> None:
        # By gateway: the UUID of each of its servers, and the part of the disk that never changes.
        self._servers: dict[str, list[tuple[str, bytes]]] = defaultdict(list)
        async with site.cluster.client(config.RECOVERY_MAX_S) as registry:
            await registry.set_rule("backups", {"properties": {"image_type": "backup"}, "copies": 2, "keep_s": 0})

    def clients(self, site: RunContext) -> Sequence[Coroutine[Any, Any, None]]:
        return [self._server(site, home, rank) for home in site.cluster.gateways for rank in range(_SERVERS_PER_ZONE)]

    async def _server(self, site: RunContext, home: str, rank: int) -> None:
        process = f"dedup-{home}-{rank}"
        chance = site.chance(process)
        other = next(gateway for gateway in site.cluster.gateways if gateway != home)
        server = new_uuid(chance)
        disk = [_block(chance) for _ in range(_BLOCKS)]
        kept = list[str]()
        disk.append(chance.randbytes(_SYSTEM_BYTES))
        self._servers[home].append((server, disk[-1]))
        async with (
            ZoneClient(site.cluster, home, site.history, process, timeout_s=_BACKUP_TIMEOUT_S) as at_home,
            ZoneClient(site.cluster, other, site.history, process) as remote,
        ):
            while await site.pace():
                uuid = new_uuid(chance)
                if not await _back_up(at_home, uuid, server, _BOOT_SECTOR + b"".join(disk)):
                    await asyncio.sleep(_PIECES * config.CLIENT_PACE_S)
                    continue
                kept.append(uuid)
                if len(kept) > _KEPT:
                    victim = kept.pop(chance.randrange(len(kept)))
                    if await download(at_home, victim):  # otherwise it stays for the check at the end
                        await _delete(at_home, victim)
                if chance.random() < 0.2:
                    await download(remote, kept[0], promised=False)
                for _ in range(_CHANGED_BLOCKS):
                    disk[chance.randrange(_BLOCKS)] = _block(chance)

    async def finish(self, site: RunContext) -> None:
        """Verify the data stores after healing.

        Waits for replication, corrupts chunks and waits for their repair, reads every backup in each zone while the
        zones are disconnected, and finally deletes all backups.
        """
        cluster = site.cluster
        assert isinstance(cluster, DedupCluster)
        await _wait_settled(site, "every backup gets its copy in the other zone", lambda: _not_replicated(cluster))
        await self._corrupt_and_scrub(site, cluster)
        await _wait_settled(
            site, "packs and manifests are on two disks", lambda: asyncio.to_thread(_with_too_few_copies, cluster)
        )
        images = await _images(cluster)
        between = [f"interzone-{gateway}" for gateway in cluster.gateways]
        await asyncio.to_thread(cluster.links.cut, between)
        alone = site.history.invoke("dedup-links", ALONE, gateways=cluster.gateways)
        for gateway in cluster.gateways:
            async with ZoneClient(cluster, gateway, site.history, _READER, timeout_s=config.RECOVERY_MAX_S) as zone:
                for uuid in (image["uuid"] for image in images if image["status"] == "active"):
                    await download(zone, uuid, promised=False)
        site.history.ok(alone)
        await asyncio.to_thread(cluster.links.heal, between)
        for gateway in cluster.gateways:
            async with ZoneClient(cluster, gateway, site.history, _READER, timeout_s=config.RECOVERY_MAX_S) as zone:
                for uuid in (image["uuid"] for image in images if image["home_zone"] == zone.zone):
                    await _delete(zone, uuid)
        await _wait_settled(site, "the stores are empty after the last delete", lambda: _left_over(cluster))

    async def _corrupt_and_scrub(self, site: RunContext, cluster: DedupCluster) -> None:
        """Corrupt chunks in both zones, run a scrub, and record whether they get repaired.

        Each zone gets a corrupt chunk of one of its own servers, and one of a server in the other zone. The next backup
        of each server, and its copy, reuse those chunks, because their packs were verified a moment ago.
        """
        chance = site.chance(_READER)
        corrupted = list[tuple[str, bytes]]()
        for home, servers in self._servers.items():
            async with ZoneClient(cluster, home, site.history, _READER, timeout_s=_BACKUP_TIMEOUT_S) as client:
                for (server, system), zone in zip(servers, cluster.zones, strict=True):
                    await _back_up(client, new_uuid(chance), server, _BOOT_SECTOR + system)
                    await _wait_settled(
                        site,
                        f"a backup of {home} is in both zones before it is corrupted in {zone}",
                        lambda: _not_replicated(cluster),
                    )
                    bad = corruption.flipped(system[_PROBE])
                    if not await corruption.replace(cluster, zone, system[_PROBE], bad):
                        raise ClusterError(f"no pack of zone {zone} has the chunk that is to be corrupted")
                    corrupted.append((zone, bad))
                    await _back_up(client, new_uuid(chance), server, _BOOT_SECTOR + _block(chance) + system)
        for gateway in cluster.single_gateways:
            await asyncio.to_thread(cluster.zonegw, gateway, "data", "scrub")
        group = cluster.groups[ON_FILES]
        for peer in group.peers:  # each reads its own disk
            await asyncio.to_thread(group.zonegw, peer, "data", "scrub")

        async def left() -> list[str]:
            packs = [
                f"pack {name}" for zone, bad in corrupted for name in await corruption.replace(cluster, zone, bad, bad)
            ]
            return packs + await _not_replicated(cluster)

        await _wait_settled(site, "corruption of recently verified packs is found and repaired", left)


def _block(chance: random.Random) -> bytes:
    """Generate one block of a server's disk: zeros, random bytes or compressible text.

    The sizes vary, so a changed block shifts all later data, as in a compressed qcow2.
    """
    size = _BLOCK_BYTES + chance.randrange(512)
    return chance.choice((bytes(size), chance.randbytes(size), chance.randbytes(size // 2).hex().encode()))


async def _back_up(zone: ZoneClient, uuid: str, server: str, data: bytes) -> bool:
    data += bytes(-len(data) % 512)  # a raw disk has whole sectors

    async def slowly() -> AsyncIterator[bytes]:
        step = -(-len(data) // _PIECES)
        for start in range(0, len(data), step):
            await asyncio.sleep(config.CLIENT_PACE_S)
            yield data[start : start + step]

    body = {"id": uuid, "name": f"backup {uuid}", "disk_format": "raw", "container_format": "bare"}
    body |= {"image_type": "backup", "instance_uuid": server}
    if not await zone.record_request("create", {"uuid": uuid}, "POST", "/v2/images", number, json=body):
        return False
    asked = {"uuid": uuid, "sha512": hashlib.sha512(data).hexdigest(), "size": len(data)}
    return bool(
        await zone.record_request("upload", asked, "PUT", f"/v2/images/{uuid}/file", data=slowly(), headers=OCTETS)
    )


async def _delete(zone: ZoneClient, uuid: str) -> None:
    await zone.record_request("delete", {"uuid": uuid}, "DELETE", f"/v2/images/{uuid}")


async def _wait_settled(site: RunContext, condition: str, find_violations: Callable[[], Awaitable[list[str]]]) -> None:
    """Poll `find_violations` until it returns no violation of `condition`, and record the result in the history.

    After _SETTLE_MAX_S, the remaining violations are recorded.
    """
    operation = site.history.invoke(_READER, SETTLED, condition=condition)
    end = time.monotonic() + _SETTLE_MAX_S
    while (violations := await find_violations()) and time.monotonic() < end:  # noqa: ASYNC110 - other processes
        await asyncio.sleep(config.FILES_POLL_S)
    site.history.ok(operation, exceptions=violations[: config.PROBLEMS_SHOWN_MAX])


async def _images(cluster: DedupCluster) -> list[Any]:
    async with cluster.client(config.RECOVERY_MAX_S) as registry:
        return [*await registry_images(registry)]


async def _not_replicated(cluster: DedupCluster) -> list[str]:
    active = [image for image in await _images(cluster) if image["status"] == "active"]
    problems = []
    for image in active:
        zones = sorted(location["zone"] for location in image["locations"] if location["status"] == "active")
        if zones != sorted(cluster.zones):
            problems.append(f"image {image['uuid']} is in {zones}")
    return problems


def _files(cluster: DedupCluster) -> Counter[tuple[str, str]]:
    """Count on how many of the group's disks each file is, by (file name, SHA-512)."""
    group = cluster.groups[ON_FILES]
    return Counter(file for peer in group.peers for file in disks.checksums(group.data_dir(peer)).items())


def _with_too_few_copies(cluster: DedupCluster) -> list[str]:
    return [f"file {name}" for (name, _), copies in _files(cluster).items() if copies < config.GROUP_COPIES]


async def _left_over(cluster: DedupCluster) -> list[str]:
    files = [f"file {name}" for name, _ in await asyncio.to_thread(_files, cluster)]
    return files + [f"object {name}" for name in await seaweed.names(cluster.bucket) if name != IDENTITY_FILE]
