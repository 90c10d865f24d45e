"""Rows that have outlived their image, encryption key or gateway are removed, and the others stay."""

from uuid import UUID

import pytest

from tests.harness.gateway import PROMPT, running, until
from tests.harness.group import group
from zonegw.blobs.ledger import attempts
from zonegw.blobs.scrub_report import NoteVerified
from zonegw.database import former_names, key_users, restrictions, schema
from zonegw.records import KEY_PROPERTY, UploadAttempt

pytestmark = pytest.mark.slow
BY_IMAGE = (schema.SUPERSEDED, schema.ATTEMPTS, schema.BACKUP_SERIES, schema.NEWEST_BACKUPS)


def count(role, *tables):
    return [len(list(role.store.committed().scan(table))) for table in tables]


async def remove_dead_rows(role):
    await until(lambda: role.db.feed_state.is_current, "a current feed")
    await role.sync.feed.wait_for_position(await role.uplink.confirmed_position())
    assert await role.sync.dead_rows.worker().step() is None


async def test_the_rows_of_images_that_left_in_a_resync_go_but_not_in_a_partition(cluster, client, tmp_path):
    async with running(tmp_path, registry=cluster, **PROMPT) as zone:
        await zone.drained()
        images = [await zone.create(image_type="backup", instance_uuid=str(UUID(int=n))) for n in range(1, 4)]
        await zone.drained()
        with zone.gateway.store.transaction() as txn:
            for image in images:
                former_names.note_superseded(txn, image["id"])
                attempts.note(txn, image["id"], UploadAttempt(""))
        for image in images:
            zone.gateway.machine.blobs.cached.mark_prefetched(image["id"], 1)
    for image in images[1:]:
        await client.delete_image(image["id"], force=True)
    await cluster.stop("a")
    async with running(tmp_path, registry=cluster, prune_batch_max=2, **PROMPT) as zone:
        gateway = zone.gateway
        gateway.sync.feed.resync_soon()
        await cluster.start("a")
        for image in images[1:]:
            await zone.gone(image)
        await zone.drained()
        await cluster.stop("a")
        await zone.wait_degraded()
        await gateway.sync.dead_rows.worker().step()
        assert count(gateway, *BY_IMAGE) == [3] * 4

        await cluster.start("a")
        await zone.drained()
        await remove_dead_rows(gateway)
        assert count(gateway, *BY_IMAGE) == [1] * 4
        assert former_names.is_superseded(gateway.store.committed(), images[0]["id"])
        await until(lambda: count(gateway, schema.CACHE) == [1], "the records of the cache to go")


async def test_a_key_is_forgotten_only_if_its_single_image_is_gone_from_all_zones(cluster, client, tmp_path):
    await client.register_zone("ams", all_projects=True)
    held = {"zone": "ams", "store": "s", "key": "a" * 32, "size": 5, "md5": None, "sha512": None, "status": "active"}
    keys = {name: str(UUID(int=n)) for n, name in enumerate(("gone", "live", "retained", "shared", "unknown"), 1)}

    async def create(name, **more):
        return await client.create_image(properties={KEY_PROPERTY: keys[name]}, **more)

    live = await create("live")
    deleted = [await create("gone"), await create("retained", locations=[held])]
    deleted += [await create("shared"), await create("shared")]
    for image in deleted:
        await client.delete_image(image["uuid"], force=True)
    unknown = {"uuid": str(UUID(int=9)), "properties": {KEY_PROPERTY: keys["unknown"]}}
    async with running(tmp_path, registry=cluster) as zone:
        await zone.drained()
        with zone.gateway.store.transaction() as txn:
            for image in (live, unknown, *deleted):
                key_users.record(txn, image)
        await remove_dead_rows(zone.gateway)
        read = zone.gateway.store.committed()
        assert {name for name, key in keys.items() if key_users.uuids(read, key)} == keys.keys() - {"gone"}


async def test_marks_of_spared_data_and_of_copies_from_glance_stay_while_they_matter(cluster, client, tmp_path):
    lost = str(UUID(int=1))
    async with running(tmp_path, registry=cluster) as zone:
        await zone.drained()
        kept, deleted = await zone.create_active(b"kept"), await zone.create_active(b"deleted")
        await zone.drained()
        with zone.gateway.store.transaction() as txn:
            for uuid in (kept["id"], deleted["id"], lost):
                restrictions.spare_cached(txn, uuid)
            for image in (kept, deleted):
                txn.put_row(schema.GLANCE_COPIES, image["id"].encode(), zone.known(image)["locations"][0])
        assert await zone.status("DELETE", deleted["self"]) == 204
        await zone.drained()
        await until(lambda: count(zone.gateway, schema.OWNERS) == [1], "the removal of the data")
        await remove_dead_rows(zone.gateway)
        read = zone.gateway.store.committed()
        assert [key.decode() for key, _ in read.scan(schema.SPARED_CACHED)] == [lost]
        assert [key.decode() for key, _ in read.scan(schema.GLANCE_COPIES)] == [kept["id"]]


async def test_the_scrub_times_of_a_removed_gateway_go_and_those_of_an_unreachable_one_stay(cluster, tmp_path):
    async with group(tmp_path, registry=cluster) as peers:
        await until(lambda: peers.gateway("a").status.state == "online", "online")
        await peers.stop_and_wait("c")
        leader = peers.gateway("a").roles.current
        for name in ("c", "removed"):
            await leader.blobs.steps.take(NoteVerified(name, {"default": 1}))
        await remove_dead_rows(leader)
        assert {key for key, _ in leader.store.committed().scan(schema.SCRUB_VERIFIED)} - {b"a", b"b"} == {b"c"}
