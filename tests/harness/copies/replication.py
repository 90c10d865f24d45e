"""Backups that a rule replicates from fra to ams, and the reports on them."""

import contextlib
import random

import pytest

from tests.harness.gateway import PROMPT, running
from tests.harness.registry import until as until_registry
from tests.harness.state.replication import BACKUPS

QUICK = PROMPT | {"lost_data_retry_s": 1, "lost_remote_pause_s": 1e-3, "store_attempts_max": 1}


def disk(day, size=20_000):
    return random.Random(day).randbytes(size)


async def backup(zone, day, size=20_000, **more):
    fields = {"name": f"day {day}", "image_type": "backup", "instance_uuid": "server"}
    return await zone.create_active(disk(day, size), **fields | more)


async def reported(client, images, missing=0, rule="backups"):
    async def is_so():
        report = await client.rules()
        sums = report["rules"][rule]
        return not report["applying"] and (sums["images"], sums["missing"]) == (images, missing)

    await until_registry(is_so, 60)


def files(zone):
    return list(zone.gateway.config.data_dir.glob("data/??/*"))


@pytest.fixture
async def ams_with(tmp_path, cluster, client, fra):
    """Starts zone ams with these stores."""
    await client.register_zone("ams")
    await client.set_rule("backups", BACKUPS)

    @contextlib.asynccontextmanager
    async def started(stores, limits=QUICK):
        async with running(tmp_path / "ams", registry=cluster, zone="ams", more=stores, **limits) as ams:
            await ams.drained()
            await ams.gateway.sync.zones.refresh()
            yield ams

    return started


async def servers_are(client, *states, reason=""):
    """Wait until the report by server has these states, in the order of the servers' IDs."""
    seen = []

    async def is_so():
        seen[:] = sorted((await client.servers())["servers"], key=lambda one: one["server"])
        return tuple(one["state"] for one in seen) == states and any(reason in one["reason"] for one in seen)

    try:
        await until_registry(is_so, 60)
    except TimeoutError:
        pytest.fail(f"the report has {[(one['state'], one['reason']) for one in seen]}")


async def backed_up(client, fra):
    images = [await backup(fra, day) for day in range(2)]
    await reported(client, 2)
    await servers_are(client, "safe")
    return images


def errors(zone):
    return zone.gateway.status.document()["errors"]
