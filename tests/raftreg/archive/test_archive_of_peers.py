"""The archive on running peers: copies, lookups, damage, backups and expiry."""

import asyncio
import dataclasses
import json
import shutil
import time

import pytest

from raftreg import config, errors
from raftreg.archive.directory import Directory
from raftreg.backup import create as backup
from raftreg.config import Limits
from raftreg.credentials import certificates
from raftreg.offline import init, recovery
from raftreg.offline.check import check
from raftreg.peer import archive_keeper, archiver
from raftreg.state import queries
from raftreg.state.history import archived
from raftreg.storage.identity import initialise
from raftreg.stored_peer import Configured
from tests.harness import gateway, restoring
from tests.harness.registry import STEADY, free_ports, registry, until
from tests.harness.registry_api.checked_http import CheckedHttp
from tests.harness.state_life import uuid_of
from zonegw.database.store import TABLES

pytestmark = pytest.mark.slow
LIMITS = Limits(archive_after_s=0.001)


@pytest.fixture(autouse=True)
def hurried(monkeypatch):
    for module, name in (
        (archiver, "_CHECK_PERIOD_S"),
        (archiver, "_COPIES_LATE_S"),
        (archiver, "_REMOVAL_CHECK_PERIOD_S"),
    ):
        monkeypatch.setattr(module, name, 0.02)
    monkeypatch.setattr(archive_keeper, "_CHECK_PERIOD_S", 0.05)
    monkeypatch.setattr(archive_keeper, "_PIECE_BYTES", 200)


async def answers(cluster, at):
    """What the routes say about the deleted image 1."""
    uuid = uuid_of("gone")
    paths = [f"images/{ref}{end}" for ref in (1, uuid) for end in ("", "/history", "/history?after=5")]
    paths += ["images?marker=1&sort=name", f"images/1/history?uuid={uuid_of('live')}", f"images/9?uuid={uuid}"]
    async with cluster.http(at=at) as http:
        found = [await http("GET", path) for path in paths]
        found.append(await http("POST", "images/fates", {"images": [{"number": 1, "uuid": uuid}]}))
    return [(answer.status, answer.body) for answer in found]


async def delete_one(cluster, client):
    for alias in ("gone", "live"):
        await client.create_image(uuid=uuid_of(alias), attributes={"name": alias})
    await client.delete_image(1)
    before = await answers(cluster, "a")
    await client.compact(floor=1000)
    return before


async def shows(cluster, name, error="", **archive):
    async with cluster.http(at=name) as http:  # a client would turn to the leader

        async def is_so():
            status = (await http("GET", "status")).body
            return archive.items() <= status["archive"].items() and error in " ".join(status["errors"])

        await until(is_so)


def directory(cluster, name):
    return Directory(cluster.configs[name].data_dir)


def damage(cluster, name):
    (path,) = directory(cluster, name).path.iterdir()
    path.write_bytes(path.read_bytes()[:60] + b"damage" + path.read_bytes()[66:])


@pytest.mark.release
async def test_rows_wait_for_the_copies_and_every_peer_gets_or_reaches_them(tmp_path):
    async with registry(tmp_path, "abc", limits=LIMITS) as cluster, cluster.client() as client:
        leader = await cluster.leader()
        second, third = sorted(set("abc") - {leader})
        directory(cluster, third).path.touch()  # so it can store no file
        before = await delete_one(cluster, client)
        await shows(cluster, leader, f"has not reached {third}", images=0)
        await cluster.stop(third)
        await shows(cluster, second, images=1, missing=0)
        await cluster.start(third)
        await shows(cluster, third, "lacks 1 of its archive files", missing=1)
        for name in "abc":
            assert await answers(cluster, name) == before
        async with cluster.http(at=third) as http:
            assert "raftreg_archive_missing_files 1.0" in (await http("GET", "/metrics")).body

        await cluster.stop(third)
        data_dir = cluster.configs[third].data_dir
        shutil.rmtree(data_dir / "store")
        initialise(data_dir, cluster_id=cluster.cluster_id, peer=third, peers=tuple("abc"), recovering=True)
        await cluster.start(third)
        voter = cluster.configs[leader]
        observer = init.PlannedObserver("o", f"127.0.0.1:{free_ports(1)[0]}")
        identity, authority = init.ClusterIdentity(cluster.cluster_id), certificates.load_authority(cluster.directory)
        init.make_observer(tmp_path / "o", observer, voter.raft_peers, voter.api_peers, authority, identity)
        cluster.configs["o"] = dataclasses.replace(config.load(tmp_path / "o"), timing=voter.timing)
        await cluster.start("o")

        async def all_have_it():
            return all(directory(cluster, name).names() for name in "abco")

        await until(all_have_it)
        del cluster.configs["o"]

        damage(cluster, leader)
        assert await answers(cluster, leader) == before
        await shows(cluster, leader, damaged=1, missing=0)
        damage(cluster, second)
        async with cluster.http(at=second) as http:
            await http("POST", "scrub")
        for name in (leader, second):
            await shows(cluster, name, damaged=1, missing=0, scrubbing=False)
            (path,) = directory(cluster, name).path.iterdir()
            assert directory(cluster, name).read(path.name)

        shutil.rmtree(directory(cluster, leader).path)
        directory(cluster, leader).path.touch()
        with pytest.raises(errors.Conflict, match="lacks 1 archive files"):
            await client.remove_voter(second)
        with pytest.raises(errors.NotFound):
            await client.remove_voter("o")


async def test_a_learner_with_the_only_copy_of_a_file_stays_until_the_leader_has_fetched_it(tmp_path):
    async with registry(tmp_path, limits=LIMITS) as cluster, cluster.client() as client:
        await delete_one(cluster, client)
        await shows(cluster, "a", images=1)
        raft, api = (f"127.0.0.1:{port}" for port in free_ports(2))
        adding = ("peer", "add", "d", "--raft", raft, "--api", api, "--config", cluster.directory)
        token = json.loads(await restoring.command(*adding, "--no-wait", "--json"))["token"]
        await restoring.command("join", token, tmp_path / "d")
        cluster.configs["d"] = dataclasses.replace(config.load(tmp_path / "d"), timing=STEADY)
        await cluster.start("d")
        await shows(cluster, "d", images=1, missing=0)
        assert "d" in cluster.peers["a"].raft.members.effect.learners

        shutil.rmtree(directory(cluster, "a").path)
        directory(cluster, "a").path.touch()  # so it can store no file
        with pytest.raises(errors.Conflict, match="lacks 1 archive files that d may have"):
            await client.remove_voter("d")
        directory(cluster, "a").path.unlink()
        await shows(cluster, "a", missing=0)
        await cluster.stop("d")
        await client.remove_voter("d")


async def test_a_backup_brings_back_a_lost_archive_which_expires_later(tmp_path):
    async with registry(tmp_path, limits=LIMITS) as cluster, cluster.client() as client:
        settings, saved = cluster.configs["a"], tmp_path / "whole.backup"
        before = await delete_one(cluster, client)
        await shows(cluster, "a", images=1)
        async with cluster.http() as http:
            checked, (name,) = CheckedHttp(http, cluster.directory), directory(cluster, "a").names()
            paths = name, f"{name}?offset={2**53 - 1}", f"{name}?number=1", f"{name}?number=2", name[:-1], "data.mdb"
            assert [(await checked("GET", f"archive/{path}")).status for path in paths] == [
                200,
                200,
                200,
                404,
                404,
                400,
            ]
        await client.allocate_ids(1)  # which brings the state before it to the disk
        await cluster.stop("a")
        assert backup.create(settings, saved).archive_missing == 0
        whole = saved.read_bytes()
        start = whole.index(directory(cluster, "a").names()[0].encode())
        for at in (start - 9, start - 5, start + 7, start + 99):
            (tmp_path / "bad").write_bytes(whole[:at] + bytes((whole[at] ^ 2,)) + whole[at + 1 :])
            with pytest.raises(backup.BackupError, match="corrupt"):
                backup.verify(tmp_path / "bad")

        sound = directory(cluster, "a").read(name)
        damage(cluster, "a")
        report = check(settings.data_dir)
        assert (report.findings, len(report.archive_missing)) == ([], 1)
        cluster.configs["a"] = dataclasses.replace(settings, backup=config.BackupSchedule(tmp_path / "backups", 3600))
        await cluster.start("a")
        await cluster.leader()
        lost = await answers(cluster, "a")
        assert [body["error"]["code"] for _, body in lost[:2]] == ["image_deleted", "unavailable"]
        assert lost[-1] == before[-1]
        await shows(cluster, "a", "take them from a backup", missing=1)
        await shows(cluster, "a", "scheduled backup lacks 1 archive files")
        (directory(cluster, "a").path / f"{name}.damaged").write_bytes(sound)  # as if the disk had failed only once
        await client.request("POST", "scrub")
        await shows(cluster, "a", missing=0)
        cluster.configs["a"] = settings

        await cluster.stop("a")
        await asyncio.to_thread(shutil.rmtree, settings.data_dir / "store")
        configured = Configured(cluster.directory / "a" / "raftreg.toml", settings)
        recovery.from_backup(configured, saved, epoch=None, id_floor=None, now_us=time.time_ns() // 1000)
        await cluster.start("a")
        await cluster.leader()
        assert await answers(cluster, "a") == before

        await cluster.stop("a")
        limits = dataclasses.replace(settings.limits, history_keep_s=0.5)
        cluster.configs["a"] = dataclasses.replace(settings, limits=limits)
        await cluster.start("a")
        await shows(cluster, "a", images=1, files=0)
        assert directory(cluster, "a").names() == []
        assert (await client.image_history(uuid_of("gone")))["acts"] == []
        with pytest.raises(errors.ImageDeleted):
            await client.get_image(1)


async def test_images_of_a_zone_reach_the_archive_and_leave_few_rows_at_its_gateway(tmp_path, monkeypatch):
    monkeypatch.setattr("zonegw.database.markers.MARKERS_MAX", 2)
    bounds = {"deleted_uuids_max": 2, "queue_retain_max_writes": 2}
    async with (
        registry(tmp_path, limits=LIMITS) as cluster,
        cluster.client() as client,
        gateway.running(tmp_path / "zone", registry=cluster, **bounds) as zone,
    ):
        await zone.drained()
        images = [await zone.create_active(b"data") for _ in range(6)]
        await zone.drained()
        for image in images:
            assert await zone.status("DELETE", image["self"]) == 204
        await zone.drained()
        await client.compact(floor=1000)
        await gateway.until(lambda: archived.totals(cluster.peers["a"].reads.view()).images == 6, "the archive")
        read = zone.gateway.store.read
        await gateway.until(lambda: all(read().count(name) <= 2 for name in set(TABLES) - {"meta"}), "few rows")
        meta = b"".join(b"".join(row) for row in read().scan("meta"))
        assert sum(image["id"].encode() in meta for image in images) <= 2


@pytest.mark.release
async def test_several_files_outlive_changes_of_leader_a_recovery_and_a_new_voter(tmp_path, monkeypatch):
    monkeypatch.setattr("raftreg.archive.file.IMAGES_MAX", 2)
    monkeypatch.setattr("raftreg.state.history.archiving._STEP_ROWS_MAX", 1)
    propose, proposed, numbers = archiver.Archiver._propose, [], range(1, 7)

    async def interrupted(self, command):
        """One leader ends before it has stored its file, and the next one after half of its file's images."""
        result = await propose(self, command)
        proposed.append(command["op"])
        if command["op"] != "expire_archive" and proposed.count(command["op"]) == 1:
            await self._peer.leadership.transfer()
        return result

    async def histories(name):
        async with cluster.http(at=name) as http:
            return [(await http("GET", f"images/{number}/history")).body["acts"] for number in numbers]

    monkeypatch.setattr(archiver.Archiver, "_propose", interrupted)
    async with registry(tmp_path, "abc", limits=dataclasses.replace(LIMITS, log_keep_entries=4)) as cluster:
        async with cluster.client() as client:
            for number in numbers:
                await client.create_image(attributes={"name": f"backup {number}"})
                await client.delete_image(number)
            before = await histories("a")
            await client.compact(floor=1000)
        for name in "abc":
            await shows(cluster, name, images=6, files=4, missing=0)
        assert [file.images for file in archived.files(cluster.peers["a"].reads.view())] == [1, 2, 2, 1]
        names = directory(cluster, "a").names()
        assert [directory(cluster, name).names() for name in "bc"] == [names, names]

        await cluster.stop_all()
        lost = (directory(cluster, "a").path / names[0]).rename(tmp_path / names[0])
        said = await restoring.command("recover", "--from-survivor", cluster.directory / "a", "--yes")
        assert "lacks 1 archive files" in said
        limits = cluster.configs["a"].limits
        cluster.configs["a"] = dataclasses.replace(config.load(cluster.directory / "a"), limits=limits, timing=STEADY)
        await cluster.start("a")
        await shows(cluster, "a", "take them from a backup", missing=1)
        shutil.copy(lost, directory(cluster, "a").path)
        await shows(cluster, "a", missing=0)

        await gateway.until(lambda: cluster.peers["a"].raft.journal.first_index > 2, "a log that needs a snapshot")
        raft, api = (f"127.0.0.1:{port}" for port in free_ports(2))
        adding = ("peer", "add", "d", "--raft", raft, "--api", api, "--config", cluster.directory)
        token = json.loads(await restoring.command(*adding, "--no-wait", "--json"))["token"]
        await restoring.command("join", token, tmp_path / "d")
        cluster.configs["d"] = dataclasses.replace(config.load(tmp_path / "d"), timing=STEADY)
        await cluster.start("d")
        await shows(cluster, "d", files=4, missing=0)
        assert directory(cluster, "d").names() == names
        assert await histories("d") == before


async def test_late_and_repeated_writes_of_a_zone_do_not_bring_back_archived_images(tmp_path):
    async def archive(images, total):
        for image in images:
            await client.delete_image(image["id"])
        await client.compact(floor=1000)
        await shows(cluster, "a", images=total)

    async def expect_gone(zone, images, parked):
        for image in images:
            await zone.gone(image)
            assert await zone.status("GET", image["self"]) == 404
        assert restoring.parked(zone) == [(image["id"], "update_image", "image_deleted") for image in parked]

    async with registry(tmp_path, limits=LIMITS) as cluster, cluster.client() as client:
        saving = restoring.Restorable(cluster)
        async with restoring.zone_of(saving, tmp_path) as zone:
            images = [await zone.create(name="old") for _ in range(4)]
            await zone.drained()
            await saving.stop(zone)
            assert await zone.rename(images[0], "late") == 200
            assert await zone.status("DELETE", images[1]["self"]) == 204
        await cluster.start("a")
        await archive(images[:2], 2)
        saved = await saving.save()
        async with restoring.zone_of(saving, tmp_path) as zone:
            await expect_gone(zone, images[:2], images[:1])
            assert await zone.rename(images[2], "after the backup") == 200
            assert await zone.status("DELETE", images[3]["self"]) == 204
            await zone.drained_but_parked()
        await saving.restore(saved)
        await archive(images[2:], 4)
        async with restoring.zone_of(saving, tmp_path) as zone:
            await restoring.in_epoch(zone, 3)
            await expect_gone(zone, images, images[::2])
            assert await zone.names() == []
        assert queries.counts(cluster.peers["a"].reads.view())["images"] == 0
