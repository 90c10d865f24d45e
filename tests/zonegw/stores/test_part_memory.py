"""Uploads to S3 share a bounded amount of memory."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.harness.gateway import FORMATS, OCTETS, running, until
from tests.zonegw.stores.test_contract import pieces
from zonegw.config.limits import MIB, Limits
from zonegw.errors import BadRequest
from zonegw.stores.interface import Digests, Stored
from zonegw.stores.part_memory import PartMemory
from zonegw.stores.s3 import S3Store

S3 = """
[[stores]]
name = "s3"
type = "s3"
endpoint = "http://127.0.0.1:1"
bucket = "b"
access_key = "k"
secret_key_file = "secret"
"""
UPLOAD_BYTES = 48 * MIB


async def test_slow_uploads_of_one_project_take_only_its_share_of_the_memory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    begun: list[str] = []
    go_on = asyncio.Event()

    async def write(store: S3Store, key: str, body: AsyncIterator[bytes], size: int | None = None) -> Stored:
        begun.append(key)
        digests = Digests()
        async for piece in body:
            digests.add(piece)
        return digests.stored(key, store.name)

    async def dripping() -> AsyncIterator[bytes]:
        yield b"x"
        await go_on.wait()

    (tmp_path / "secret").write_text("s")
    monkeypatch.setattr(S3Store, "write", write)
    async with running(tmp_path, more=S3, s3_memory_max_bytes=4 * UPLOAD_BYTES, store_idle_max_s=0.2) as zone:

        async def upload(user: str, body: AsyncIterator[bytes]) -> int:
            image = await zone.create(user=user, **FORMATS)
            return await zone.status("PUT", f"{image['self']}/file", data=body, headers=OCTETS, user=user)

        slow = [asyncio.create_task(upload("alice", dripping())) for _ in range(2)]
        await until(lambda: len(begun) == 2, "both uploads to begin")
        assert await upload("alice", pieces(b"x")) == 503
        assert await upload("bob", pieces(b"x")) == 204
        go_on.set()
        assert await asyncio.gather(*slow) == [204, 204]
        assert await upload("alice", pieces(b"x")) == 204


@pytest.mark.parametrize(("total_bytes", "most"), [(1, 1), (3 * UPLOAD_BYTES, 3)])
async def test_uploads_wait_for_memory_and_all_get_it_also_after_failures(total_bytes: int, most: int) -> None:
    memory = PartMemory(Limits(s3_memory_max_bytes=total_bytes))
    holding: set[int] = set()
    seen: list[int] = []

    async def upload(number: int) -> None:
        async with memory.reserved(f"project {number % 5}", pieces(b""), None):
            holding.add(number)
            await asyncio.sleep(0)
            seen.append(len(holding))
            holding.remove(number)
            raise BadRequest("the client is gone")

    await asyncio.gather(*map(upload, range(20)), return_exceptions=True)
    assert (len(seen), max(seen)) == (20, most)


async def test_a_small_upload_takes_what_it_announces_and_can_not_send_more() -> None:
    memory = PartMemory(Limits(s3_memory_max_bytes=UPLOAD_BYTES))
    async with memory.reserved("p", pieces(b"x"), 1) as right, memory.reserved("p", pieces(b"xx"), 1) as wrong:
        assert [piece async for piece in right] == [b"x"]
        with pytest.raises(BadRequest, match="Size mismatch"):
            await anext(wrong)
