"""Nothing removes the only good data of an image: no refused report, no repair, no restored database."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock
from uuid import uuid4

import pytest

from raftreg.config import Limits
from tests.harness.gateway import FORMATS, Zone, running, until
from tests.harness.images_api.imports import imported, method, staged
from tests.harness.parked import create_with_taken_uuid, operator, parked_positions, retry
from tests.harness.registry import Registry, registry
from tests.harness.restoring import restorable, zone_of
from tests.harness.stores.data_files import files, no_bytes
from zonegw.blobs.ledger import trash
from zonegw.database import schema
from zonegw.database.catalogue import key_of
from zonegw.database.feed_state import FeedState
from zonegw.errors import Conflict, Degraded
from zonegw.stores.interface import mint_key

pytestmark = pytest.mark.slow

BLOB = os.urandom(70_000)
PROMPT = {"lost_data_retry_s": 0.2, "lost_data_check_s": 0.2, "retry_delay_max_s": 0.1}


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Registry]:
    async with registry(tmp_path) as running_registry:
        yield running_registry


async def zone_is_away(cluster: Registry, zone: str) -> None:
    """Wait until its lease has ended."""
    async with cluster.client() as client, asyncio.timeout(20):
        while (await client.zones())[zone]["live"]:  # noqa: ASYNC110 - the registry sets no event of ours
            await asyncio.sleep(0.05)


async def active(zone: Zone) -> tuple[dict[str, object], Path]:
    """An image with data in files of the zone, and its file."""
    image = await zone.create_active(BLOB, name="n", **FORMATS)
    await zone.drained()
    (location,) = zone.known(image)["locations"]
    return image, zone.gateway.blobs.own_stores.local.path(location["key"])


async def test_a_report_that_the_registry_refuses_removes_no_data(tmp_path: Path) -> None:
    """The data of an image of zone fra, which is away, are back in ams."""
    async with (
        registry(tmp_path, limits=Limits(zone_lease_s=2)) as cluster,
        running(tmp_path / "ams", registry=cluster, zone="ams", **PROMPT) as ams,
    ):
        async with running(tmp_path / "fra", registry=cluster) as fra:
            for zone in (fra, ams):
                await zone.drained()
                await zone.gateway.sync.zones.refresh()
            image = await fra.create(name="n", visibility="community", **FORMATS)
            headers = {"X-Image-Meta-Store": "ams", "Content-Type": "application/octet-stream"}
            assert await fra.status("PUT", f"{image['self']}/file", data=BLOB, headers=headers) == 204
            await fra.drained()
            await ams.seen(image, status="active")
            path = ams.gateway.blobs.own_stores.local.path(ams.known(image)["locations"][0]["key"])
            path.rename(tmp_path / "file")
            await until(lambda: ams.known(image)["locations"][0]["status"] == "pending", "the loss to be known")
        await zone_is_away(cluster, "fra")
        refused = ams.gateway.machine.metrics.drained.labels("refused")
        before = refused._value.get()
        (tmp_path / "file").rename(path)
        await until(lambda: refused._value.get() > before, "a refused report")
        assert ams.gateway.store.read().count("garbage") == 0
        assert await ams.data(image) == BLOB


async def test_damaged_and_restored_files_stay(cluster: Registry, tmp_path: Path) -> None:
    """The check for lost data looks for them in the other zone, which has none."""
    async with (
        running(tmp_path / "ams", registry=cluster, zone="ams") as ams,
        running(tmp_path / "fra", registry=cluster) as fra,
    ):
        for zone in (fra, ams):
            await zone.drained()
            await zone.gateway.sync.zones.refresh()
        _, path = await active(fra)
        path.write_bytes(BLOB[:-1])
        await fra.gateway.copies.lost_data.check()
        assert path.read_bytes() == BLOB[:-1]

        image, path = await active(fra)
        path.rename(tmp_path / "backup")
        copies, found = await fra.gateway.copies.lost_data._scan_files()
        (tmp_path / "backup").rename(path)  # the operator restores it while others are fetched
        await fra.gateway.copies.lost_data._report_and_repair("files", copies, found)
        assert await fra.data(image) == BLOB


async def uploaded(fra: Zone, copy: Callable[[], object]) -> dict[str, Any]:
    go_on = asyncio.Event()

    async def slow() -> AsyncIterator[bytes]:
        yield BLOB[:1000]
        await go_on.wait()
        yield BLOB[1000:]

    image = await fra.create(name="n", **FORMATS)
    await fra.drained()
    headers, store = {"Content-Type": "application/octet-stream"}, fra.gateway.store
    upload = asyncio.create_task(fra.status("PUT", f"{image['self']}/file", data=slow(), headers=headers))
    await until(lambda: store.committed().count("uploads") == 1, "the upload")
    copy()
    go_on.set()
    assert await upload == 204
    return image


async def imported_from_staged(fra: Zone, copy: Callable[[], object]) -> dict[str, Any]:
    image = await staged(fra, BLOB)
    await fra.drained()
    copy()
    return await imported(fra, image, method("glance-direct"))


async def undeleted(fra: Zone, copy: Callable[[], object]) -> dict[str, Any]:
    image = await fra.create_active(BLOB, name="n", **FORMATS)
    assert await fra.status("DELETE", image["self"]) == 204
    await fra.drained()
    copy()
    made = await fra.gateway.data.undelete.undelete(image["id"])
    return {"id": made["uuid"], "self": f"/v2/images/{made['uuid']}"}


async def undeleted_twice(fra: Zone, copy: Callable[[], object]) -> dict[str, Any]:
    image = await undeleted(fra, copy)
    await fra.drained()
    assert await fra.status("DELETE", image["self"]) == 204
    await fra.drained()
    made = await fra.gateway.data.undelete.undelete(image["id"])
    return {"id": made["uuid"], "self": f"/v2/images/{made['uuid']}"}


@pytest.mark.parametrize("got_data", [uploaded, imported_from_staged, undeleted, undeleted_twice])
async def test_data_that_an_image_got_after_the_copy_of_a_restored_database_stay(
    cluster: Registry, tmp_path: Path, got_data: Callable[[Zone, Callable[[], object]], Awaitable[dict[str, Any]]]
) -> None:
    """The older copy takes them for those of an unfinished upload, for staged or for deleted ones."""
    more = f'[[stores]]\nname = "default"\ntype = "filesystem"\ndirectory = "{tmp_path}/images"\n'
    more += "[deletion]\ndelay_h = 1\n"
    database, backup = tmp_path / "fra" / "data" / "store" / "data.mdb", tmp_path / "backup.mdb"
    async with running(tmp_path / "fra", registry=cluster, more=more) as fra:
        await fra.drained()
        image = await got_data(fra, lambda: backup.write_bytes(database.read_bytes()))
        await fra.drained()
    shutil.copy(backup, database)
    async with running(tmp_path / "fra", more=more) as fra:
        for trashed in list(fra.gateway.blobs.ledger.trash.all(fra.gateway.store.read())):
            with pytest.raises(Degraded, match="has not caught up with the registry"):
                await fra.gateway.data.undelete.undelete(trashed["image"]["uuid"])
    async with running(tmp_path / "fra", registry=cluster, more=more, staged_keep_h=1e-9) as fra:
        await fra.seen(image, status="active")
        assert await fra.data(image) == BLOB
        await until(lambda: fra.gateway.db.feed_state.has_caught_up, "the rest of the feed")
        for trashed in list(fra.gateway.blobs.ledger.trash.all(fra.gateway.store.read())):
            with pytest.raises(Conflict, match="another image has them"):
                await fra.gateway.data.undelete.undelete(trashed["image"]["uuid"])
            await fra.gateway.data.undelete.purge(trashed["image"]["uuid"])
        rows = fra.gateway.store.committed
        await until(lambda: not rows().count("garbage") + rows().count("staged"), "the garbage to be looked at")
        assert await fra.data(image) == BLOB


async def test_an_older_copy_of_the_database_discards_no_data_of_an_image_that_was_created_again(
    cluster: Registry, tmp_path: Path
) -> None:
    """It was retried with a new UUID after the copy, in which its writes are still parked."""
    more = f'[[stores]]\nname = "default"\ntype = "filesystem"\ndirectory = "{tmp_path}/images"\n'
    database, backup = tmp_path / "fra/data/store/data.mdb", tmp_path / "backup.mdb"
    await create_with_taken_uuid(cluster, tmp_path / "fra", more=more)
    async with running(tmp_path / "fra", registry=cluster, more=more) as fra:
        await fra.drained_but_parked()
        backup.write_bytes(database.read_bytes())
        (first, _), *_ = parked_positions(fra)
        uuid = (await retry(fra, first, new_uuid=True))["uuid"]
        await fra.drained()
    shutil.copy(backup, database)
    image = {"id": uuid, "self": f"/v2/images/{uuid}"}
    async with running(tmp_path / "fra", registry=cluster, more=more) as fra:
        await fra.seen(image, status="active")
        await fra.drained_but_parked()
        with pytest.raises(RuntimeError, match="belong to another image by now"):
            await retry(fra, first, new_uuid=True)
        assert (await operator(fra, "POST", f"/parked/{first}/discard", yes=True))["discarded"] == 4
        await until(lambda: fra.gateway.store.committed().count("garbage") == 0, "the garbage to be looked at")
        assert await fra.data(image) == b"second's"


async def test_data_that_another_zone_was_putting_into_a_restored_one_stay_until_it_withdraws_them(
    cluster: Registry, tmp_path: Path
) -> None:
    """The zone that has them can't know whether an image has them by now: it may not see images of that project."""
    more = f'[[stores]]\nname = "default"\ntype = "filesystem"\ndirectory = "{tmp_path}/images"\n'
    database, backup, key = tmp_path / "fra/data/store/data.mdb", tmp_path / "backup.mdb", mint_key()

    async def body() -> AsyncIterator[bytes]:
        yield BLOB[:1000]
        await until(lambda: fra.gateway.store.committed().count("uploads") == 1, "the upload")
        backup.write_bytes(database.read_bytes())
        yield BLOB[1000:]

    async with running(tmp_path / "ams", registry=cluster, zone="ams") as ams:
        async with running(tmp_path / "fra", registry=cluster, more=more) as fra:
            for zone in (fra, ams):
                await zone.drained()
                await zone.gateway.sync.zones.refresh()
            await ams.gateway.machine.blobs.link.client.write("fra", key, str(uuid4()), body())
        shutil.copy(backup, database)
        async with running(tmp_path / "fra", registry=cluster, more=more) as fra:
            await fra.drained()
            await fra.gateway.sync.feed.wait_until_current()
            assert fra.gateway.store.read().count("garbage") == 0
            await ams.gateway.sync.zones.refresh()
            assert [path.read_bytes() for path in files(fra)] == [BLOB]
            await ams.gateway.machine.blobs.link.client.withdraw("fra", key)
            await no_bytes(fra)


async def test_the_trash_takes_data_that_become_known_after_the_delete(cluster: Registry, tmp_path: Path) -> None:
    more = "[deletion]\ndelay_h = 2"
    async with running(tmp_path / "fra", registry=cluster, more=more) as fra:
        await fra.drained()
        image, _ = await active(fra)
        known, gateway = fra.known(image), fra.gateway
        second = known["locations"][0] | {"key": "a" * 32}
        with gateway.store.transaction() as txn:
            for locations in (known["locations"], [*known["locations"], second]):
                gateway.blobs.deletions.image_deleted(txn, known | {"locations": locations})
            trashed = gateway.blobs.ledger.trash.get(txn, str(image["id"]))
        assert trashed is not None
        assert trashed["locations"][1:] == [second]


@pytest.mark.parametrize(
    ("fields", "standing"),
    [
        ({"standing": "superseded", "delay_ms": 1000}, "last"),
        ({"standing": "unrecorded"}, "deleted"),
        ({"standing": "unneeded"}, "unneeded"),
        ({"delay_ms": 1000}, "last"),
    ],
)
async def test_a_migration_drops_a_status_that_contradicts_the_retention_period(
    cluster: Registry, tmp_path: Path, fields: dict[str, Any], standing: str
) -> None:
    more = "[deletion]\ndelay_h = 2"
    async with running(tmp_path / "fra", registry=cluster, more=more) as fra:
        await fra.drained()
        image, _ = await active(fra)
        assert await fra.status("DELETE", image["self"]) == 204
        await fra.drained()
        key = key_of(str(image["id"]))
        with fra.gateway.store.transaction() as txn:
            txn.put_row(schema.GRAVES, key, txn.required_row(schema.GRAVES, key) | fields)
            txn.delete(schema.MIGRATIONS)
            fra.gateway.migrations.step(txn)
            assert trash.standing_of(txn.required_row(schema.GRAVES, key)) == standing


@contextlib.asynccontextmanager
async def with_two_stores(cluster: Registry, directory: Path) -> AsyncIterator[Zone]:
    """A gateway with two data stores in files, `default` and `big`, that has caught up with the registry."""
    more = "".join(
        f'[[stores]]\nname = "{name}"\ntype = "filesystem"\ndirectory = "{directory}/{name}"\ndefault = {default}\n'
        for name, default in (("default", "true"), ("big", "false"))
    )
    async with running(directory / "fra", registry=cluster, more=more) as fra:
        await fra.drained()
        yield fra


async def test_the_trash_is_emptied_although_a_full_disk_stops_the_feed(
    tmp_path: Path, cluster: Registry, monkeypatch: pytest.MonkeyPatch
) -> None:
    delay = "[deletion]\ndelay_h = 0.0001\n"
    async with running(tmp_path / "fra", registry=cluster, more=delay, deletions_look_s=0.1) as fra:
        image = await fra.create_active(BLOB, name="n", **FORMATS)
        await fra.drained()
        monkeypatch.setattr(fra.gateway.blobs.deletions, "_feed", FeedState())
        assert await fra.status("DELETE", image["self"]) == 204
        await fra.drained()
        monkeypatch.setattr(fra.gateway.store, "describe_problem", lambda: "the disk is nearly full")
        await until(lambda: not files(fra), "the data to be removed")


async def test_a_restore_of_the_registry_that_undoes_a_delete_keeps_the_data(tmp_path: Path) -> None:
    """The delay of the deletion ends after the restore."""
    delay = "[deletion]\ndelay_h = 0.001\n"
    async with restorable(tmp_path) as reg, zone_of(reg, tmp_path, more=delay, deletions_look_s=0.2) as fra:
        image = await fra.create_active(BLOB, name="n", **FORMATS)
        await fra.drained()
        file = await reg.save()
        async with reg.cluster.client() as client:
            await client.delete_image(str(image["id"]), force=True)
        await fra.gone(image)
        await reg.restore(file, fra)
        await fra.seen(image, status="active")
        await until(lambda: fra.gateway.store.read().count("graves") == 0, "the end of the delay")
        await until(lambda: fra.gateway.store.committed().count("garbage") == 0, "the removal of garbage")
        assert await fra.data(image) == BLOB


async def test_a_restore_of_the_registry_that_undoes_a_delete_takes_no_data_from_the_undeleted_image(
    tmp_path: Path,
) -> None:
    """The gateway restarts too, and hears of the older image again. A client has removed the trace to that."""
    more = "[deletion]\ndelay_h = 1\n"
    async with restorable(tmp_path) as reg:
        async with zone_of(reg, tmp_path, more=more) as fra:
            await fra.drained()
            image = await fra.create_active(BLOB, name="n", **FORMATS)
            await fra.drained()
            file = await reg.save()
            for _ in range(2):
                assert await fra.status("DELETE", image["self"]) == 204
                await fra.drained()
                uuid = (await fra.gateway.data.undelete.undelete(image["id"]))["uuid"]
                image = {"id": uuid, "self": f"/v2/images/{uuid}"}
                assert await fra.patch(image, {"op": "remove", "path": "/undeleted_from"}) == 200
                await fra.drained()
        await reg.stop()
        await reg.start_from(file)
        async with zone_of(reg, tmp_path, more=more) as fra:
            await until(lambda: fra.gateway.db.feed_state.has_caught_up, "the feed")
            await fra.drained_but_parked()
            for trashed in list(fra.gateway.blobs.ledger.trash.all(fra.gateway.store.read())):
                await fra.gateway.data.undelete.purge(trashed["image"]["uuid"])
            await until(lambda: fra.gateway.store.committed().count("garbage") == 0, "the removal of garbage")
            assert [path.read_bytes() for path in files(fra)] == [BLOB]


async def test_data_that_wait_for_their_removal_stay_if_a_restore_of_the_registry_undoes_the_delete(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Their store did not answer until then."""
    async with restorable(tmp_path) as reg, zone_of(reg, tmp_path, more="[deletion]\nstrangers_delay_h = 0\n") as fra:
        image = await fra.create_active(BLOB, name="n", **FORMATS)
        await fra.drained()
        file, rows = await reg.save(), fra.gateway.store.committed
        with monkeypatch.context() as away:
            failing = AsyncMock(side_effect=OSError("away"))
            away.setattr(fra.gateway.blobs.own_stores.local, "delete", failing)
            async with reg.cluster.client() as client:
                await client.delete_image(str(image["id"]), force=True)
            await until(lambda: failing.await_count > 0, "the removal to be tried")
            await reg.restore(file, fra)
            await fra.seen(image, status="active")
        fra.gateway.blobs.ledger.garbage.listed.set()
        await until(lambda: rows().count("garbage") == 0, "the garbage to be looked at")
        assert await fra.data(image) == BLOB


async def test_data_that_an_image_had_before_stay_when_the_undeleted_one_is_withdrawn(tmp_path: Path) -> None:
    """The registry never hears of the undeleted image, and a restore revives the earlier one."""
    async with restorable(tmp_path) as reg, zone_of(reg, tmp_path, more="[deletion]\ndelay_h = 1\n") as fra:
        image = await fra.create_active(BLOB, name="n", **FORMATS)
        await fra.drained()
        file = await reg.save()
        async with reg.cluster.client() as client:
            await client.delete_image(str(image["id"]), force=True)
        await fra.gone(image)
        await reg.stop(fra)
        made = await fra.gateway.data.undelete.undelete(str(image["id"]))
        assert await fra.status("DELETE", f"/v2/images/{made['uuid']}") == 204
        await fra.gateway.data.undelete.purge(made["uuid"])
        await reg.start_from(file)
        await fra.seen(image, status="active")
        await until(lambda: fra.gateway.store.committed().count("garbage") == 0, "the garbage to be looked at")
        assert await fra.data(image) == BLOB


async def test_an_image_that_a_restore_of_the_registry_revives_is_not_undeleted(tmp_path: Path) -> None:
    async with restorable(tmp_path) as reg, zone_of(reg, tmp_path, more="[deletion]\ndelay_h = 1\n") as fra:
        image = await fra.create_active(BLOB, name="n", **FORMATS)
        await fra.drained()
        file = await reg.save()
        async with reg.cluster.client() as client:
            await client.delete_image(str(image["id"]), force=True)
        await fra.gone(image)
        await reg.restore(file, fra)
        await fra.seen(image, status="active")
        with pytest.raises(Conflict, match="exists"):
            await fra.gateway.data.undelete.undelete(str(image["id"]))


async def test_a_copy_whose_disk_died_does_not_count_when_the_other_one_is_removed(
    cluster: Registry, tmp_path: Path
) -> None:
    async with with_two_stores(cluster, tmp_path) as fra:
        image, _ = await active(fra)
        await imported(fra, image, method("copy-image") | {"stores": ["fra.big"]}, user="root")
        await fra.drained()
    shutil.rmtree(tmp_path / "big")
    async with with_two_stores(cluster, tmp_path) as fra:
        assert await fra.status("DELETE", f"/v2/stores/fra/{image['id']}", user="root") == 403
        assert await fra.data(image) == BLOB


async def test_what_is_deleted_while_its_disk_is_not_mounted_is_removed_later(
    cluster: Registry, tmp_path: Path
) -> None:
    async with with_two_stores(cluster, tmp_path) as fra:
        image, _ = await active(fra)
    (tmp_path / "default").rename(tmp_path / "unmounted")
    async with with_two_stores(cluster, tmp_path) as fra:
        assert await fra.status("DELETE", str(image["self"])) == 204
        await fra.drained()
        await until(lambda: fra.gateway.store.committed().count("garbage") == 1, "the garbage")
    shutil.rmtree(tmp_path / "default")
    (tmp_path / "unmounted").rename(tmp_path / "default")
    async with with_two_stores(cluster, tmp_path) as fra:
        await until(lambda: fra.gateway.store.committed().count("garbage") == 0, "the removal")
        assert [*(tmp_path / "default").glob("??/*")] == []
