"""The contract of data stores, with files, a real Swift, the same Swift as S3, SeaweedFS, and Ceph's RBD and RGW."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import json
import os
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from chaos.cluster.ceph import Ceph
from tests.zonegw.stores.link import Link, linked
from tests.zonegw.stores.s3_servers import S3Server
from tests.zonegw.stores.swift_server import ACCOUNT, USER, Swift
from zonegw.config.limits import Limits
from zonegw.config.stores import FilesystemConfig, RbdConfig, S3Config, StoreConfig, SwiftConfig
from zonegw.errors import BadRequest, BodyTooLarge, DataUnavailable, NotFound
from zonegw.stores.interface import DataStore, mint_key
from zonegw.stores.opening import open_data_store

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]
MIB = 1 << 20
# Small parts, so that a large object has several; S3 needs at least 5 MiB.
LIMITS = Limits(
    swift_segment_bytes=4 * MIB, s3_part_bytes=5 * MIB, data_chunk_bytes=MIB, store_retry_delay_s=0.001,
    fetch_attempts_max=2, store_probe_max_s=60,
)  # fmt: skip
LARGE = os.urandom(11 * MIB + 7)
SMALL = b"an image"


async def pieces(data: bytes, size: int = 300_000) -> AsyncIterator[bytes]:
    for start in range(0, len(data), size):
        yield data[start : start + size]


async def broken(data: bytes) -> AsyncIterator[bytes]:
    async for piece in pieces(data):
        yield piece
    raise BadRequest("the client is gone")


async def read(store: DataStore, key: str, start: int, end: int) -> bytes:
    return b"".join([piece async for piece in store.read(key, start, end)])


def objects_by_image(ceph, pool):
    """The RADOS objects, each after the name of its image if it has one."""
    rows = json.loads(ceph.rbd("ls", "-l", "--format=json", pool))
    images = {row[part]: row["image"] for row in rows for part in ("id", "image")}
    return [f"{images.get(name.split('.')[1])}/{name}" for name in ceph.objects(pool)]


@dataclass
class Kind:
    """One kind of store, with access to its raw content."""

    kind: str
    directory: Path
    server: Swift | S3Server | Ceph | None
    container: str
    link: Link | None = None

    def config(self, **options: object) -> StoreConfig:
        if self.server is None:
            return FilesystemConfig(name="s", directory=self.directory)
        if self.kind == "rbd":
            return RbdConfig(name="s", pool=self.container, user=self.container, ceph_conf=self.server.conf)
        url = self.link.url
        if self.kind == "swift":
            login = {"auth_url": f"{url}/auth/v1.0", "url": f"{url}/v1/AUTH_{ACCOUNT}", "user": f"{ACCOUNT}:{USER}"}
            values = (
                {"container": self.container, "password_file": self.server.key_file, "auth": "v1"} | login | options
            )
            return SwiftConfig(name="s", **values)  # type: ignore[arg-type]
        keys = {"access_key": f"{ACCOUNT}:{USER}", "secret_key_file": self.server.key_file}
        values = {"endpoint": url, "bucket": self.container} | keys | options
        return S3Config(name="s", **values)  # type: ignore[arg-type]

    async def everything(self) -> list[str]:
        """Everything in the store, including what is not readable under a key."""
        if self.server is None:
            return [path.name for path in self.directory.rglob("*") if path.is_file()]
        if self.kind == "rbd":
            return objects_by_image(self.server, self.container)
        if isinstance(self.server, S3Server):
            return await self.server.names(self.container)
        beside = f"{self.container}_segments" if self.kind == "swift" else f"{self.container}+segments"
        return await self.server.names(self.container) + await self.server.names(beside)


REMOTE = ["swift", "s3", "seaweed", "rgw"]
DISTURBED = ["swift slow", "swift throttling", "seaweed slow", "seaweed throttling"]
BEFORE_A_RELEASE = {"s3", *DISTURBED}
NEEDS = {"rbd": "ceph", "rgw": "ceph", "seaweed": "weed", "swift": "openstack", "s3": "openstack"}


def case(name, *more):
    """Parameters that begin with a kind of store."""
    need = NEEDS.get(name.split()[0])
    marks = [pytest.mark.needs(need)] if need else []
    return pytest.param(name, *more, marks=[*marks, pytest.mark.release] if name in BEFORE_A_RELEASE else marks)


def at(*kinds):
    return pytest.mark.parametrize("kind", [*map(case, kinds)], indirect=True)


@pytest.fixture(params=[*map(case, ["filesystem", "rbd", *REMOTE, *DISTURBED])])
async def kind(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Kind]:
    name, _, how = request.param.partition(" ")
    if name == "filesystem":
        yield Kind(name, tmp_path / "data", None, "")
        return
    if name == "rbd":
        ceph = request.getfixturevalue("ceph")
        yield Kind(name, tmp_path, ceph, ceph.new_pool())
        return
    server = request.getfixturevalue("swift_server" if name == "s3" else f"{name}_server")
    container = f"images-{mint_key()}"
    if name != "swift":
        await server.ask("PUT", container)
    async with linked(server.url) as link:
        if how == "slow":
            link.bytes_per_s = 40 * MIB
        elif how == "throttling":
            link.throttle(498 if name == "swift" else 503)
        yield Kind(name, tmp_path, server, container, link)


@contextlib.asynccontextmanager
async def store_of(kind: Kind, limits: Limits = LIMITS, **options: object) -> AsyncIterator[DataStore]:
    store = open_data_store(kind.config(**options), limits)
    try:
        yield store
    finally:
        await store.close()


@pytest.fixture
async def store(kind: Kind) -> AsyncIterator[DataStore]:
    async with store_of(kind) as store:
        yield store


@pytest.mark.parametrize("data", [b"", SMALL, LARGE], ids=["empty", "small", "large"])
@pytest.mark.parametrize("announced", [True, False])
async def test_written_data_can_be_read_whole_and_in_ranges_and_have_correct_digests(
    store: DataStore, data: bytes, announced: bool
) -> None:
    key = mint_key()
    stored = await store.write(key, pieces(data), len(data) if announced else None)
    assert (stored.key, stored.size, stored.store) == (key, len(data), "s")
    assert stored.md5 == hashlib.md5(data).hexdigest()
    assert stored.sha512 == hashlib.sha512(data).hexdigest()
    assert await store.size(key) == len(data)
    last = len(data)
    for start, end in ((0, last), (min(1, last), last), (last // 2, min(last // 2 + 1, last)), (last, last)):
        assert await read(store, key, start, end) == data[start:end]


@pytest.mark.parametrize("size", [len(LARGE), None])
async def test_an_interrupted_upload_is_unreadable_and_delete_removes_its_remains(
    store: DataStore, kind: Kind, size: int | None
) -> None:
    key = mint_key()
    with pytest.raises(BadRequest, match="the client is gone"):
        await store.write(key, broken(LARGE[: 10 * MIB]), size)
    assert await store.size(key) is None
    with pytest.raises(NotFound):
        await read(store, key, 0, 1)
    await store.delete(key)
    assert await kind.everything() == []


async def test_delete_removes_the_remains_of_a_cancelled_upload(store: DataStore, kind: Kind) -> None:
    begun = asyncio.Event()

    async def body() -> AsyncIterator[bytes]:
        async for piece in pieces(LARGE):
            yield piece
        begun.set()
        await asyncio.Event().wait()

    key = mint_key()
    writing = asyncio.create_task(store.write(key, body()))
    await begun.wait()
    writing.cancel()
    with pytest.raises(asyncio.CancelledError):
        await writing
    assert await store.size(key) is None
    await store.delete(key)
    assert await kind.everything() == []


async def test_delete_removes_exactly_one_object_and_can_be_repeated(store: DataStore, kind: Kind) -> None:
    first, second = mint_key(), mint_key()
    for key in (first, second):
        await store.write(key, pieces(LARGE))
    before = await kind.everything()
    for _ in range(2):
        await store.delete(first)
    assert await store.size(first) is None
    assert await read(store, second, 0, len(LARGE)) == LARGE
    assert sorted(await kind.everything()) == sorted(name for name in before if not name.startswith(first))
    await store.delete(second)
    assert await kind.everything() == []


async def test_reading_a_missing_key_raises_not_found(store: DataStore) -> None:
    await store.write(mint_key(), pieces(SMALL))
    key = mint_key()
    assert await store.size(key) is None
    with pytest.raises(NotFound):
        await read(store, key, 0, 1)
    await store.delete(key)


@at("filesystem", "rbd", *REMOTE)
async def test_a_store_reports_that_it_is_reachable_and_its_properties(store: DataStore) -> None:
    assert await store.reachable()
    assert await store.properties()


async def test_data_can_be_read_and_deleted_after_a_restart(kind: Kind) -> None:
    key = mint_key()
    async with store_of(kind) as store:
        await store.write(key, pieces(LARGE))
    async with store_of(kind) as store:
        assert await read(store, key, 0, len(LARGE)) == LARGE
        await store.delete(key)
        assert await store.size(key) is None


@at(*REMOTE)
class TestElsewhere:
    """Stores behind a network connection."""

    async def test_wrong_credentials_are_reported_with_the_stores_name(self, kind: Kind, tmp_path: Path) -> None:
        wrong = tmp_path / "wrong"
        wrong.write_text("wrong")
        options = {"password_file": wrong} if kind.kind == "swift" else {"secret_key_file": wrong}
        async with store_of(kind, **options) as store:
            with pytest.raises(DataUnavailable, match="store s denies access"):
                await store.write(mint_key(), pieces(SMALL), len(SMALL))
            assert not await store.reachable()

    async def test_corrected_credentials_work_without_a_restart(self, kind: Kind, tmp_path: Path) -> None:
        file = tmp_path / "secret"
        file.write_text("wrong")
        options = {"password_file": file} if kind.kind == "swift" else {"secret_key_file": file}
        async with store_of(kind, **options) as store:
            with pytest.raises(DataUnavailable):
                await store.size(mint_key())
            assert kind.server is not None
            file.write_text(f"{kind.server.key_file.read_text()}\n")
            await store.write(mint_key(), pieces(SMALL), len(SMALL))

    async def test_an_unreachable_store_is_reported_by_name_and_works_again_when_it_is_back(self, kind: Kind) -> None:
        assert kind.server is not None
        async with store_of(kind) as store:
            key = mint_key()
            await store.write(key, pieces(SMALL), len(SMALL))
            kind.link.fault = lambda line: "cut"
            try:
                for attempt in (
                    store.write(mint_key(), pieces(SMALL), len(SMALL)), store.write(mint_key(), pieces(LARGE)),
                    read(store, key, 0, 1), store.size(key), store.delete(key),
                ):  # fmt: skip
                    with pytest.raises(DataUnavailable, match="store s"):
                        await attempt
                assert not await store.reachable()
            finally:
                kind.link.fault = lambda line: None
            assert await read(store, key, 0, len(SMALL)) == SMALL

    async def test_an_image_with_too_many_parts_is_refused(self, kind: Kind) -> None:
        few = Limits(swift_segment_bytes=MIB, swift_segments_max=2, s3_part_bytes=5 * MIB, s3_parts_max=1)
        store = open_data_store(kind.config(), few)
        key = mint_key()
        with pytest.raises(BodyTooLarge, match="limits"):
            await store.write(key, pieces(LARGE))
        await store.delete(key)
        await store.close()
        assert await kind.everything() == []
