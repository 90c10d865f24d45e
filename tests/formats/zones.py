"""Two zones with backups of a server. As a script, it writes them into a directory, and prints their metrics.

It then runs with the product and the test harness of the release on PYTHONPATH, from 0.2.0 on.

registry   the store of a peer with the rule `backups`, which keeps copies in ams for a week after their delete
fra/a      a gateway of a group that a second one has left: it deduplicates, and borrows a file in the store `glance`
ams        a single gateway that deduplicates too, with the copies; it keeps that of day 0, which is deleted
"""

import asyncio
import hashlib
import shutil
import sys
from pathlib import Path

from tests.harness.gateway import FORMATS, running, until
from tests.harness.group import group
from tests.harness.registry import registry
from tests.harness.registry import until as until_registry
from tests.harness.uploads import ALICE
from zonegw.blobs.dedup import packs

DEDUPLICATING = '[[stores]]\nname = "default"\ntype = "filesystem"\ndirectory = "images"\ndeduplicate = true\n'
OF_FRA = DEDUPLICATING + '[[stores]]\nname = "glance"\ntype = "filesystem"\ndirectory = "../glance"\nshared = true\n'
KEEP_S = 7 * 24 * 3600
DAYS = 3
BORROWED = b"the data of Glance"


def disk(day):
    """Each day replaces its beginning. The rest is stored as a hole, compressed, and as it is."""
    text = b"".join(b"line %d\n" % number for number in range(4000))
    return hashlib.shake_128(b"%d" % day).digest(30_000) + bytes(200_000) + text + hashlib.shake_128().digest(60_000)


async def back_up(zone, day):
    return await zone.create_active(disk(day), name=f"day {day}", image_type="backup", instance_uuid="server")


async def replicated(client, images):
    async def is_so():
        sums = (await client.rules())["rules"]["backups"]
        return (sums["images"], sums["missing"]) == (images, 0)

    await until_registry(is_so)


async def write(directory):
    packs._DEAD_PART = 0.3  # day 0 leaves just under a third of its pack dead
    (directory / "fra/glance").mkdir(parents=True)
    async with (
        registry(directory) as cluster,
        cluster.client() as client,
        running(directory / "ams", registry=cluster, zone="ams", more=DEDUPLICATING) as ams,
        group(directory / "fra", "ab", registry=cluster, more=OF_FRA) as fra,
    ):
        leader = getattr(role := fra.gateway("a").roles.current, "core", role)
        await ams.drained()
        await client.raise_level()
        await until(lambda: all(fra.gateway(name).stores.deduplicates("default") for name in "ab"), "known releases")
        await client.set_rule(
            "backups", {"properties": {"image_type": "backup"}, "to_zones": ["ams"], "keep_s": KEEP_S}
        )
        backups = []
        for day in range(DAYS):
            backups.append(await back_up(fra["b"], day))
            await replicated(client, day + 1)
        image = await fra["a"].create(name="borrowed", **FORMATS)
        (directory / "fra/glance" / image["id"]).write_bytes(BORROWED)
        await leader.image_data.adopt(ALICE, image["id"], "glance", image["id"], is_borrowed=True)
        await ams.seen(image, status="active")
        assert await fra["a"].status("DELETE", backups[0]["self"]) == 204
        await until(lambda: list(ams.gateway.trash.all(ams.gateway.store.read())), "the kept copy")
        await until(lambda: len([*directory.glob("fra/?/images/??/*.1.pack")]) == 2, "a pack's second generation")
        async with cluster.http() as peer, peer.session.get(f"{peer.url}/metrics") as answer:
            print(await answer.text())
        for zone in (ams, fra["a"]):
            async with zone.ask("GET", "/metrics", user="root") as answer:
                print(await answer.text())
        await fra.command("a", "peer", "remove", "b")
        fra.running.pop("b")
    (directory / "cluster/a/store").rename(directory / "registry")
    for unused in ("cluster", "fra/b"):
        shutil.rmtree(directory / unused)


if __name__ == "__main__":
    asyncio.run(write(Path(sys.argv[1])))
