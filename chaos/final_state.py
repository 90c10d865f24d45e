"""Reads the final state of a healed cluster for the checker."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from chaos import config
from chaos.checker.changes import FIRST_EPOCH, ImageChange, access_of, change_of, owner_and_visibility, revision_of
from chaos.checker.checks import Evidence
from chaos.checker.results import Check, Image
from chaos.checker.validators.groups import Files, GroupEvidence, check_files
from chaos.cluster.groups import disks
from chaos.cluster.groups.group import Group
from chaos.cluster.processes import wait_until
from chaos.cluster.readout import registry_images
from chaos.workloads.images_api import ImagesApi
from chaos.workloads.workload import RunContext
from raftreg import errors
from raftreg.cli.verify import compare
from raftreg.client.client import Client, client_ssl_context

# With this filter, an administrator's list also has other projects' community images.
_ALL_IMAGES = "visibility=all"


async def read(site: RunContext, troubles: list[str]) -> Evidence:
    """Read the final state of a settled cluster: the images of registry and zones, changes, parked writes and
    digests.
    """
    cluster = site.cluster
    async with cluster.client(config.RECOVERY_MAX_S) as registry:
        images = await registry_images(registry)
        changes = await _read_changes(registry)
    zones: dict[str, list[Mapping[str, Any]]] = {}
    for gateway in cluster.gateways:
        async with ImagesApi(cluster.as_admin(gateway)) as api:
            zones[cluster.zone_of(gateway)] = [*await api.images(_ALL_IMAGES)]
    return Evidence(
        registry=[*images],
        zones=zones,
        parked=await asyncio.to_thread(cluster.parked),
        changes=changes,
        digests=await _read_digests(site),
        processes=cluster.voters_and_observers,
        troubles=troubles,
        groups=[await _read_group(site, zone, images) for zone in cluster.groups],
    )


async def _read_group(site: RunContext, zone: str, registry: Sequence[Image]) -> GroupEvidence:
    """Read a group's final state: its files, and what each gateway serves without the balancer."""
    cluster = site.cluster
    group = site.cluster.groups[zone]
    evidence: GroupEvidence = {
        "zone": zone,
        "gateway": group.gateway,
        "listings": {},
        "downloads": {},
        "sessions_lost": 0,
        "files": await asyncio.to_thread(_settled_files, group, zone, registry, cluster.shared_dir),
    }

    async def read_gateway(peer: str) -> None:
        async with ImagesApi(replace(cluster.as_admin(peer), url=group.url(peer))) as api:
            images = await api.images(_ALL_IMAGES)
            active = [image["id"] for image in images if image["status"] == "active"]
            evidence["listings"][peer] = [*images]
            evidence["downloads"][peer] = {uuid: await _download_hash(api, uuid) for uuid in active}
            evidence["sessions_lost"] = max(len((await api.status())["sessions_lost"]), evidence["sessions_lost"])

    await asyncio.gather(*map(read_gateway, group.peers))
    return evidence


async def _download_hash(api: ImagesApi, uuid: str) -> str:
    """Download an image, and return the SHA-512 of its data, or else the status and body of the response."""
    response = await api.request("GET", f"/v2/images/{uuid}/file")
    return (
        hashlib.sha512(response.body).hexdigest()
        if response.status == 200
        else f"{response.status} {response.body!r:.300}"
    )


def _settled_files(group: Group, zone: str, registry: Sequence[Image], shared_dir: Path | None) -> Files:
    """Return the file hashes of a group's gateways, after waiting up to RECOVERY_MAX_S for repair and garbage
    collection.
    """
    files: dict[str, dict[str, str]] = {}

    def are_right() -> bool:
        files.update({peer: disks.checksums(shared_dir or group.data_dir(peer)) for peer in group.peers})
        check = Check("", "")
        check_files(check, zone, files, registry)
        return not check.violations

    wait_until(are_right, config.RECOVERY_MAX_S, config.FILES_POLL_S)
    return files


async def _read_changes(registry: Client) -> list[ImageChange]:
    """Return all image changes up to the registry's present revision; nothing if it is not in its first epoch.

    A restored registry has no older changes. Workloads that need them don't run with a restore.
    """
    status = await registry.status()
    changes: list[ImageChange] = []
    seen: dict[str, tuple[str | None, bool]] = {}
    if status["epoch"] > FIRST_EPOCH:
        return changes
    async with contextlib.aclosing(registry.changes(f"{FIRST_EPOCH}.0")) as messages:
        async for message in messages:
            if message["type"] == "change" and message["kind"] == "image":
                uuid = message["uuid"]
                seen[uuid] = owner_and_visibility(message) or seen.get(uuid, (None, False))
                owner, public = seen[uuid]
                change: ImageChange = {**change_of(message), "owner": owner, "public": public}
                if image := message.get("image"):
                    change["name"] = image["name"]
                    change["access"] = access_of(image)
                changes.append(change)
            if revision_of(message["cursor"]) >= status["revision"]:
                return changes
    return changes


async def _read_digests(site: RunContext) -> dict[str, dict[str, str]]:
    """Return the peers' state digests as process -> applied index -> digest. Peers that fail to respond are left
    out.
    """
    cluster = site.cluster
    tls = cluster.wiring.operator_tls()
    urls = [cluster.url(name) for name in cluster.voters_and_observers]
    async with Client(urls, ssl=client_ssl_context(tls.ca, tls.cert, tls.key)) as client:
        comparison = await compare(client)
    return {
        response["name"]: {str(index): digest for index, digest in response["digests"].items()}
        for response in comparison.answers.values()
        if not isinstance(response, errors.RegistryError)
    }
