"""A directory that refuses image data shows in the status and the metrics until it works again."""

import errno
import os
from pathlib import Path

import pytest

from tests.harness.gateway import FORMATS, running, seed_block, until
from tests.harness.stores.streams import pieces
from zonegw.errors import DataUnavailable
from zonegw.stores import checks
from zonegw.stores.filesystem import FilesystemStore
from zonegw.stores.interface import mint_key

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("call", "number"), [("open", errno.EROFS), ("open", errno.EACCES), ("fsync", errno.EIO)])
async def test_a_store_that_refuses_writes_is_reported_until_it_works(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, call: str, number: int
) -> None:
    def fail(*_arguments: object) -> None:
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(checks, "FAILING_EVERY_S", 0.01)
    seed_block(tmp_path, 1, 100)
    async with running(tmp_path) as zone:
        status = zone.gateway.status
        await zone.create_active(b"before")
        image = await zone.create(**FORMATS)
        with monkeypatch.context() as broken:
            broken.setattr(os, call, fail)
            assert await zone.status("PUT", image["file"], data=b"data") == 503
            await until(lambda: "store default" in status.figures()["errors"], "the error")
            assert os.strerror(number) in status.document()["errors"]["store default"]
            assert await zone.status("GET", "/healthcheck") == 200
        await until(lambda: "store default" not in status.figures()["errors"], "the error to clear without an upload")
        await zone.create_active(b"after")


async def test_a_write_during_which_the_store_became_read_only_can_be_repeated_after_a_check(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_arguments: object) -> None:
        raise OSError(errno.EROFS, os.strerror(errno.EROFS))

    store = FilesystemStore(tmp_path, max_bytes=1000, disk_reserve_bytes=0, chunk_bytes=1000)
    key = mint_key()
    with monkeypatch.context() as read_only:
        read_only.setattr(os, "rename", refuse)
        read_only.setattr(os, "unlink", refuse)
        with pytest.raises(DataUnavailable):
            await store.write(key, pieces(b"data"))
        with pytest.raises(DataUnavailable):
            await store.delete(key)
    await store.check()
    assert (await store.write(key, pieces(b"data"))).size == 4
    await store.close()
