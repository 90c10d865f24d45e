"""Servers with several disks, with a real registry and real gateways."""

import time

import msgspec
import pytest

from raftreg.cli.connection import AT_RISK
from raftreg.model import recovery_points
from tests.harness.cli.in_process import raftreg
from tests.harness.copies.replication import disk, files
from tests.harness.copies.two_zones import site
from tests.harness.disks import disk_properties
from tests.harness.gateway import until
from tests.harness.sizes import MIB
from tests.harness.stores.entries import DEDUPLICATED

__all__ = ["site"]  # a fixture

pytestmark = pytest.mark.release
BEGAN_S = time.time() - 100


async def upload(zone, day, number, count=3, *, data=None, server="server", **more):
    properties = disk_properties(server, number, count, BEGAN_S + day, time.time())
    return await zone.create_active(data or disk(f"{day} {number}"), **properties | more)


async def remove(zone, images):
    assert {await zone.status("DELETE", image["self"]) for image in images} == {204}
    await zone.drained()


async def test_the_zone_is_lost_while_some_disks_are_copied_and_the_night_before_is_whole(site):
    monday = [await upload(site.fra, 0, number, server_quiesced="true") for number in (1, 2, 3)]
    await site.server("safe")
    for number in (3, 1):
        await site.ams.seen(await upload(site.fra, 1, number), stores={"fra", "ams"})
    await site.stop("ams")
    await upload(site.fra, 1, 2)
    await remove(site.fra, monday)
    await site.stop("fra")
    await site.start("ams")

    uuids = [image["id"] for image in monday]
    await until(lambda: site.trashed() == dict.fromkeys(uuids, True), "the deletes")
    assert [server["disks"] for server in await site.client.server("server")] == [uuids]
    said = " ".join((await raftreg(site.cluster, "server", "show", "server", status=AT_RISK)).split())
    assert all(text in said for text in ("quiesced yes", "2/3", *(f"undelete {uuid}" for uuid in uuids)))
    await site.cluster.stop("a")
    rows = (await site.ams.get("/zonegw/v1/backups?zone=fra", user="root"))["backups"]
    listed = recovery_points.newest_first(msgspec.convert(rows, list[recovery_points.Backup]))
    assert [backup.id for backup in recovery_points.choose(listed, "ams".__eq__).backups] == uuids
    for number, image in enumerate(monday, 1):
        assert await site.ams.status("POST", f"/zonegw/v1/backups/{image['id']}/lend", user="root") == 204
        assert await site.ams.data(image) == disk(f"0 {number}")


async def test_a_night_stays_while_the_store_lacks_a_disk_of_the_next(site):
    monday = [await upload(site.fra, 0, number, 2) for number in (1, 2)]
    for image in [*monday, await upload(site.fra, 1, 1, 2), await upload(site.fra, 1, 2, 2, data=b"x" * 512)]:
        await site.ams.seen(image, stores={"fra", "ams"})
    await site.ams.drained()
    await site.stop("fra")
    next(file for file in files(site.ams) if file.stat().st_size == 512).unlink()
    await remove(site.ams, monday)
    assert [await site.serves(image) for image in monday] == [disk("0 1"), disk("0 2")]
    await site.start("fra")
    await until(lambda: not site.trashed() and len(files(site.ams)) == 2, "the repair, and Monday's removal")


async def test_last_copies_of_any_size_let_their_successors_in_and_go_with_the_server(site):
    async def night(day):
        return [await upload(site.fra, day, number, data=disk(day, 10**number * 100)) for number in (1, 2, 3)]

    await site.restart("ams", more="[deletion]\nkept_max_bytes = 1000")
    monday = await night(0)
    await site.server("safe")
    await site.stop("ams")
    tuesday = await night(1)
    await remove(site.fra, monday)
    await site.start("ams")
    await site.server("safe")
    await remove(site.fra, tuesday)
    await until(lambda: not files(site.ams), "the removal")


async def test_each_disk_builds_on_its_own_backup_in_any_order_and_after_a_restore(site):
    async def costs(source, target, day, volumes, **more):
        """In disks: what the two zones store, and what crosses the link."""

        def counters():
            here, there = (zone.gateway.status.document() for zone in (source, target))
            return here["dedup_stored_bytes"], there["dedup_stored_bytes"], there["copied_link_bytes"]

        before = counters()
        for number, name in enumerate(volumes, 1):
            image = await upload(source, day, number, len(volumes), data=disk(name, MIB), server_disk_id=name, **more)
            await target.seen(image, stores={"fra", "ams"})
        return [round((after - earlier) / MIB) for after, earlier in zip(counters(), before, strict=True)]

    for zone in ("fra", "ams"):
        await site.restart(zone, more=DEDUPLICATED)
    await site.client.set_rule("backups", {"copies": 2})
    assert await costs(site.fra, site.ams, 0, "abcde") == [5] * 3
    assert await costs(site.fra, site.ams, 1, "baced") == [0] * 3
    assert await costs(site.ams, site.fra, 2, "abcde", server="restored") == [0] * 3
    assert await costs(site.fra, site.ams, 3, "a", user="bob") == [1] * 3
