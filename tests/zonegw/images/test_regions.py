"""Records of a Glance at gateways: what clients see and can change, listing by zone, and mapped project IDs."""

import asyncio

import pytest

from raftreg import errors
from raftreg.cli.main import main
from raftreg.client.client import Client
from raftreg.service.mistakes import ConfigError
from tests.harness.gateway import running, settings, until
from tests.harness.state_life import imported, uuid_of
from zonegw.access.identity import Identity
from zonegw.images.writes import Changes, Request

pytestmark = pytest.mark.slow

MEMBER = {"status": "accepted", "created_at": 3_000_000, "updated_at": 4_000_000}
AWKWARD = [
    *({"status": status} for status in ("active", "deactivated", "saving", "uploading", "importing", "killed")),
    {"properties": {"a": "x" * 65_535, "b": "x" * 40_000, "c": "x" * 40_000}},
    {"properties": {"": "a", "nul": "a\x00b", "os_glance_failed_import": "ceph"}, "tags": [""], "name": "a\x00"},
    {"properties": {f"p{n}": "" for n in range(129)}, "members": {f"m{n}": MEMBER for n in range(129)}},
    {"disk_format": "own", "container_format": "box", "os_hash_algo": "sha384", "os_hash_value": "3" * 96},
    {"disk_format": "aki", "container_format": "ami"},
    {"uuid": uuid_of("capitals").upper()},
]


async def raftreg(cluster, *words):
    return await asyncio.to_thread(main, [*words, "--config", str(cluster.directory)])


async def put(zone, alias, **fields):
    """Import a record, by default without data; returns what the harness needs of the image."""
    command = imported(alias, zone.gateway.config.zone, **{"locations": [], **fields})
    (result,) = await zone.gateway.uplink.takeover.put([command])
    assert "ok" in result, result
    image = {"id": command["image"]["uuid"], "self": f"/v2/images/{command['image']['uuid']}"}
    await zone.seen(image, number=result["ok"]["number"])
    return image


async def test_awkward_records_are_shown_as_they_were_and_can_be_changed(fra, cluster):
    for n, fields in enumerate(AWKWARD):
        image = await put(fra, str(n), **fields)
        wanted = {name: fields[name] for name in fields.keys() - {"properties", "members", "uuid"}}
        wanted |= image | fields.get("properties", {}) | {"created_at": "1970-01-01T00:00:01Z"}
        assert (await fra.get(image["self"])).items() >= (wanted | {"updated_at": "1970-01-01T00:00:02Z"}).items()
        assert len(await fra.names(f"?id={image['id']}")) == (fields.get("status") != "killed")
        assert await fra.status("GET", f"{image['self']}/file", user="root") == 204
        stage = {"method": {"name": "glance-direct"}}
        assert await fra.status("POST", f"{image['self']}/import", json=stage) == 409
        wanted["tags"] = [*fields.get("tags", []), "new"]
        assert await fra.patch(image, {"op": "replace", "path": "/tags", "value": wanted["tags"]}) == 200
        await fra.drained()
        assert (await fra.get(image["self"])).items() >= wanted.items()
    member = await fra.get(f"/v2/images/{uuid_of('8')}/members/m128")
    assert (member["status"], member["updated_at"]) == ("accepted", "1970-01-01T00:00:04Z")
    assert fra.parked() == []
    stuck = {"id": uuid_of("3")}
    assert await raftreg(cluster, "image", "update", stuck["id"], "--requeue") == 0
    await fra.seen(stuck, status="queued")


async def test_only_an_imported_image_without_owner_is_shown_to_all(tmp_path, cluster, client):
    native = await client.create_image()
    async with running(tmp_path / "fra", registry=cluster, tenants=["demo", "other"]) as fra:
        await fra.drained()
        image = await put(fra, "a", owner=None)
        assert (await fra.status("GET", image["self"]), await fra.names(), await fra.rename(image, "b")) == (
            200,
            [],
            403,
        )
        assert await fra.status("GET", f"/v2/images/{native['uuid']}") == 404
        assert await fra.patch(image, {"op": "replace", "path": "/owner", "value": "other"}, user="root") == 200
        assert await fra.status("GET", image["self"]) == 404
        await fra.drained()
        assert await fra.status("GET", image["self"]) == 404


async def test_a_zone_that_never_reached_the_registry_accepts_large_and_unusual_metadata(tmp_path, cluster):
    options = {"images": 'disk_formats = ["raw", "own"]', "properties_max": 200}
    wide = [{"disk_format": "own"}, {"": ""}, {"a": "\x00"}, {"a": "x" * 65_535}, {f"p{n}": "" for n in range(200)}]
    async with running(tmp_path / "fra", **options) as fra:
        for body in wide:
            await fra.create(**body)
        await fra.create_active(b"data", disk_format="own")
        assert await fra.status("POST", "/v2/images", json={"disk_format": "qcow2"}) == 400
        assert "own" in (await fra.get("/v2/schemas/image"))["properties"]["disk_format"]["enum"]
    async with running(tmp_path / "fra", registry=cluster, **options) as fra:
        await fra.drained_but_parked()
        assert (fra.parked(), len(await fra.names())) == ([], len(wide) + 1)


async def test_each_zone_lists_its_own_until_one_command_makes_them_global(tmp_path, cluster):
    # A list of ams fails if it reads more than a few images.
    few = {"list_scan_max": 4, "list_full_scans_max": 1, "more": "[cache.prefetch]"}
    async with (
        running(tmp_path / "fra", registry=cluster, images='list_new = "here"') as fra,
        running(tmp_path / "ams", registry=cluster, zone="ams", **few) as ams,
    ):
        for zone in (fra, ams):
            await zone.drained()
        await ams.gateway.sync.zones.refresh()
        ubuntu = {"name": "ubuntu", "visibility": "public"}
        own = await put(ams, "own", **ubuntu, created_at=0)
        far = [await put(fra, str(n), **ubuntu) for n in range(6)]
        new = await fra.create_active(b"data", user="root", **ubuntu)
        await ams.seen(new, status="active")
        for user in ("alice", "bob", "root"):
            for query in ("?name=ubuntu", "?owner=demo", "?sort=size:asc,name:desc"):
                assert [one["id"] for one in await ams.all_pages(query, user=user)] == [own["id"]]
            assert len(await ams.all_pages("?os_glance_zones=all", user=user)) == 8
        assert (await ams.get(new["self"]))["os_glance_listed_in"] == "fra"
        named = await ams.all_pages(f"?id=in:{far[0]['id']},nothing,{new['id']}&limit=1")
        assert [one["id"] for one in named] == [new["id"], far[0]["id"]]
        assert len((await ams.get("/v1/images"))["images"]) == 1
        assert not ams.gateway.copies.prefetch._is_wanted(ams.known(new))

        assert await raftreg(cluster, "image", "globalize", "--zone", "fra") == 0
        await until(lambda: not any("listed_in" in ams.known(one) for one in (*far, new)), "global images")
        assert (len(await ams.all_pages("?name=ubuntu")), len(await fra.names())) == (8, 7)
        await until(lambda: ams.gateway.blobs.cache.has(ams.known(new)["locations"]), "the prefetch")


async def test_undo_deletes_no_data_and_gateways_take_the_next_import(tmp_path, fra):
    takeover, catalogue, store = fra.gateway.uplink.takeover, fra.gateway.db.catalogue, fra.gateway.store
    empty = {"status": "queued", "size": None, "checksum": None, "disk_format": "raw", "container_format": "bare"}
    filled, deleted = await put(fra, "a", **empty), await put(fra, "b")
    await fra.upload(filled, b"since the switch")
    assert await fra.status("DELETE", deleted["self"]) == 204
    await fra.drained()
    key, old = fra.known(filled)["locations"][0]["key"], fra.known(filled)
    found = {one["uuid"]: one["state"] async for one in takeover.unfinished()}
    assert found == {filled["id"]: "changed", deleted["id"]: "deleted"}
    await takeover.withdraw(found, force=True)
    await until(lambda: not any(catalogue.is_used(store.committed(), uuid) for uuid in found), "free UUIDs")
    for alias in "ab":
        await put(fra, alias, **empty)
    # After a bootstrap the feed repeats changes.
    fra.gateway.sync.intake.apply_change(old | {"deleted": True}, lambda txn: None)
    await store.durable()
    assert sorted(await fra.names()) == ["a", "b"]
    assert (store.read().count("garbage"), store.read().count("unseen")) == (0, 1)
    assert [file.read_bytes() for file in tmp_path.rglob(key)] == [b"since the switch"]


async def test_a_batch_has_any_length_and_is_for_the_own_zone_only(cluster, client):
    await client.register_zone("fra", all_projects=True)
    batch = [imported(str(n), locations=[]) for n in range(300)]
    for n, fields in ((0, {"size": -1}), (7, {"name": "\ud800"}), (299, {"properties": {"a": "x" * (2 << 20)}})):
        batch[n]["image"] |= fields
    async with cluster.client("fra-1") as own, cluster.client("ams-1") as other:
        for dry_run in (True, False):
            with pytest.raises(errors.Forbidden):
                await other.import_batch("fra", batch[1:2], dry_run=dry_run)
            results = await own.import_batch("fra", batch, dry_run=dry_run)
            assert [n for n, result in enumerate(results) if "error" in result] == [0, 7, 299]
            assert len([one async for one in own.unfinished_imports("fra")]) == (0 if dry_run else 297)


async def test_small_changes_of_large_images_drain_in_small_batches(fra, monkeypatch):
    monkeypatch.setattr("zonegw.sync.batches.BATCH_IMAGES_MAX_BYTES", 250_000)
    large = [await put(fra, alias, properties={"a": "x" * 100_000}) for alias in "abc"]
    gateway, request = fra.gateway, Request(Identity("alice", "demo", frozenset()))
    with gateway.store.transaction() as txn:
        for image in large:
            gateway.images.append_update(
                txn, request, gateway.db.catalogue.get(txn, image["id"]), Changes({"name": "n"})
            )
        assert len(gateway.sync.drainer._batches.pick(txn, gateway.db.queue.session(txn), [], len(large)).writes) == 2
    await fra.drained()
    assert await fra.names() == ["n"] * 3


async def test_a_batch_whose_answer_is_lost_is_sent_again(fra, monkeypatch):
    send = Client.import_batch

    async def unanswered(*arguments, **options):
        results = await send(*arguments, **options)
        if results[0]["ok"]["outcome"] == "created":
            raise errors.OutcomeUnknown("no answer in time")
        return results

    monkeypatch.setattr(Client, "import_batch", unanswered)
    await put(fra, "a")
    assert await fra.names() == ["a"]


async def test_clients_of_a_zone_with_a_project_map_see_their_own_ids(tmp_path, cluster, client):
    more = '[auth.projects]\ndemo = "D"\nother = "O"\n[quotas.projects.demo]\nimage_count_total = 7'
    async with running(tmp_path / "fra", registry=cluster, more=more) as fra:
        await fra.drained()
        theirs = await client.create_image(attributes={"name": "theirs", "owner": "D", "visibility": "private"})
        image = await fra.create(name="mine", owner="demo")
        assert await fra.status("POST", f"{image['self']}/members", json={"member": "other"}) == 200
        assert await fra.status("PUT", f"{image['self']}/members/other", json={"status": "accepted"}, user="bob") == 200
        await fra.drained()
        stored = await client.get_image(image["id"])
        assert (image["owner"], stored["owner"], [*stored["members"]]) == ("demo", "D", ["O"])
        assert (await fra.names("?owner=demo"), await fra.names(user="bob")) == (["mine", "theirs"], ["mine"])
        for path in (image["self"], f"/v1/images/{stored['number']}"):
            assert [one["member_id"] for one in (await fra.get(f"{path}/members"))["members"]] == ["other"]
        assert [one["owner"] for one in (await fra.get("/v1/images/detail?owner=demo"))["images"]] == ["demo"] * 2
        async with fra.ask("HEAD", f"/v1/images/{theirs['number']}") as answer:
            assert answer.headers["x-image-meta-owner"] == "demo"
        assert (await fra.get("/v2/info/usage"))["usage"]["image_count_total"] == {"limit": 7, "usage": 2}
        assert await fra.patch(image, {"op": "replace", "path": "/owner", "value": "other"}, user="root") == 200
        assert fra.known(image)["owner"] == "O"


@pytest.mark.parametrize("lines", ['a = "x"\nb = "x"', 'a = "x"\nx = "y"'])
def test_a_project_map_is_one_to_one(tmp_path, lines):
    with pytest.raises(ConfigError, match=r"auth\.projects names x twice"):
        settings(tmp_path, more=f"[auth.projects]\n{lines}")
