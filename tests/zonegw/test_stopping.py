"""A gateway stops within `shutdown_grace_s`, whatever its clients and workers do, and lets short work finish."""

import asyncio
import contextlib
import time

import aiohttp
import pytest

from raftreg.service.workers import Worker
from tests.harness.gateway import FORMATS, WAIT_S, Zone, plain_tokens, running, seed, settings
from tests.harness.group import group
from tests.harness.uploads import HeldUpload
from zonegw.gateway.service import Service
from zonegw.main import Gateway

pytestmark = pytest.mark.slow

GRACE_S = 3.0
LARGE = b"x" * (32 << 20)  # more than the buffers of a connection hold


@contextlib.asynccontextmanager
async def started(directory, kind, grace_s):
    """Yield the zone of a gateway that the block may stop, the runner of its role, and the function that stops it."""
    if kind == "group":
        async with group(directory, "a", rules="drain_max_s = 0.01", shutdown_grace_s=grace_s) as zone:
            yield zone["a"], zone.gateway("a").roles.current.background, lambda: zone.stop("a")
        return
    configuration = settings(directory, shutdown_grace_s=grace_s)
    seed(configuration)
    async with contextlib.AsyncExitStack() as stack, aiohttp.ClientSession() as http:
        gateway = await stack.enter_async_context(Gateway(configuration))
        yield Zone(gateway, http, plain_tokens(directory)), gateway.background, stack.aclose


async def clean_up_for_ever():
    try:
        await asyncio.Event().wait()
    finally:
        await asyncio.Event().wait()


@pytest.mark.parametrize("kind", ["single", "group"])
async def test_stalled_transfers_and_workers_share_one_grace_period(tmp_path, monkeypatch, kind):
    async with started(tmp_path, kind, GRACE_S) as (zone, background, stop):
        image = await zone.create_active(LARGE, **FORMATS)
        upload = await HeldUpload.begun(zone, LARGE)
        background.start({"stubborn": Worker(clean_up_for_ever)})
        close = zone.gateway._close
        closing_at = []

        async def note_and_close():
            closing_at.append(time.monotonic())
            await close()

        monkeypatch.setattr(zone.gateway, "_close", note_and_close)
        async with zone.ask("GET", image["file"]):  # its body is never read
            began = time.monotonic()
            async with asyncio.timeout(WAIT_S):
                await stop()
        # Each of the three would take a whole period by itself.
        assert 0.9 * GRACE_S < closing_at[0] - began < 2 * GRACE_S
        with contextlib.suppress(aiohttp.ClientError):
            assert await upload.finish() != 204


async def test_an_upload_that_ends_in_time_is_stored(tmp_path):
    async with started(tmp_path, "single", 3600) as (zone, _, stop):
        upload = await HeldUpload.begun(zone, b"bytes" * 1000)
        stopping = asyncio.create_task(stop())
        await asyncio.sleep(0.2)
        assert await upload.finish() == 204
        async with asyncio.timeout(WAIT_S):
            await stopping
    async with running(tmp_path) as zone:
        assert await zone.data(upload.image) == upload.data


@pytest.mark.parametrize("failing", ["_listen", "_start_work", "_finish_requests", "_stop_work"])
async def test_an_error_in_one_step_skips_no_later_step_of_the_stop(failing):
    done = []

    def step(name):
        async def run(_service, *_arguments):
            done.append(name)
            if name == failing:
                raise OSError(name)

        return run

    names = ["_listen", "_start_work", "_finish_requests", "_stop_work", "_close"]
    service = type("Recording", (Service,), {name: step(name) for name in names})(GRACE_S)
    with pytest.raises(OSError, match=failing):
        async with service:
            pass
    assert done[-3:] == names[-3:]
