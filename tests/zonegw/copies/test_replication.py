"""Replication rules with a real registry and real gateways."""

import asyncio
import json
import socket

import pytest

from raftreg.errors import Conflict
from tests.harness.cli.in_process import raftreg, retire
from tests.harness.copies.replication import backup, disk, files, reported
from tests.harness.gateway import PROMPT, running, until
from tests.harness.group import group
from tests.harness.migrations import forget_migrations
from tests.harness.registry import GATEWAYS, registry
from tests.harness.sizes import MIB
from tests.harness.state.replication import BACKUPS
from zonegw.copies.replicator import Replicator
from zonegw.database import replicas, usage


@pytest.fixture
def limits():
    return PROMPT


@pytest.mark.release
async def test_after_a_fire_what_was_reported_as_replicated_downloads_and_the_rest_is_listed(tmp_path, cluster, client):
    in_ams = {"registry": cluster, "zone": "ams", **PROMPT}
    async with running(tmp_path / "fra", registry=cluster, **PROMPT) as fra:
        async with running(tmp_path / "ams", **in_ams) as ams:
            safe = [await backup(fra, 0)]
            await fra.create_active(b"no backup")
            await asyncio.gather(fra.drained(), ams.drained())
            options = "--property image_type=backup --from fra --to ams --keep 7d"
            await raftreg(cluster, "rule", "set", "backups", *options.split())
            safe.append(await backup(fra, 1))
            await reported(client, 2)
        late = await backup(fra, 2)
        await fra.drained()

    async def check(missing):
        assert [await ams.data(image) for image in safe] == [disk(0), disk(1)]
        rows = json.loads(await raftreg(cluster, "rule", "missing", "backups", "--json"))["images"]
        assert {row["uuid"]: (row["is_in"], row["waits_for"]) for row in rows} == missing
        listed = " ".join((await raftreg(cluster, "rule", "list")).split())
        assert f"backups 3 60.0 kB {len(missing)} {20 * len(missing)}.0 kB" in listed
        assert options in listed

    async with running(tmp_path / "ams", **in_ams) as ams:
        await check({late["id"]: (["fra"], ["ams"])})
        await until(lambda: late["id"] in ams.gateway.status.document()["errors"].get("replication", ""), "the error")
        await retire(cluster, "--force")
        await ams.seen(late, home_zone="ams")
        assert [await ams.data(image) for image in safe] == [disk(0), disk(1)]
        assert (await client.rules())["rules"] == {}
        assert "ams 0 bytes 0 bytes 40.0 kB" in " ".join((await raftreg(cluster, "rule", "cost")).split())
        await until(lambda: replicas.first(ams.gateway.store.committed(), b"") is None, "no backlog")
        assert len(files(ams)) == 2


@pytest.mark.slow
async def test_copies_leave_the_quota_to_the_next_backup(tmp_path, cluster, client):
    options = {"registry": cluster, "more": "[quotas]\nimage_size_total = 2", **PROMPT}
    async with running(tmp_path / "fra", **options) as fra, running(tmp_path / "ams", zone="ams", **options) as ams:
        await ams.drained()
        await client.set_quota("demo", bytes_max=2 * MIB)
        await client.set_rule("backups", BACKUPS)
        for day in range(2):
            await fra.seen(await backup(fra, day, MIB), stores={"fra", "ams"})
        assert (await fra.get("/v2/info/usage"))["usage"]["image_size_total"] == {"limit": 2, "usage": 2}


@pytest.mark.release
@pytest.mark.parametrize("held", [{}, {"tenants": ["other"]}, {"learns": True}])
async def test_a_delete_follows_after_the_delay_also_in_a_zone_of_other_tenants(tmp_path, cluster, client, fra, held):
    await client.register_zone("ams", all_projects=True)
    await client.set_rule("backups", BACKUPS | {"keep_s": 0})
    await client.set_rule("kept", {"tags": ["kept"], "to_zones": ["ams"], "keep_s": 3600})
    kept, private = await backup(fra, 0, tags=["kept"]), await fra.create_active(b"stays in fra")
    await fra.drained()
    async with running(tmp_path / "ams", registry=cluster, zone="ams", **held, **PROMPT) as ams:
        await ams.drained()
        plain = await backup(fra, 1)
        await reported(client, 2)
        assert (ams.known(private) is None) == bool(held)
        assert await ams.data(plain) == disk(1)
        assert "replication" not in await ams.get(plain["self"])
        assert await ams.status("GET", plain["self"], user="bob") == 404

        await client.set_rule("kept", None)
        await reported(client, 2)
        for image in (kept, plain):
            assert await fra.status("DELETE", image["self"]) == 204
        await until(lambda: len(files(ams)) == len(files(fra)) == 1, "the removals")
        (trashed,) = ams.gateway.blobs.ledger.trash.all(ams.gateway.store.read())
        assert 3000 < ams.gateway.blobs.ledger.trash.left_s(trashed) <= 3600
        back = await ams.gateway.data.undelete.undelete(kept["id"])
        image = {"id": back["uuid"], "self": f"/v2/images/{back['uuid']}"}
        await fra.seen(image, status="active")
        assert await fra.data(image) == disk(0)


@pytest.mark.release
async def test_a_lost_copy_is_made_again_and_a_failing_one_holds_up_no_other(cluster, client, fra, ams):
    await client.set_rule("backups", BACKUPS)
    wrong = {"tags": ["t"], "to_zones": ["ams"], "store": "nowhere"}
    with pytest.raises(Conflict, match="zone ams has no store nowhere, only default"):
        await client.set_rule("wrong", wrong)
    # As if it was set while the zone was away.
    await cluster.peers["a"].proposer.propose([{"op": "set_rule", "actor": {}, "name": "wrong", "rule": wrong}])
    await backup(fra, 0, tags=["t"], image_type="snapshot")
    image = await backup(fra, 1, tags=["t"])
    await reported(client, 1)
    await reported(client, 2, missing=1, rule="wrong")
    assert "nowhere" in ams.gateway.copies.replicator.problem.text

    await ams.drained()
    (lost,) = files(ams)
    lost.unlink()
    await ams.gateway.copies.lost_data.check()
    await client.set_rule("wrong", {"tags": ["t"], "to_zones": ["ams"]})
    await reported(client, 2, rule="wrong")
    assert sorted(file.read_bytes() for file in files(ams)) == sorted([disk(0), disk(1)])
    assert [at["status"] for at in (await client.get_image(image["id"]))["locations"]] == ["active"] * 2
    await until(lambda: not ams.gateway.status.document()["errors"], "no error")

    await fra.seen(image, version=(await client.get_image(image["id"]))["version"])
    next(file for file in files(fra) if file.read_bytes() == disk(1)).unlink()
    await fra.gateway.copies.lost_data.check()
    await until(lambda: fra.gateway.status.document()["copied_image_bytes"] == len(disk(1)), "the original")
    await fra.drained()
    assert [at["status"] for at in fra.known(image)["locations"]] == ["active"] * 2


@pytest.mark.release
async def test_the_next_leader_of_a_group_works_off_the_backlog_of_an_outage_in_order(tmp_path, cluster, client):
    async with running(tmp_path / "fra", registry=cluster, **PROMPT) as fra:
        images = [await backup(fra, day, instance_uuid=f"server {day % 6}") for day in range(18)]
        await fra.drained()
    async with group(tmp_path / "ams", registry=cluster, zone="ams", **PROMPT) as ams:
        await until(lambda: ams.gateway("a").status.state == "online", "the zone's registration")
        await client.set_rule("backups", {"copies": 2})
        await until(lambda: "replication" in ams.gateway("b").status.document()["errors"], "a failed attempt")
        await reported(client, 18, missing=18)
        await ams.stop_and_wait("a")
        async with running(tmp_path / "fra", registry=cluster, **PROMPT):
            await reported(client, 18)
        for day, image in enumerate(images):
            assert await ams["c"].data(image) == disk(day)
            assert ams.holders(disk(day)) == ["b", "c"]
    copied_at = [(await client.get_image(image["id"]))["revision"] for image in images]
    assert all(copied_at[server::6] == sorted(copied_at[server::6]) for server in range(6))


@pytest.mark.slow
async def test_images_that_an_earlier_release_has_taken_are_copied_too(tmp_path, cluster, client, fra, monkeypatch):
    with monkeypatch.context() as earlier:
        earlier.setattr(Replicator, "image_arrived", lambda *_: None)
        async with running(tmp_path / "ams", registry=cluster, zone="ams", **PROMPT) as ams:
            await ams.drained()
            await client.set_rule("backups", BACKUPS)
            await ams.seen(await backup(fra, 0), status="active")
            await forget_migrations(ams.gateway.store)
    async with running(tmp_path / "ams", registry=cluster, zone="ams", **PROMPT) as ams:
        await reported(client, 1)
        assert usage.of(ams.gateway.store.read(), "demo").size_bytes == len(disk(0))


@pytest.mark.release
async def test_a_third_zone_reads_past_a_silent_one_and_takes_its_place_when_it_is_retired(tmp_path, monkeypatch):
    monkeypatch.setitem(GATEWAYS, "lon-1", "lon")
    async with (
        registry(tmp_path) as cluster,
        cluster.client() as client,
        running(tmp_path / "ams", registry=cluster, zone="ams", **PROMPT) as ams,
        running(tmp_path / "lon", registry=cluster, zone="lon", **PROMPT) as lon,
    ):
        await asyncio.gather(ams.drained(), lon.drained())
        await client.set_rule("backups", {"copies": 2})
        async with running(tmp_path / "fra", registry=cluster, **PROMPT) as fra:
            images = [await backup(fra, day) for day in range(2)]
            await reported(client, 2)
        with socket.create_server(("127.0.0.1", int(fra.gateway.config.advertise.rpartition(":")[2]))):
            await ams.seen(images[0], stores={"fra", "lon"})
            assert await ams.data(images[0]) == disk(0)
            await retire(cluster, "--force")
            await reported(client, 2)
        assert sorted(file.read_bytes() for file in files(ams)) == sorted([disk(0), disk(1)])
