"""A data store whose file system hangs, like NFS without its server: only requests that need it fail."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from tests.harness.gateway import FORMATS, WAIT_S, plain_tokens, running, settings, until
from tests.harness.images_api.uploads import put_in_store
from tests.harness.registry import Registry
from tests.harness.stores.data_files import data_files
from tests.harness.stores.entries import named_entry
from tests.harness.stores.hanging_disk import CALLS, hanging
from zonegw.config.limits import Limits
from zonegw.errors import DataUnavailable
from zonegw.stores.disk import Disk, File

BLOB = os.urandom(100_000)
STORES = named_entry("default") + named_entry("other")
LIMITS: dict[str, Any] = {"file_threads_max": 4, "far_garbage_retry_s": 0.1, "upload_wait_max_s": 0.1}


@pytest.mark.slow
async def test_a_store_that_hangs_fails_only_its_own_requests_and_loses_nothing(
    cluster: Registry, tmp_path: Path
) -> None:
    directory = tmp_path / "fra" / "default"
    async with running(tmp_path / "fra", registry=cluster, more=STORES, **LIMITS) as zone:
        gateway = zone.gateway
        image, doomed = await zone.create_active(BLOB), await zone.create_active(BLOB)
        new, elsewhere = await zone.create(**FORMATS), await zone.create(**FORMATS)
        await zone.drained()
        with hanging(gateway.blobs.own_stores.local, *CALLS) as stuck:
            downloads = [zone.status("GET", f"{image['self']}/file") for _ in range(40)]
            assert set(await asyncio.gather(*downloads, put_in_store(zone, new, BLOB, "fra"))) == {503}
            assert await put_in_store(zone, elsewhere, BLOB, "fra.other") == 204
            assert await zone.data(elsewhere) == BLOB
            assert await zone.status("DELETE", doomed["self"]) == 204
            assert await zone.status("GET", "/v2/info/stores") == 200
            assert "data store default does not respond" in (await zone.get("/zonegw/v1/status"))["errors"]["data"]
            await gateway.copies.lost_data.check()
            assert (gateway.copies.lost_data.count, zone.known(image)["locations"][0]["status"]) == (0, "active")
            with pytest.raises(DataUnavailable):
                await gateway.blobs.orphans.find()
            assert len(stuck) <= LIMITS["file_threads_max"] + 1  # and the one that measures the free space
        await until(lambda: gateway.copies.lost_data.problem.text is None, "the store to be back")
        await until(lambda: len(data_files(directory)) == 1, "the data of the deleted image to go")
        assert await put_in_store(zone, new, BLOB, "fra") == 204
        assert [await zone.data(image), await zone.data(new)] == [BLOB, BLOB]
        assert gateway.blobs.own_stores.local.used_bytes == 2 * len(BLOB)


@pytest.mark.slow
@pytest.mark.parametrize("call", ["statvfs", "open", "writev", "fsync", "close", "rename"])
async def test_an_upload_that_hangs_at_any_step_gets_503_and_leaves_nothing(tmp_path: Path, call: str) -> None:
    async with running(tmp_path, more=STORES, **LIMITS) as zone:
        image, store = await zone.create(**FORMATS), zone.gateway.blobs.own_stores.local
        with hanging(store, call):
            assert await put_in_store(zone, image, BLOB, "fra") == 503
        await until(lambda: not store.disk.describe_problem() and not store._discarding, "the store to be back")
        assert (data_files(store.directory), store.used_bytes) == ([], 0)
        assert await put_in_store(zone, image, BLOB, "fra") == 204
        assert await zone.data(image) == BLOB


@pytest.mark.slow
@pytest.mark.parametrize("call", ["stat", "open", "fstat", "pread"])
async def test_a_download_that_hangs_at_any_step_ends_and_leaves_no_open_file(tmp_path: Path, call: str) -> None:
    def is_open() -> bool:
        return any(os.path.realpath(handle) == str(file) for handle in Path("/proc/self/fd").iterdir())

    async with running(tmp_path, more=STORES, **LIMITS) as zone:
        image = await zone.create_active(BLOB)
        (file,) = data_files(tmp_path / "default")
        with hanging(zone.gateway.blobs.own_stores.local, call):
            assert await zone.status("GET", f"{image['self']}/file") == 503
        await until(lambda: not zone.gateway.copies.lost_data.problem.text and not is_open(), "the file to be closed")
        assert await zone.data(image) == BLOB


@pytest.mark.slow
async def test_a_large_download_waits_only_once_for_a_file_that_hangs(tmp_path: Path) -> None:
    data = BLOB * (1 + (1 << 20) // len(BLOB))
    async with running(tmp_path, more=STORES, **LIMITS) as zone:
        image = await zone.create_active(data)
        with hanging(zone.gateway.blobs.own_stores.local, "pread") as blocked:
            assert await zone.status("GET", image["file"]) == 503
            assert blocked == ["pread"]
        await until(lambda: not zone.gateway.blobs.own_stores.local.disk.hanging_files, "the call to return")
        assert await zone.data(image) == data


@pytest.mark.release
async def test_a_gateway_whose_store_hangs_ends_at_sigterm(tmp_path: Path) -> None:
    """Opening a FIFO without a writer blocks. Its size is that of the empty image."""
    async with running(tmp_path, more=STORES) as zone:
        image = await zone.create_active(b"")
    (file,) = data_files(tmp_path / "default")
    file.unlink()
    os.mkfifo(file)
    settings(tmp_path, more=STORES, file_call_max_s=1)
    code = "import sys; from zonegw.cli.main import main; sys.exit(main(sys.argv[1:]))"
    command = [sys.executable, "-c", code, "serve", "--config", str(tmp_path / "zonegw.toml")]
    process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
    try:
        async with asyncio.timeout(WAIT_S), aiohttp.ClientSession() as http:
            assert process.stdout is not None
            url = (await process.stdout.readline()).decode().split()[-1]
            token = {"X-Auth-Token": plain_tokens(tmp_path)["alice"]}
            async with http.get(f"{url}{image['self']}/file", headers=token) as answer:
                assert await answer.read() == b""  # no source is needed for that
            scrub = await asyncio.create_subprocess_exec(*command[:3], "data", "scrub", *command[4:])
            assert await scrub.wait() == 0
            errors: dict[str, str] = {}
            while "does not respond" not in errors.get("data", ""):
                await asyncio.sleep(0.1)
                async with http.get(f"{url}/zonegw/v1/status") as answer:
                    errors = (await answer.json())["errors"]
            process.send_signal(signal.SIGTERM)
            assert await process.wait() == 0
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()


@pytest.mark.parametrize("name", ["directory", "file/below"], ids=["at a read", "at the opening"])
async def test_a_file_that_can_not_be_read_is_unavailable_and_its_path_is_not_shown(tmp_path: Path, name: str) -> None:
    (tmp_path / "directory").mkdir()
    (tmp_path / "file").touch()
    with pytest.raises(DataUnavailable) as raised:
        await anext(File(tmp_path / name, Disk("store s", Limits())).read(0, 10, 10))
    assert str(tmp_path) not in raised.value.message
