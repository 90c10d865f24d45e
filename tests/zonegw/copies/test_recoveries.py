"""P12 under seeded sequences of rotation, partitions and recovery procedures. SEED=number begins at another seed."""

import asyncio
import random
import time
from dataclasses import dataclass
from functools import lru_cache
from uuid import UUID

import msgspec
import pytest

from raftreg.model import recovery_points
from raftreg.service.command_line.parsers import AT_RISK, DONE
from tests.harness.cli.in_process import retire
from tests.harness.dedup.backups import quick_and_small
from tests.harness.disks import disk_properties
from tests.harness.gateway import until
from tests.harness.recovery_site import FILES, GroupZone, image_in, recovery_site
from tests.harness.seeds import SEED
from tests.harness.state.replication import BACKUPS
from tests.harness.stores.entries import entry
from tests.harness.stores.s3_servers import seaweed
from zonegw.blobs.collector import Collector
from zonegw.blobs.dedup.sweep import Sweep
from zonegw.blobs.deletions import Deletions
from zonegw.blobs.ledger import manifests
from zonegw.cli import main as zonegw_cli
from zonegw.copies import replicator
from zonegw.servers.jobs import Outcome
from zonegw.servers.model import backups
from zonegw.servers.restore.options import RestoreOptions
from zonegw.servers.restore.point_selection import choose_point

__all__ = ["quick_and_small"]  # a fixture

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]
WEEK_S = 7 * 86_400
SERVERS = [str(UUID(int=number, version=4)) for number in (1, 2, 3)]


@pytest.fixture(autouse=True)
def prompt_copies(monkeypatch):
    monkeypatch.setattr(replicator, "_RETRY_MAX_S", 0.5)


@pytest.fixture(scope="module")
def s3(tmp_path_factory):
    with seaweed(tmp_path_factory.mktemp("weed")) as server:
        yield server


async def eventually(check):
    """Repeat `check` until its assertions hold."""
    end = asyncio.get_running_loop().time() + 45
    while True:
        try:
            return await check()
        except AssertionError:
            if asyncio.get_running_loop().time() > end:
                raise
        await asyncio.sleep(0.1)


@dataclass(frozen=True)
class Made:
    server: str
    night: int

    def data(self, disk):
        return _data(self, disk)


@lru_cache(maxsize=256)
def _data(made, disk):
    return random.Random(f"{made.server} {disk}").randbytes(70_000) + random.Random(f"{made} {disk}").randbytes(50_000)


class Ledger:
    """What was uploaded, and what ams owes. By server, `stored` is the night that its store must have at least,
    and `served` the same for a restore. The copies in `retained` must stay for the rule's retention period.
    `made` and `disk` say what each UUID is, and `disks` which disks a night of a server has."""

    def __init__(self):
        self.made, self.disk, self.disks, self.retained = {}, {}, {}, set()
        self.stored, self.served, self.given_up = (dict.fromkeys(SERVERS, 0) for _ in range(3))

    def disks_among(self, objects):
        named = {image_in(data) for name, data in objects.items() if name.endswith(".manifest")}
        whole = set(objects.values())
        parts = ((uuid, made, self.disk[uuid]) for uuid, made in self.made.items())
        return {(made, disk) for uuid, made, disk in parts if uuid in named or made.data(disk) in whole}

    def among(self, objects):
        """The nights of which all disks are there."""
        found = self.disks_among(objects)
        return {made for made, disks in self.disks.items() if all((made, disk) in found for disk in disks)}

    def owe(self, made):
        if made.night > self.given_up[made.server]:
            for owed in (self.stored, self.served):
                owed[made.server] = max(owed[made.server], made.night)

    def begin_again(self, copies):
        """The operator has replaced the store's content, so only these copies are still owed."""
        self.stored, self.served = (dict.fromkeys(SERVERS, 0) for _ in range(2))
        self.retained &= copies
        for made in copies:
            self.owe(made)


class Nights:
    """The servers of fra rotate with one backup each, and a rule copies to ams. Each step is a method.

    Nova backs up the first server. The others have one of `disk_counts` disks each night, which come in any order."""

    def __init__(self, site, keep_s, dice, disk_counts=(1, 2, 2, 3, 3)):
        self.disk_counts, self.began_s = disk_counts, time.time() - 1000
        self.registry, self.fra, self.ams, self.dice = site.registry, site.fra, site.ams, dice
        self.keep = {} if keep_s == WEEK_S else {"keep_s": keep_s}  # a week is the default
        self.ledger, self.night, self.backups, self.snapshots = Ledger(), 0, [], []
        self.has_lost_records = False

    async def ask(self, method, *arguments, **options):
        async with self.registry.cluster.client() as client:
            return await getattr(client, method)(*arguments, **options)

    async def reported(self):
        """The copies that the report calls restorable."""
        return {
            self.ledger.made[row["copy"]["uuid"]] for row in (await self.ask("servers"))["servers"] if row["restorable"]
        }

    async def in_store(self):
        return self.ledger.among(await self.ams.objects())

    async def restores(self):
        """By server, the night that a restore in ams boots: the plan's choice, if it is there and downloads whole."""
        ams, found, stored = self.ams.clients, dict.fromkeys(SERVERS, 0), await self.in_store()
        listed = (await ams.get("/zonegw/v1/backups?zone=fra", user="root"))["backups"]
        for series in backups.by_server(msgspec.convert(listed, list[backups.Backup]), ()):
            item = choose_point(series, RestoreOptions("fra"), "ams".__eq__, Outcome(series.server, "", "demo"))
            if item is None or (made := self.ledger.made[item.backup.id]) not in stored:
                continue
            disks = []
            for backup in recovery_points.choose(series.backups, "ams".__eq__).backups:
                if backup.kept:
                    await ams.status("POST", f"/zonegw/v1/backups/{backup.id}/lend", user="root")
                async with ams.ask("GET", f"/v2/images/{backup.id}/file") as answer:
                    disks.append(await answer.read())
            found[series.server] = made.night * (disks == [*map(made.data, self.ledger.disks[made])])
        return found

    async def check(self):
        ledger = self.ledger
        for made in await self.reported() & await self.in_store():
            ledger.owe(made)
            ledger.retained |= {made} if not self.keep else set()

        async def holds():
            stored, restores = await self.in_store(), await self.restores()
            assert not ledger.retained - stored, "deleted within the retention period"
            for server in SERVERS:
                newest = max((made.night for made in stored if made.server == server), default=0)
                assert newest >= ledger.stored[server], f"the backup of {server} was deleted"
                assert restores[server] >= ledger.served[server], f"the backup of {server} is hidden"
            if self.ams.uplink.server:
                assert all(restores[made.server] >= made.night for made in await self.reported()), "a false report"

        await eventually(holds)

    async def is_reported(self):
        """Until the next spot checks, the report also names copies that a rollback has removed from the store."""
        reported = {made.server: made.night for made in await self.reported() & await self.in_store()}
        assert all(reported.get(server, 0) >= night for server, night in self.ledger.served.items()), reported

    async def settle(self):
        """Wait until the zones that reach the registry have sent and received everything."""

        async def are_current():
            for zone in (zone for zone in (self.fra, self.ams) if zone.role and zone.uplink.server):
                status = await zone.status()
                found = status["state"], status["queue_depth"], status["feed_position"].partition(".")[0]
                assert found == ("online", 0, str(self.registry.epoch)), status["errors"]

        await eventually(are_current)
        await asyncio.sleep(0.6)

    async def run(self, steps):
        await self.save_registry()  # before the rule
        await self.good_night()
        await self.save_registry()
        await self.snapshot()
        for step in steps:
            if self.fra.role or step not in NEED_FRA:
                print(f"night {self.night}: {step}")
                await getattr(self, step)()
                await self.check()
        await self.finish()

    # Tenants.

    async def live(self, server):
        return await self.fra.clients.all_pages(f"?instance_uuid={server}&sort_key=created_at&sort_dir=desc")

    def begin_night(self):
        """Returns the disks to upload, for each server."""
        self.night, disks = self.night + 1, {}
        for server in SERVERS:
            made, count = Made(server, self.night), 1 if server == SERVERS[0] else self.dice.choice(self.disk_counts)
            self.ledger.disks[made] = range(1, count + 1)
            disks[made] = self.dice.sample(self.ledger.disks[made], count)
        return disks

    async def upload(self, made, disk):
        properties = {"image_type": "backup", "instance_uuid": made.server}
        if made.server != SERVERS[0]:
            count = len(self.ledger.disks[made])
            properties = disk_properties(made.server, disk, count, self.began_s + made.night, time.time())
        image = await self.fra.clients.create_active(made.data(disk), **properties)
        self.ledger.made[image["id"]], self.ledger.disk[image["id"]] = made, disk

    async def rotate(self, remaining=None):
        for made, disks in (remaining or self.begin_night()).items():
            for disk in disks:
                await self.upload(made, disk)
            older = [image for image in await self.live(made.server) if self.ledger.made[image["id"]] != made]
            await self.delete(self.dice.sample(older, len(older)))

    async def delete(self, images):
        """As in Nova, a delete that fails is left to the next night."""
        for image in images:
            await self.fra.clients.status("DELETE", image["self"])

    async def good_night(self):
        await self.heal()
        await self.ask("set_rule", "backups", BACKUPS | self.keep)
        await self.rotate()
        await self.all_arrive()

    async def all_arrive(self):
        async def have_arrived():
            assert await self.reported() == {Made(server, self.night) for server in SERVERS}

        await eventually(have_arrived)
        await self.check()

    async def night_without_copies(self):
        await self.fra.link.disable()
        await self.rotate()
        await self.settle()

    async def night_with_some_copies(self):
        """The link fails before each server's last disk."""
        await self.fra.link.enable()
        for made, disks in (remaining := self.begin_night()).items():
            while disks[1:]:
                await self.upload(made, disks.pop())
        await self.settle()
        await self.fra.link.disable()
        await self.rotate(remaining)
        await self.settle()

    async def delete_server(self):
        ledger, server = self.ledger, self.dice.choice(SERVERS)
        ledger.given_up[server], ledger.stored[server], ledger.served[server] = self.night, 0, 0
        await self.delete(await self.live(server))

    async def try_to_remove_copies(self):
        for made in await self.reported():
            uuid = next(uuid for uuid, other in self.ledger.made.items() if other == made)
            zone, user = self.dice.choice([self.fra, self.ams]), self.dice.choice(["alice", "root", "bob"])
            assert await zone.clients.status("DELETE", f"/v2/stores/ams/{uuid}", user=user) >= 400
            if await self.ams.clients.status("GET", f"/v2/images/{uuid}/members") == 404:
                assert await self.ams.clients.status("DELETE", f"/v2/images/{uuid}", user="root") == 404

    # Failures.

    async def partition(self):
        await self.dice.choice([self.fra.uplink, self.ams.uplink, self.fra.link]).disable()

    async def heal(self):
        for link in (self.fra.uplink, self.ams.uplink, self.fra.link):
            await link.enable()
        await self.settle()

    async def restart(self):
        if (part := self.dice.choice([self.fra, self.ams, self.registry])) is self.registry:
            await self.registry.cluster.stop_all()
            await self.registry.start()
        elif part.role:
            await part.stop()
            await part.start()

    async def lose_fra(self):
        await self.fra.stop()

    # Procedures.

    async def change_rule(self):
        rule = self.dice.choice([None, BACKUPS, {"copies": 2}, BACKUPS | {"projects": ["x"]}])
        await self.ask("set_rule", "backups", rule and rule | self.keep)

    async def undelete(self):
        for row in (await self.ams.zonegw("data", "deleted", "list"))["images"]:
            new = await self.ams.zonegw("data", "undelete", row["image"])
            self.ledger.made[new["image"]] = self.ledger.made[row["image"]]
            self.ledger.disk[new["image"]] = self.ledger.disk[row["image"]]
        await self.settle()

    async def save_registry(self):
        self.backups.append(f"backup {len(self.backups)}")
        await self.registry.save(self.backups[-1])

    async def restore(self):
        await self.registry.restore(self.backups[-1])
        await self.settle()

    async def restore_older(self):
        await self.registry.restore(self.dice.choice(self.backups[:-1]))
        await self.settle()

    async def recover_or_rejoin(self):
        await (self.registry.recover() if len(self.registry.names) == 1 else self.registry.rejoin())
        await self.settle()

    async def rejoin_gateway(self):
        if isinstance(self.ams, GroupZone):
            await self.ams.rejoin(self.dice.choice("abc"))

    async def snapshot(self):
        """Of both databases, and of the store of ams."""
        owed = {Made(server, night) for server, night in self.ledger.served.items()}
        await self.ams.stop()
        self.store = self.save_databases(), await self.ams.objects(), owed
        await self.ams.start()

    def save_databases(self):
        self.snapshots.append(str(len(self.snapshots)))
        for zone in (self.fra, self.ams):
            zone.save_database(self.snapshots[-1])
        return self.snapshots[-1]

    async def snapshot_during_copies(self):
        async def are_arriving():
            assert self.ams.role.store.committed().count("uploads") == len(SERVERS)

        await self.good_night()
        self.fra.link.directions["downstream"].bytes_per_s = 5000
        await self.rotate()
        await eventually(are_arriving)
        self.save_databases()
        self.fra.link.directions["downstream"].bytes_per_s = 0
        await self.all_arrive()

    async def replace_database(self, zone, snapshot):
        await zone.stop()
        if self.registry.epoch > 1 and zone is self.ams:
            # A copy that the registry has lost too has no record left. It stays in the store, as an orphan.
            known = {made.server: made.night for made in await self.known_copies()}
            self.ledger.served = {name: min(night, known.get(name, 0)) for name, night in self.ledger.served.items()}
        self.has_lost_records = True
        await zone.start_from(snapshot)
        await zone.uplink.enable()
        await self.settle()
        retry = ["parked", "retry", "--all", "--config", str(zone.home / "zonegw.toml")]
        # An old database can have writes that the registry refuses by now.
        assert await asyncio.to_thread(zonegw_cli.main, retry) in (DONE, AT_RISK)
        await self.settle()

    async def known_copies(self):
        rows = (await self.ask("servers"))["servers"]
        return {self.ledger.made[row["copy"]["uuid"]] for row in rows if row["copy"]} & await self.in_store()

    async def roll_back_ams(self):
        await self.replace_database(self.ams, self.snapshots[-1])

    async def roll_back_fra(self):
        await self.replace_database(self.fra, self.snapshots[-1])

    async def lose_database_of_ams(self):
        await self.replace_database(self.ams, None)

    async def lose_database_of_fra(self):
        await self.replace_database(self.fra, None)

    async def replace_store(self, objects, owed, snapshot=None):
        await self.ams.stop()
        await self.ams.replace_objects(objects)
        self.ledger.begin_again(owed & self.ledger.among(objects))
        self.has_lost_records = True
        await (self.ams.start() if snapshot is None else self.ams.start_from(snapshot))
        await self.ams.uplink.enable()
        await self.settle()

    async def lose_store(self):
        await self.replace_store({}, set())

    async def roll_back_store(self):
        _, objects, _ = self.store
        unchanged = dict(objects.items() & (await self.ams.objects()).items())
        await self.replace_store(objects, await self.reported() & self.ledger.among(unchanged))

    async def roll_back_machine(self):
        snapshot, objects, owed = self.store
        await self.replace_store(objects, owed, snapshot)
        if self.registry.epoch == 1:  # it knows all images, so it must get its records of the older copies back
            await eventually(self.is_reported)

    async def retire(self):
        await self.lose_fra()
        await self.heal()
        await retire(self.registry.cluster, "--force")

    async def retired_zone_returns(self):
        async def has_heard():
            assert self.fra.role.status.state == "retired"

        await self.retire()
        before = self.ledger.among(await self.fra.objects())
        await self.fra.start()
        await eventually(has_heard)
        await self.fra.stop()
        owed = {made for made in before if made.night == self.night > self.ledger.given_up[made.server]}
        assert self.ledger.among(await self.fra.objects()) >= owed

    # The end.

    async def finish(self):
        """The report names what ams has; and once all backups are deleted, its store is empty."""
        await (self.good_night() if self.fra.role else self.retire())
        self.ledger.retained, self.keep = set(), {"keep_s": 0}

        async def has_only(wanted):
            await self.tidy_up()
            assert await self.ams.zonegw("data", "deleted", "list") == {"images": [], "held": [], "unregistered": []}
            assert {made for made, _ in self.ledger.disks_among(await self.ams.objects())} <= wanted
            assert wanted or not await self.ams.objects()

        await eventually(self.is_reported)
        if self.fra.role:
            await eventually(lambda: has_only({Made(server, self.night) for server in SERVERS}))
        else:
            await self.tidy_up()
            await self.settle()
        await self.check()
        for image in (await self.ask("list_images", limit=500))["images"]:
            await self.ask("delete_image", image["uuid"])
        await self.ask("forget_servers", [{"server": server, "project": "demo"} for server in SERVERS])
        await eventually(lambda: has_only(set()))
        assert (await self.ams.status())["tasks_failed"] == 0

    async def tidy_up(self):
        """All retention periods pass. An operator removes what has lost its records, and only that."""
        self.ams.role.blobs.ledger.trash.clock._before += 2 * WEEK_S * 1000
        if self.has_lost_records:
            for row in (await self.ams.zonegw("data", "deleted", "list"))["unregistered"] if self.fra.role else ():
                await self.ams.zonegw("data", "deleted", "purge", row["image"], "--yes")
            await self.ams.zonegw("data", "orphan", "delete", "--all", "--older-than", "1e-9", "--yes")
            self.ledger.stored = dict(self.ledger.served)


NIGHTS = {"good_night": 3, "snapshot_during_copies": 3, "rotate": 1}
OF_FRA = {"delete_server": 2, "try_to_remove_copies": 1, "roll_back_fra": 2, "lose_database_of_fra": 1}
BAD_NIGHTS = {"night_with_some_copies": 4, "night_without_copies": 2, "rotate": 2}
NEED_FRA = {*NIGHTS, *OF_FRA, *BAD_NIGHTS}
EVENTS = {"partition": 6, "restart": 2, "change_rule": 2, "save_registry": 2, "snapshot": 2, "rejoin_gateway": 2}
PROCEDURES = {
    "restore": 8, "restore_older": 2, "recover_or_rejoin": 4, "roll_back_ams": 8, "lose_database_of_ams": 2,
    "roll_back_machine": 3, "roll_back_store": 1, "lose_store": 1,
}  # fmt: skip
AFTER_THE_LOSS = {"restore": 16, "retire": 6, "retired_zone_returns": 4}


def draw(dice):
    """Procedures mostly meet last copies, so each round begins with the nights that make them."""

    def some(weights, count=1):
        return dice.choices([*weights], [*weights.values()], k=count)

    steps = []
    for _ in range(3):
        steps += [*some(NIGHTS), *some(EVENTS | OF_FRA), *some(BAD_NIGHTS)]
        steps += [*some(PROCEDURES), *some(PROCEDURES | EVENTS | OF_FRA)]
    return [*steps, "lose_fra", *some(PROCEDURES | EVENTS | AFTER_THE_LOSS, 4)] if dice.random() < 0.6 else steps


def seeded(seed):
    marks = [pytest.mark.needs("weed")] * (seed % 4 >= 2) + [pytest.mark.exhaustive] * (seed >= SEED + 4)
    return pytest.param(seed, marks=[*marks, pytest.mark.release])


@pytest.mark.parametrize("seed", [*map(seeded, range(SEED, SEED + 50))])
async def test_no_sequence_of_recoveries_deletes_or_hides_a_backup_and_space_is_freed(tmp_path, request, seed):
    dice, store = random.Random(seed), FILES
    if seed % 4 >= 2:
        await (server := request.getfixturevalue("s3")).ask("PUT", f"seed-{seed}")
        store = entry("s3", server, f"seed-{seed}", name="default")
    shape = {"has_group": seed % 2 == 1, "peers": dice.choice(["a", "a", "abc"]), "deduplicates": dice.random() < 0.5}
    print(f"SEED={seed} repeats it as the first: {shape}")
    async with recovery_site(tmp_path, store=store, **shape) as site:
        await Nights(site, (0, WEEK_S, 2)[seed % 3], dice).run(draw(dice))


@pytest.mark.parametrize(
    ("keep_s", "steps"),
    [
        (0, "good_night lose_fra restore"),
        (0, "good_night night_without_copies restore"),
        (WEEK_S, "snapshot_during_copies night_without_copies roll_back_ams"),
        (WEEK_S, "good_night good_night night_without_copies lose_fra restore retire lose_database_of_ams"),
        (0, "good_night restore_older night_without_copies"),
        (0, "night_without_copies undelete restore"),
        (0, "snapshot_during_copies lose_fra roll_back_machine roll_back_ams"),
        (0, "good_night lose_fra roll_back_machine"),
        (0, "good_night night_with_some_copies night_without_copies lose_fra restore retire"),
    ],
)
@pytest.mark.release
async def test_a_sequence_that_has_lost_backups_keeps_them(tmp_path, keep_s, steps):
    async with recovery_site(tmp_path) as site:
        await Nights(site, keep_s, random.Random(0)).run(steps.split())


@pytest.mark.release
async def test_older_copies_are_registered_again_after_slow_spot_checks(tmp_path):
    steps = "good_night snapshot_during_copies night_without_copies roll_back_machine roll_back_ams"
    async with recovery_site(tmp_path, options={"deletions_look_s": 4, "lost_data_retry_s": 9}) as site:
        await Nights(site, 0, random.Random(0)).run(steps.split())


def rows_in(table):
    return lambda txn: txn.count(table)


def deleted_manifests(txn):
    return 0 if txn.count("confirmations") else len(list(manifests.DELETED.of(txn, "default")))


@pytest.mark.parametrize(
    ("count", "part", "method"),
    [
        (rows_in("graves"), Deletions, "review"),
        (rows_in("garbage"), Collector, "_remove"),
        (rows_in("confirmations"), Deletions, "_confirm"),
        (deleted_manifests, Sweep, "remove_deleted"),
    ],
)
async def test_a_removal_in_an_old_database_spares_a_copy_that_is_the_last_again(
    tmp_path, monkeypatch, count, part, method
):
    """The snapshot has the first night's copies on their way out, just before `method`."""
    saved, step = asyncio.Event(), getattr(part, method)

    async def delayed(*arguments):
        await saved.wait()
        return await step(*arguments)

    class Delaying(Nights):
        async def snapshot_during_removal(self):
            await self.good_night()
            await until(lambda: count(self.ams.role.store.committed()) == len(SERVERS), "the removal")
            self.save_databases()
            saved.set()
            await self.good_night()

    monkeypatch.setattr(part, method, delayed)
    async with recovery_site(tmp_path, deduplicates=part is Sweep) as site:
        steps = ["snapshot_during_removal", "lose_fra", "roll_back_machine", "roll_back_ams"]
        await Delaying(site, 0, random.Random(0), disk_counts=[1]).run(steps)
