"""The contract of data stores, with files, a real Swift, the same Swift as S3, SeaweedFS, and Ceph's RBD and RGW."""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.harness.sizes import MIB
from tests.harness.stores.kinds import (
    LARGE,
    REMOTE,
    SMALL,
    Kind,
    for_kinds,
    kind,
    store,
    store_of,
)
from tests.harness.stores.streams import broken, pieces, read
from zonegw.blobs.data import Data
from zonegw.config.limits import Limits
from zonegw.errors import BadRequest, BodyTooLarge, DataUnavailable, NotFound
from zonegw.stores.checksums import BLOCK_BYTES, Corrupt, read_blocks
from zonegw.stores.interface import DataStore, mint_key
from zonegw.stores.opening import open_data_store

__all__ = ["kind", "store"]  # fixtures

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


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


@for_kinds("filesystem", "rbd", *REMOTE)
async def test_a_store_verifies_its_reads_or_returns_checksums_that_reveal_a_changed_bit(
    store: DataStore, kind: Kind
) -> None:
    key = mint_key()
    data = LARGE[: 3 * BLOCK_BYTES + 7]
    checksums = (await store.write(key, pieces(data))).checksums
    stored = Data.in_store(store, key, len(data))
    assert (stored.is_verified, checksums is None) == (kind.kind == "rbd",) * 2
    if checksums is None:
        return

    async def read_verified(start: int, end: int) -> bytes:
        body = read_blocks(stored.read, len(data), lambda _block: asyncio.sleep(0, checksums), start, end, MIB)
        return b"".join([piece async for piece in body])

    assert await read_verified(0, len(data)) == data
    await store.write(key, pieces(bytes([data[0] ^ 1]) + data[1:]))
    assert await read_verified(BLOCK_BYTES + 1, len(data) - 1) == data[BLOCK_BYTES + 1 : -1]
    with pytest.raises(Corrupt):
        await read_verified(1, 2)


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


@for_kinds("filesystem", "rbd", *REMOTE)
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


@for_kinds(*REMOTE)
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
