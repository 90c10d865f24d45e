"""Backups that a rule replicates from fra to ams, and the reports on them."""

import contextlib
import random

import pytest

from tests.harness.gateway import PROMPT, running
from tests.harness.registry import until as until_registry
from tests.harness.state.replication import BACKUPS

QUICK = PROMPT | {"lost_data_retry_s": 1, "lost_remote_pause_s": 1e-3, "store_attempts_max": 1}

# With this rule, a copy stays after its image's delete only while it is a last copy.
WITHOUT_RETENTION = BACKUPS | {"keep_s": 0}


def disk(day, size=20_000):
    """Return the data of this day's backup: random bytes that depend only on the arguments."""
    return random.Random(day).randbytes(size)


async def backup(zone, day, size=20_000, **more):
    """Upload this day's backup of a server, and return the image. `more` overrides its attributes."""
    fields = {"name": f"day {day}", "image_type": "backup", "instance_uuid": "server"}
    return await zone.create_active(disk(day, size), **fields | more)


async def reported(client, images, missing=0, rule="backups"):
    """Wait until the rules are applied, and the report on `rule` has these counts of `images` and `missing`."""

    async def has_counts():
        report = await client.rules()
        sums = report["rules"][rule]
        return not report["applying"] and (sums["images"], sums["missing"]) == (images, missing)

    await until_registry(has_counts, 60)


def files(zone):
    return list(zone.gateway.config.data_dir.glob("data/??/*"))


@pytest.fixture
async def ams_with(tmp_path, cluster, client, fra):
    """Set the rule BACKUPS, and return a context manager that runs the zone ams with the given `[[stores]]` entries."""
    await client.register_zone("ams", all_projects=True)
    await client.set_rule("backups", BACKUPS)

    @contextlib.asynccontextmanager
    async def started(stores, limits=QUICK):
        async with running(tmp_path / "ams", registry=cluster, zone="ams", more=stores, **limits) as ams:
            await ams.drained()
            await ams.gateway.sync.zones.refresh()
            yield ams

    return started


async def servers_are(client, *states, reason=""):
    """Wait until the servers, sorted by ID, have these states, and the reason of one contains `reason`."""
    seen = []

    async def have_states():
        seen[:] = sorted((await client.servers())["servers"], key=lambda server: server["server"])
        return tuple(server["state"] for server in seen) == states and any(
            reason in server["reason"] for server in seen
        )

    try:
        await until_registry(have_states, 60)
    except TimeoutError:
        pytest.fail(f"the report has {[(server['state'], server['reason']) for server in seen]}")


async def backed_up(client, fra):
    """Upload two backups in fra, wait until their server is reported as safe, and return the images."""
    images = [await backup(fra, day) for day in range(2)]
    await reported(client, 2)
    await servers_are(client, "safe")
    return images


def errors(zone):
    """Return the errors in the gateway's status."""
    return zone.gateway.status.document()["errors"]
