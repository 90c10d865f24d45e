"""Two zones that retain deleted images. As a script, it writes them into a directory.

It then runs with the product and the test harness of the release on PYTHONPATH, from 0.3.0 on.

registry      the store of a peer with the rule `backups` (a week of retention in ams), and a drill of each server
fra           a single gateway, with the backups `day 1` of the server db and `day 3` of web
ams           a single gateway with `day 1`. It retains `day 0` of db, `day 2` as the last copy of web, and its own
              image `trashed` for a day. It has stopped during a sweep: packs are due, and a deleted manifest waits
servers.json  the registry's report by server
"""

import asyncio
import hashlib
import json
import shutil
import sys
import time
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

from tests.formats.zones import DEDUPLICATING, KEEP_S, disk, replicated
from tests.harness.cli.in_process import command
from tests.harness.dedup.backups import swept
from tests.harness.gateway import Zone, running
from tests.harness.registry import registry, until
from tests.harness.state_life import uuid_of
from zonegw.servers.model.description import Description, Flavor, Network, properties_of

DELAY_S = 24 * 3600
TRASHED = b"the data of trashed"
PURGED = [hashlib.shake_128(name).digest(5000) for name in (b"due", b"deleted")]
# Whether each deleted image in ams is a last copy.
RETAINED = {"day 0": False, "day 2": True, "trashed": False}
DESCRIPTION = Description(
    Flavor("small", 2, 512, 1, 3), project="demo", networks=[Network("private", True, ["10.0.0.5"])],
    floating=["192.0.2.5"], groups=["default"], key="key", metadata={"role": "é" * 50}, tags=["nightly"],
    volumes=[uuid_of("volume")], stopped=True, config_drive=True, left_out=["metadata password"],
)  # fmt: skip


async def back_up(zone: Zone, server: str, day: int) -> dict[str, Any]:
    properties = properties_of(uuid_of(server), server, DESCRIPTION, time.time()) | {"instance_uuid": uuid_of(server)}
    return await zone.create_active(disk(day), name=f"day {day}", image_type="backup", **properties)


async def in_ams(directory: Path, *arguments: str) -> Any:
    """The result of `zonegw data`."""
    return await command(*arguments, "--config", directory / "ams/zonegw.toml")


async def deleted(directory: Path) -> dict[str, Any]:
    return {row["name"]: row for row in (await in_ams(directory, "deleted", "list"))["images"]}


async def retains(directory: Path, wanted: dict[str, bool]) -> bool:
    return {name: row["is_last"] for name, row in (await deleted(directory)).items()} == wanted


async def interrupt_sweep(directory: Path, ams: Zone) -> None:
    is_halted = asyncio.Event()

    async def halt(_: object) -> None:
        is_halted.set()
        await asyncio.Future()

    async def is_collected() -> bool:
        return not ams.gateway.store.committed().count("garbage")

    images = [await ams.create_active(data) for data in PURGED]
    await swept(ams.gateway, 1 + len(RETAINED) + len(PURGED))
    with mock.patch("zonegw.blobs.dedup.sweep.Sweep.free_due", halt):
        for image in images:
            assert await ams.status("DELETE", image["self"]) == 204
            await ams.drained()
            await in_ams(directory, "deleted", "purge", image["id"], "--yes")
            await until(is_collected)
            await is_halted.wait()


async def write(directory: Path) -> None:
    async with registry(directory) as cluster, cluster.client() as client:
        await client.raise_level()
        settings = f"{DEDUPLICATING}[deletion]\ndelay_h = {DELAY_S // 3600}\n"
        start_ams = partial(running, directory / "ams", registry=cluster, zone="ams", more=settings)
        async with running(directory / "fra", registry=cluster, more=DEDUPLICATING) as fra:
            async with start_ams() as ams:
                await ams.drained()
                rule = {"properties": {"image_type": "backup"}, "to_zones": ["ams"], "keep_s": KEEP_S}
                await client.set_rule("backups", rule)
                backups = []
                for day, server in enumerate(("db", "db", "web")):
                    backups.append(await back_up(fra, server, day))
                    await replicated(client, day + 1)
                await client.record_drill("ams", backups[1]["id"], "no output")
                await client.record_drill("ams", backups[2]["id"], None)
            await back_up(fra, "web", 3)
            for day in (0, 2):
                assert await fra.status("DELETE", backups[day]["self"]) == 204
            await fra.drained()
            await swept(fra.gateway, 2)
        async with start_ams() as ams:
            assert await ams.status("DELETE", (await ams.create_active(TRASHED, name="trashed"))["self"]) == 204
            await until(partial(retains, directory, RETAINED))
            await interrupt_sweep(directory, ams)
            (directory / "servers.json").write_text(json.dumps((await client.servers())["servers"], indent=1))
    (directory / "cluster/a/store").rename(directory / "registry")
    shutil.rmtree(directory / "cluster")


if __name__ == "__main__":
    asyncio.run(write(Path(sys.argv[1])))
