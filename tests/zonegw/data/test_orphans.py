"""Orphans are found among data with owners, and are deleted only on request."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from raftreg.client.client import Client
from tests.harness.cli.in_process import operator
from tests.harness.gateway import OCTETS, Zone, running, until
from tests.harness.images_api.imports import stage
from tests.harness.registry import Registry
from tests.harness.restoring import in_epoch, restorable, zone_of
from tests.harness.stores.data_files import files
from tests.harness.uplink import HeldLink, hold
from zonegw.blobs.evidence import Inquiry
from zonegw.stores.interface import mint_key

DAY_S = 24 * 3600
EVERYTHING: dict[str, Any] = {"orphan_age_min_h": 1e-9}
DELAY = "[deletion]\ndelay_h = 1000"


def lost_bytes(zone: Zone, data: bytes = b"lost", age_s: float = 2 * DAY_S) -> str:
    """Write data that no row mentions."""
    key = mint_key()
    path = zone.gateway.blobs.own_stores.local.path(key)
    path.parent.mkdir(exist_ok=True)
    path.write_bytes(data)
    at = time.time() - age_s
    os.utime(path, (at, at))
    return key


async def keys(zone: Zone, capsys: pytest.CaptureFixture[str], *words: str) -> set[str]:
    listed = await operator(zone, capsys, "data", "orphan", "list", *words)
    return {row["key"] for row in listed["orphans"]}


@pytest.mark.slow
async def test_data_with_any_owner_are_not_listed_as_orphans(
    cluster: Registry, client: Client, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Make one owner of each kind: a drained and a pending image, a running upload, staged data, a parked write, a
    trashed image."""
    async with running(tmp_path / "fra", registry=cluster, more=DELAY, list_chunk_rows=2, **EVERYTHING) as fra:
        await fra.drained()
        drained = await fra.create_active(b"1", name="drained")
        buried = await fra.create_active(b"2", name="buried")
        await fra.drained()
        assert await fra.status("DELETE", buried["self"]) == 204
        await fra.drained()
        gate, goes_on = asyncio.Event(), asyncio.Event()
        fra.gateway.sync.drainer._link = HeldLink(fra.gateway.uplink, gate)
        taken = await fra.create_active(b"3", name="parked")
        await client.create_image(uuid=taken["id"], attributes={"name": "theirs"})
        gate.set()
        await fra.drained_but_parked()
        await until(lambda: fra.gateway.db.queue.parked_count(fra.gateway.store.read()) > 0, "the create to be parked")
        hold(fra)
        await fra.create_active(b"4", name="pending")
        staged = await fra.create(name="staged", disk_format="raw", container_format="bare")
        await stage(fra, staged, b"5")

        async def body() -> AsyncIterator[bytes]:
            yield b"6"
            await goes_on.wait()

        running_one = await fra.create(name="running", disk_format="raw", container_format="bare")
        upload = asyncio.create_task(fra.status("PUT", f"{running_one['self']}/file", data=body(), headers=OCTETS))
        await until(lambda: fra.gateway.store.committed().count("uploads") == 1, "the upload to be under way")
        lost = [lost_bytes(fra) for _ in range(3)]
        assert len(files(fra)) >= 8
        assert await keys(fra, capsys) == set(lost)
        goes_on.set()
        assert await upload == 204
        assert await keys(fra, capsys) == set(lost)
        assert await fra.data(drained) == b"1"


@pytest.mark.slow
async def test_only_named_or_old_orphans_are_deleted(fra: Zone, capsys: pytest.CaptureFixture[str]) -> None:
    image = await fra.create_active(b"owned", name="n")
    owned = fra.known(image)["locations"][0]["key"]
    os.utime(fra.gateway.blobs.own_stores.local.path(owned), (0, 0))
    young, old, older = lost_bytes(fra, age_s=0), lost_bytes(fra), lost_bytes(fra, age_s=4 * DAY_S)
    await until(fra.gateway.blobs.last_copies.is_complete, "the first comparison with the registry")
    assert await keys(fra, capsys) == {old, older}
    assert await keys(fra, capsys, "--older-than", "72") == {older}
    for refused in (["--older-than", "1", "--all"], ["--all"], [], [young], [owned], [old, owned], ["nonsense"]):
        assert await operator(fra, capsys, "data", "orphan", "delete", *refused, "--yes") is None
    for unconfirmed in ([old], ["--all", "--older-than", "72"]):
        assert await operator(fra, capsys, "data", "orphan", "delete", *unconfirmed) is None
    assert len(files(fra)) == 4
    deleted = await operator(fra, capsys, "data", "orphan", "delete", "--all", "--older-than", "72", "--yes")
    assert [row["key"] for row in deleted["deleted"]] == [older]
    await until(lambda: len(files(fra)) == 3, "the oldest to go")
    await operator(fra, capsys, "data", "orphan", "delete", old, "--yes")
    await until(lambda: len(files(fra)) == 2, "the one that was named to go")
    assert await fra.data(image) == b"owned"


@pytest.mark.slow
async def test_there_are_no_orphans_before_the_first_bootstrap(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async with running(tmp_path, **EVERYTHING, endpoint="http://127.0.0.1:2") as zone:
        lost_bytes(zone)
        assert await operator(zone, capsys, "data", "orphan", "list") is None


@pytest.mark.slow
async def test_the_data_of_an_image_unknown_to_the_registry_are_no_orphans_and_can_be_purged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(Inquiry, "may_offer", lambda *_, **__: False)  # as if the image came from a live zone
    async with (
        restorable(tmp_path) as registry,
        zone_of(registry, tmp_path, queue_retain_h=1e-9, **EVERYTHING) as fra,
    ):
        file = await registry.save()
        image = await fra.create_active(b"bytes", name="n")
        await fra.drained()
        await until(lambda: fra.gateway.store.committed().count("retained") == 0, "the writes to be forgotten")
        await registry.restore(file, fra)
        await in_epoch(fra, 3)
        await until(lambda: fra.gateway.status.document()["unregistered_images"] == 1, "the registry to be asked")
        assert await keys(fra, capsys) == set()
        (row,) = (await operator(fra, capsys, "data", "deleted", "list"))["unregistered"]
        assert (row["image"], [reason["name"] for reason in row["reasons"]]) == (image["id"], ["unregistered"])
        await operator(fra, capsys, "data", "deleted", "purge", image["id"], "--yes")
        assert await fra.names() == []
        await until(lambda: not files(fra), "the bytes to go")
        assert fra.gateway.store.read().count("unseen") == 0
