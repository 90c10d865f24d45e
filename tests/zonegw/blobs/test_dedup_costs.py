"""What uploads and sweeps read from a deduplicating store, and what a sweep may rely on."""

import asyncio
import random
import shutil

import pytest

from tests.harness.dedup.backups import (
    SIZE,
    STORE,
    back_up,
    day,
    objects,
    quick_and_small,
    reads,
    size_of,
    swept,
)
from tests.harness.gateway import running, until
from tests.harness.group import group
from tests.harness.migrations import forget_migrations
from tests.harness.seeds import SEED
from zonegw.blobs.dedup import chunks, matching, sweep
from zonegw.blobs.dedup.layout import Span
from zonegw.blobs.dedup.maintained_store import MaintainedStore
from zonegw.blobs.ledger import manifests

__all__ = ["quick_and_small", "reads"]  # fixtures


def test_an_unchanged_stretch_is_one_part_and_any_change_is_seen():
    rng = random.Random(SEED)
    old, cutter = rng.randbytes(2_000_000), chunks.Cutter()
    stored = cutter.take([old]) + cutter.take([])
    pack = Span(b"pack", 0, tuple(chunk.digest for chunk in stored), tuple(chunk.size for chunk in stored))

    def parts(data):
        def find(digests):
            return {digest: pack.part(slot) for slot, digest in enumerate(pack.digests) if digest in digests}

        return matching.parts_of(matching.Bytes(data, is_last=True), find)

    assert parts(old) == [pack]
    for _ in range(30):
        new = bytearray(old)
        at = rng.choice([rng.randrange(len(old)), sum(pack.sizes[: rng.randrange(len(stored))])])
        new[at : at + rng.choice([0, 1, 9000])] = rng.choice([b"", b"x", bytes(200_000), old[:50_000]])
        found = parts(bytes(new))
        pieces = ([stored[slot].data for slot in one.slots] if isinstance(one, Span) else [one.data] for one in found)
        assert b"".join(piece for some in pieces for piece in some) == new
        assert len(found) < 20


async def backups_of(zone, servers):
    """Three of each server; returns the oldest ones."""
    images = []
    for server in map(str, range(servers)):
        for number in range(3):
            data = random.Random(server).randbytes(30_000) + random.Random(f"{server} {number}").randbytes(30_000)
            images.append(await zone.create_active(data, instance_uuid=server))
    return images[::3]


@pytest.mark.release
async def test_a_delete_reads_only_the_backups_of_its_server_also_after_a_restart(
    tmp_path, cluster, reads, monkeypatch
):
    keys, read = set(), MaintainedStore.manifest
    async with running(tmp_path, registry=cluster, more=STORE) as zone:
        oldest = await backups_of(zone, 6)
        await zone.drained()
        await swept(zone.gateway, 18)
    monkeypatch.setattr(MaintainedStore, "manifest", lambda store, key: keys.add(key) or read(store, key))
    async with running(tmp_path, registry=cluster, more=STORE) as zone:
        await zone.drained()
        await swept(zone.gateway, 18)
        before = size_of(tmp_path)
        reads.clear()
        assert await zone.status("DELETE", oldest[2]["self"]) == 204
        assert await swept(zone.gateway, 17) == size_of(tmp_path) < before - 20_000
        assert len(keys) == 3
        assert not reads["listings"]


@pytest.mark.release
async def test_a_new_leader_lists_nothing(tmp_path, cluster, reads):
    async with group(
        tmp_path, registry=cluster, more=STORE.replace('"images"', '"../a/images"\nshared = true')
    ) as zone:
        oldest = await backups_of(zone["a"], 2)
        await until(lambda: all(zone.gateway(name).stores.pack_stores["default"].is_accounted for name in "abc"), "it")
        before = await swept(zone.gateway("a").roles.current, 6)
        reads.clear()
        await zone.stop_and_wait("a")
        leader = await zone.leader()
        assert await zone["b"].status("DELETE", oldest[0]["self"]) == 204
        assert await swept(zone.gateway(leader).roles.current, 5) < before - 20_000
        assert not reads["listings"]


@pytest.mark.slow
async def test_an_older_copy_of_the_database_frees_nothing_that_a_later_backup_uses(tmp_path, cluster):
    async with running(tmp_path, registry=cluster, more=STORE) as zone:
        await zone.drained()
        first, _ = await back_up(zone, 0), await zone.create_active(b"other", user="bob")
        await swept(zone.gateway, 2)
    shutil.copytree(tmp_path / "data", tmp_path / "older", ignore=shutil.ignore_patterns("*.sock"))
    async with running(tmp_path, registry=cluster, more=STORE) as zone:
        await zone.drained()
        await back_up(zone, 0)
    packs = objects(tmp_path, "*.pack")
    shutil.rmtree(tmp_path / "data")
    (tmp_path / "older").rename(tmp_path / "data")
    async with running(tmp_path, registry=cluster, more=STORE) as zone:
        await zone.drained()
        assert await zone.status("DELETE", first["self"]) == 204
        await until(lambda: len(objects(tmp_path, "*.manifest")) == 2, "the manifest to go")
        await swept(zone.gateway, 2)
        assert objects(tmp_path, "*.pack") == packs


@pytest.mark.slow
async def test_a_pack_that_many_servers_use_waits_for_the_full_pass(tmp_path, monkeypatch):
    monkeypatch.setattr(sweep, "_FAMILIES_MAX", 2)
    async with running(tmp_path, more=STORE) as zone:
        base = await zone.create_active(day(0))
        images = [await zone.create_active(day(2), instance_uuid=one, base_image_ref=base["id"]) for one in "abc"]
        before = await swept(zone.gateway, 4)
        assert await zone.status("DELETE", base["self"]) == 204
        assert await swept(zone.gateway, 3) > before - 2000
        await zone.gateway.blobs.scrub.begin()
        await until(lambda: size_of(tmp_path) < before - SIZE / 6, "the full pass")
        assert await swept(zone.gateway, 3) == size_of(tmp_path)
        assert await asyncio.gather(*map(zone.data, images)) == [day(2)] * 3
        for image in images:
            assert await zone.status("DELETE", image["self"]) == 204
        assert await swept(zone.gateway, 0) == 0
        rows = zone.gateway.store.committed().scan("meta", b"dedup.", b"dedup/")
        assert [key for key, _ in rows] == [b"dedup.pass.default", b"dedup.store.default"]


@pytest.mark.slow
async def test_rows_that_an_earlier_release_has_written_are_migrated(tmp_path, cluster):
    async with running(tmp_path, registry=cluster, more=STORE) as zone:
        await zone.drained()
        first, _ = await back_up(zone, 0), await zone.create_active(b"other", user="bob")
        await swept(zone.gateway, 2)
        before = dict(zone.gateway.store.committed().scan("meta", b"dedup.", b"dedup/"))
        second = await zone.create_active(day(1), instance_uuid="restored")
        with zone.gateway.store.transaction() as txn:
            for key, _ in list(txn.scan("meta", b"dedup.", b"dedup/")):
                if key not in before and key.startswith((b"dedup.used.", b"dedup.family.")):
                    txn.delete("meta", key)
                elif key not in before and key.startswith(b"dedup.key."):
                    manifests.change(txn, key.removeprefix(b"dedup.key.").decode(), family="", is_indexed=False)
        await forget_migrations(zone.gateway.store)
    async with running(tmp_path, registry=cluster, more=STORE) as zone:
        await zone.drained()
        assert await zone.status("DELETE", first["self"]) == 204
        assert await swept(zone.gateway, 2) < 1.1 * SIZE
        assert await zone.data(second) == day(1)
