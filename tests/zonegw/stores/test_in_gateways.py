"""Gateways with image data in a real Swift, through its own API or S3."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import os
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from raftreg.client.client import Client
from tests.harness.gateway import FORMATS, Zone, running, until
from tests.harness.images_api.imports import imported, method, staged
from tests.harness.images_api.uploads import put
from tests.harness.registry import Registry
from tests.harness.stores.entries import entry
from tests.harness.stores.streams import pieces
from tests.harness.stores.swift_server import ACCOUNT, READER, Swift
from zonegw.blobs.mounts import IDENTITY_FILE
from zonegw.database.local_store import LocalStore
from zonegw.stores.connection import PROBE
from zonegw.stores.interface import mint_key
from zonegw.stores.swift import SwiftStore

pytestmark = [pytest.mark.release, pytest.mark.needs("openstack"), pytest.mark.timeout(300)]
MIB = 1 << 20
BLOB = os.urandom(6 * MIB + 11)
LIMITS = {
    "swift_segment_bytes": 2 * MIB, "s3_part_bytes": 5 * MIB, "store_attempts_max": 2, "store_retry_delay_s": 0.05,
    "store_probe_keep_s": 1e-6, "far_garbage_retry_s": 0.2, "lost_remote_pause_s": 1e-6,
}  # fmt: skip


@dataclasses.dataclass
class Place:
    """A container of its own."""

    server: Swift
    kind: str
    container: str

    async def names(self) -> list[str]:
        beside = f"{self.container}_segments" if self.kind == "swift" else f"{self.container}+segments"
        found = await self.server.names(self.container) + await self.server.names(beside)
        # Neither is image data. The check of the store may be under way.
        return [name for name in found if name != IDENTITY_FILE and not name.startswith(PROBE)]

    async def empty(self) -> None:
        async with asyncio.timeout(20):
            while await self.names():  # noqa: ASYNC110
                await asyncio.sleep(0.05)

    def entry(self, name: str, **more: Any) -> str:
        return entry(self.kind, self.server, self.container, name=name, **more)

    @contextlib.contextmanager
    def away(self) -> Iterator[None]:
        self.server.stop("proxy")
        try:
            yield
        finally:
            self.server.start("proxy")


@pytest.fixture(params=["swift", "s3"])
async def place(request: pytest.FixtureRequest, swift_server: Swift) -> Place:
    container = f"images-{mint_key()}"
    await swift_server.ask("PUT", container)
    return Place(swift_server, request.param, container)


only_swift = pytest.mark.parametrize("place", ["swift"], indirect=True)


async def test_an_image_is_uploaded_downloaded_in_ranges_and_deleted(place: Place, tmp_path: Path) -> None:
    async with running(tmp_path, more=place.entry("default"), **LIMITS) as zone:
        image = await zone.create_active(BLOB)
        assert (await zone.get(image["self"]))["stores"] == "fra"
        assert await zone.data(image) == BLOB
        assert await zone.data(image, headers={"Range": "bytes=3000000-3000099"}) == BLOB[3000000:3000100]
        assert await zone.data(image, headers={"Range": "bytes=-10"}) == BLOB[-10:]
        assert await zone.status("GET", f"{image['self']}/file", headers={"Range": f"bytes={len(BLOB)}-"}) == 416
        assert list((tmp_path / "data" / "data").glob("??/*")) == []
        assert await zone.status("DELETE", image["self"]) == 204
        await place.empty()


async def test_data_of_another_size_than_announced_are_refused_and_not_kept(place: Place, tmp_path: Path) -> None:
    async with running(tmp_path, more=place.entry("default"), **LIMITS) as zone:
        image = await zone.create(**FORMATS)
        for wrong in (len(BLOB) - 1, len(BLOB) + 1, 5, 1000):
            data = BLOB if wrong > MIB else b"twenty bytes of image"
            status, text, _ = await put(zone, image, pieces(data), **{"x-openstack-image-size": str(wrong)})
            assert (status, "Size mismatch" in text) == (400, True), text
        await place.empty()
        await zone.upload(image, b"right")


async def test_an_unreachable_store_leads_to_503_with_its_name_and_the_zone_continues(
    place: Place, tmp_path: Path
) -> None:
    async with running(tmp_path, more=place.entry("far", default=True), **LIMITS) as zone:
        image, other = await zone.create_active(BLOB), await zone.create(**FORMATS)
        doomed = await zone.create_active(BLOB)
        with place.away():
            status, text, headers = await put(zone, other, BLOB)
            assert (status, "store far" in text, "Retry-After" in headers) == (503, True, True), text
            async with zone.ask("GET", f"{image['self']}/file") as answer:
                assert (answer.status, "store far" in await answer.text()) == (503, True)
                assert answer.headers["Retry-After"]
            rows = (await zone.get("/v2/info/stores"))["stores"]
            assert [(row["id"], row["reachable"]) for row in rows] == [("fra.far", "false")]
            assert await zone.status("DELETE", doomed["self"]) == 204
            assert (await zone.get(other["self"]))["status"] == "queued"
        await zone.upload(other, b"the next try")
        assert await zone.data(image) == BLOB
        for made in (image, other):
            assert await zone.status("DELETE", made["self"]) == 204
        await place.empty()


@only_swift
async def test_a_store_over_its_quota_leads_to_507_and_nothing_is_kept(place: Place, tmp_path: Path) -> None:
    await place.server.ask("POST", place.container, headers={"X-Container-Meta-Quota-Bytes": "1000"})
    async with running(tmp_path, more=place.entry("default"), **LIMITS) as zone:
        image = await zone.create(**FORMATS)
        status, text, _ = await put(zone, image, b"x" * 1001)
        assert (status, "store default" in text) == (507, True), text
        assert "over its quota" in (await zone.get("/zonegw/v1/status"))["errors"]["data room"]
        await place.empty()
        await zone.upload(image, b"x" * 999)
        assert not (await zone.get("/zonegw/v1/status"))["storage_full"]
        details = (await zone.get("/v2/info/stores/detail", user="root"))["stores"]
        assert details[0]["type"] == "swift"
        assert details[0]["properties"]["quota_bytes"] == 1000


async def test_remains_of_an_upload_that_a_crash_interrupted_are_removed_at_the_next_start(
    place: Place, tmp_path: Path
) -> None:
    """The upload was recorded and some segments or parts were written before the crash."""
    goes_on = asyncio.Event()

    async def body() -> AsyncIterator[bytes]:
        async for piece in pieces(BLOB):
            yield piece
        begun.set()
        await goes_on.wait()

    begun, key, more = asyncio.Event(), mint_key(), place.entry("far", default=True)
    async with running(tmp_path, more=more, **LIMITS) as zone:
        writing = asyncio.create_task(zone.gateway.blobs.own_stores.get("far").write(key, body()))
        await begun.wait()
        async with asyncio.timeout(20):
            while not await place.names():  # noqa: ASYNC110
                await asyncio.sleep(0.05)
        writing.cancel()
        await asyncio.gather(writing, return_exceptions=True)
        chosen = zone.gateway.config
    store = LocalStore(chosen.data_dir / "store", chosen.limits)
    with store.transaction() as txn:
        txn.put_row("uploads", key.encode(), {"uuid": "0" * 32, "store": "far"})
    store.close()
    assert await place.names()
    async with running(tmp_path, more=more, **LIMITS) as zone:
        zone.gateway.blobs.ledger.garbage.note_new(key)  # as if the registry had confirmed that no image has the data
        await place.empty()


async def test_staged_data_are_local_files_until_their_import(place: Place, tmp_path: Path) -> None:
    async with running(tmp_path, more=place.entry("default"), **LIMITS) as zone:
        image = await staged(zone, BLOB)
        assert await place.names() == []
        assert len(list((tmp_path / "data" / "data").glob("??/*"))) == 1
        shown = await imported(zone, image, method("glance-direct"))
        assert (shown["status"], shown["stores"]) == ("active", "fra")
        assert await zone.data(image) == BLOB
        await until(lambda: not list((tmp_path / "data" / "data").glob("??/*")), "the staged bytes to go")


@only_swift
async def test_a_token_that_is_refused_is_renewed_before_the_body_is_sent(place: Place, tmp_path: Path) -> None:
    async with running(tmp_path, more=place.entry("default"), **LIMITS) as zone:
        store = zone.gateway.blobs.own_stores.get("default")
        assert isinstance(store, SwiftStore)
        image = await zone.create_active(BLOB)
        for again in (BLOB, b"small"):
            access = store._swift._access
            assert access is not None
            store._swift._access = dataclasses.replace(access, token="expired")
            assert await zone.data(image) == BLOB
            store._swift._access = dataclasses.replace(access, token="expired")
            assert await zone.data(await zone.create_active(again)) == again


# Reads of other zones.


def shared(place: Place, how: str) -> str:
    """How ams reads fra's store: with credentials, or because it is public."""
    if place.kind == "s3":
        return place.entry("default", zone="fra")
    if how == "reader":
        return place.entry("default", zone="fra", user=f"{ACCOUNT}:{READER}")
    nobody = dict.fromkeys(("auth_url", "user", "password_file"))
    return place.entry("default", zone="fra", auth="none", url=place.server.account_url, **nobody)


def ams_of(tmp_path: Path, cluster: Registry, stores: str) -> contextlib.AbstractAsyncContextManager[Zone]:
    return running(tmp_path / "ams", registry=cluster, zone="ams", more=stores, **LIMITS)


@pytest.mark.parametrize(
    ("place", "how"), [("swift", "reader"), ("swift", "public"), ("s3", "its own keys")], indirect=["place"]
)
async def test_a_zone_reads_another_zones_shared_store_while_its_gateways_and_the_registry_are_down(
    cluster: Registry, place: Place, tmp_path: Path, how: str
) -> None:
    if place.kind == "swift":
        readers = ".r:*" if how == "public" else f"{ACCOUNT}:{READER}"
        for container in (place.container, f"{place.container}_segments"):
            await place.server.ask("PUT", container, headers={"X-Container-Read": readers})
    async with ams_of(tmp_path, cluster, shared(place, how)) as ams:
        async with running(tmp_path / "fra", registry=cluster, more=place.entry("default"), **LIMITS) as fra:
            await fra.drained()
            images = [await fra.create_active(BLOB, visibility="public", user="root") for _ in range(2)]
            for image in images:
                await ams.seen(image, status="active")
        await cluster.stop_all()
        assert await ams.data(images[0]) == BLOB
        assert await ams.data(images[0], headers={"Range": "bytes=3000000-3000099"}) == BLOB[3000000:3000100]
        assert ams.gateway.blobs.cache.misses == 1
        assert await ams.data(images[1]) == BLOB


@only_swift
async def test_altered_data_in_a_shared_store_are_not_used(cluster: Registry, place: Place, tmp_path: Path) -> None:
    async with ams_of(tmp_path, cluster, place.entry("default", zone="fra")) as ams:
        async with running(tmp_path / "fra", registry=cluster, more=place.entry("default"), **LIMITS) as fra:
            await fra.drained()
            image = await fra.create_active(BLOB, visibility="public", user="root")
            shown = await ams.seen(image, status="active")
        key = shown["locations"][0]["key"]
        for data in (b"x" * len(BLOB), b"", b"x" * (len(BLOB) + 1)):
            await place.server.ask("PUT", f"{place.container}/{key}", data=data)
            with contextlib.suppress(aiohttp.ClientPayloadError):
                async with ams.ask("GET", f"{image['self']}/file") as answer:
                    await answer.read()
                    assert answer.status == 503, "what came was taken for complete"
            await until(lambda: not ams.gateway.blobs.cache._fetches, "the fetch to end")
            assert ams.gateway.blobs.cache._files == {}


@only_swift
async def test_a_zone_never_deletes_data_of_a_shared_store_that_it_reads(
    cluster: Registry, place: Place, tmp_path: Path
) -> None:
    """Not even with write access: the data belong to the other zone, which removes them when it is back."""
    async with ams_of(tmp_path, cluster, place.entry("default", zone="fra")) as ams:
        await ams.drained()
        chosen = {"registry": cluster, "more": place.entry("default"), **LIMITS}
        async with running(tmp_path / "fra", **chosen) as fra:
            await fra.drained()
            image = await fra.create_active(BLOB, visibility="public", user="root")
            await ams.seen(image, status="active")
            await fra.drained()
        before = await place.names()
        assert await ams.data(image) == BLOB
        async with cluster.client() as client:
            await client.delete_image(image["id"])
        await until(lambda: ams.gateway.blobs.cache._files == {}, "the cached copy to go")
        assert await place.names() == before
        async with running(tmp_path / "fra", **chosen):
            await place.empty()


# Lost data.


async def checked(zone: Zone, image: dict[str, Any]) -> str:
    """The status of the image's data here after a check of the remote stores."""
    await zone.gateway.copies.lost_data.check_remote()
    (location,) = zone.known(image)["locations"]
    return str(location["status"])


async def test_an_image_whose_data_a_store_lost_is_reported_until_they_are_back(
    cluster: Registry, client: Client, place: Place, tmp_path: Path
) -> None:
    async with running(tmp_path, registry=cluster, more=place.entry("default"), **LIMITS) as zone:
        await zone.drained()
        gone, stays = await zone.create_active(b"gone"), await zone.create_active(BLOB)
        await zone.drained()
        (location,) = zone.known(gone)["locations"]
        store = zone.gateway.blobs.own_stores.get("default")
        await store.delete(location["key"])
        assert (await checked(zone, gone), await checked(zone, stays)) == ("pending", "active")
        assert [image["uuid"] for image in (await client.list_images(lost=True))["images"]] == [gone["id"]]
        assert (await zone.get("/zonegw/v1/status"))["images_lacking_data"] == 1
        await store.write(location["key"], pieces(b"gone"))
        assert await checked(zone, gone) == "active"
        assert await zone.data(gone) == b"gone"
        assert (await zone.get("/zonegw/v1/status"))["images_lacking_data"] == 0


async def test_no_image_is_lost_while_a_store_is_away_or_its_container_is_a_wrong_one(
    cluster: Registry, place: Place, tmp_path: Path
) -> None:
    async with running(tmp_path, registry=cluster, more=place.entry("default"), **LIMITS) as zone:
        await zone.drained()
        image = await zone.create_active(b"x")
        await zone.drained()
        with place.away():
            assert await checked(zone, image) == "active"
    other = dataclasses.replace(place, container=f"{place.container}-other")
    await place.server.ask("PUT", other.container)
    async with running(tmp_path, registry=cluster, more=other.entry("default"), **LIMITS) as zone:
        await zone.drained()
        assert await checked(zone, image) == "active"
        assert "right container" in (await zone.get("/zonegw/v1/status"))["errors"]["data"]
