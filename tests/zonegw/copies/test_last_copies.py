"""A protected server can come back (P12), with a real registry and real gateways."""

import asyncio
import json
import shutil
from uuid import UUID

import pytest

from raftreg import errors
from tests.harness.cli.in_process import raftreg, retire
from tests.harness.copies.replication import backup, disk, files, reported
from tests.harness.copies.two_zones import WEEK_S, site
from tests.harness.gateway import until
from tests.harness.registry import until as until_registry
from tests.harness.sizes import MIB
from tests.harness.state.replication import BACKUPS
from tests.harness.stores.entries import DEDUPLICATED

__all__ = ["site"]  # a fixture

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("home", ["connected", "cut off", "over its quota"])
@pytest.mark.parametrize("target", [{}, {"tenants": ["other"]}])
async def test_the_zone_burns_between_rotation_and_copy(site, home, target):
    await site.restart("ams", **target)
    monday = await site.rotate(0)
    await site.server("safe")
    await site.stop("ams")
    if home == "cut off":
        await site.links["fra"].disable()
        await site.fra.wait_degraded()
    elif home == "over its quota":
        await site.client.set_quota("demo", images_max=1)
    for day in (1, 2) if home != "over its quota" else (1,):
        await site.rotate(day)
    if home == "cut off":
        await site.links["fra"].enable()
    await site.fra.drained_but_parked()
    await site.stop("fra")
    await site.start("ams")

    await until(lambda: site.trashed() == {monday["id"]: True}, "the delete")
    assert await site.serves(monday) == disk(0)
    assert "day 0" not in await site.ams.names()
    assert await site.ams.status("GET", monday["self"], user="bob") == 404
    assert await site.ams.status("DELETE", monday["self"], user="root") == 404
    assert [one["copy"]["uuid"] for one in await site.client.server("server")] == [monday["id"]]
    await site.cluster.stop("a")
    assert "last copy" in " ".join((await site.zonegw("data", "deleted", "list")).split())
    assert await site.ams.data(monday) == disk(0)


async def test_the_last_copy_goes_when_its_successor_is_there_or_the_server_is_deleted(site):
    await site.restart("ams", more="[cache]\nbandwidth_max_bytes_per_s = 500_000")
    monday = await site.rotate(0)
    await site.server("safe")
    tuesday = await site.rotate(1, size=2 * MIB)
    await until(lambda: site.trashed() == {monday["id"]: True}, "the last copy")
    assert await site.ams.status("GET", monday["self"]) == 404
    await site.server("safe")
    await until(lambda: [file.stat().st_size for file in files(site.ams)] == [2 * MIB], "Monday's removal")
    assert await site.fra.status("DELETE", tuesday["self"]) == 204
    await until(lambda: not files(site.ams), "Tuesday's removal")
    assert (await site.client.servers())["servers"] == []


async def test_a_server_that_is_given_up_in_a_cut_off_zone_leaves_no_last_copy(site):
    await site.rotate(0)
    await site.server("safe")
    await site.links["fra"].disable()
    await site.fra.wait_degraded()
    assert await site.fra.status("DELETE", (await site.rotate(1))["self"]) == 204
    await site.links["fra"].enable()
    await until(lambda: not files(site.ams), "the removal")
    assert (await site.client.servers())["servers"] == []


@pytest.mark.parametrize("kind", ["backup", "other"])
async def test_no_token_and_no_command_of_the_registry_shortens_the_delay(site, kind):
    await site.client.set_rule("backups", {"tags": ["t"], "to_zones": ["ams"], "keep_s": WEEK_S})
    image = await backup(site.fra, 0, image_type=kind, tags=["t"])
    for zone in (site.fra, site.ams):
        await zone.seen(image, stores={"fra", "ams"})
    await site.client.set_rule("backups", None)
    assert (
        await site.fra.patch(image, {"op": "remove", "path": "/image_type"}, {"op": "remove", "path": "/instance_uuid"})
        == 200
    )
    for zone in (site.fra, site.ams):
        assert await zone.status("DELETE", f"/v2/stores/ams/{image['id']}", user="root") == 403
    key = next(at["key"] for at in site.ams.known(image)["locations"] if at["zone"] == "ams")
    with pytest.raises(errors.Forbidden):
        await site.client.update_image(image["id"], remove_locations=[key])
    assert await site.ams.status("DELETE", image["self"], user="root") == 204
    await until(lambda: site.trashed() == {image["id"]: False}, "the delay")
    (row,) = json.loads(await site.zonegw("data", "deleted", "list", "--json"))["images"]
    assert WEEK_S - 600 < row["left_s"] <= WEEK_S
    await site.zonegw("data", "deleted", "purge", image["id"], "--yes")
    await until(lambda: not files(site.ams), "the removal")


async def test_a_copy_that_the_home_zone_has_put_there_is_not_withdrawn_behind_the_back_of_the_rule(site):
    await site.fra.gateway.sync.zones.refresh()
    await site.links["ams"].disable()
    await site.ams.wait_degraded()
    monday = await site.fra.create(
        disk_format="raw", container_format="bare", image_type="backup", instance_uuid="server"
    )
    headers = {"Content-Type": "application/octet-stream", "X-Image-Meta-Store": "ams"}
    assert await site.fra.status("PUT", f"{monday['self']}/file", data=disk(0), headers=headers) == 204
    await site.fra.drained()
    await site.rotate(1)
    await until(lambda: site.fra.gateway.status.document()["queue_depth"] == 0, "the delete")
    await until(lambda: not site.fra.gateway.store.committed().count("far_garbage"), "withdrawals")
    await site.stop("fra")
    await site.links["ams"].enable()
    await until(lambda: site.trashed() == {monday["id"]: True}, "the last copy")
    assert await site.serves(monday) == disk(0)


async def test_a_copy_is_not_removed_unasked_just_after_its_home_zone_has_failed(site):
    image = await site.rotate(0)
    await site.ams.seen(image, stores={"fra", "ams"})
    await site.stop("fra")
    assert "may be the last copy" in await site.zonegw("data", "remove", image["id"], status=1)
    assert await site.ams.data(image) == disk(0)


async def test_the_zones_operator_removes_a_protected_copy(site):
    image = await site.rotate(0)
    await site.ams.seen(image, stores={"fra", "ams"})
    await site.client.set_rule("backups", None)
    await site.server("no_rule")
    assert "the copy in ams is being removed" in await site.zonegw("data", "remove", image["id"])
    await until(lambda: not files(site.ams), "the removal")
    assert "has no copy" in await site.zonegw("data", "remove", image["id"], status=1)


@pytest.mark.parametrize("is_cut_off", [False, True])
async def test_an_undeleted_backup_keeps_its_place_and_its_protection(site, is_cut_off):
    await site.client.set_rule("backups", BACKUPS | {"from_zones": ["fra"], "keep_s": WEEK_S})
    monday = await site.rotate(0)
    await site.server("safe")
    await site.rotate(1)
    await until(lambda: site.trashed() == {monday["id"]: False}, "the delay")
    await site.client.set_quota("demo", images_max=1)
    assert "no quota left" in await site.zonegw("data", "undelete", monday["id"], status=1)
    await site.client.set_quota("demo")
    if is_cut_off:
        await site.links["ams"].disable()
        await site.ams.wait_degraded()
    uuid = json.loads(await site.zonegw("data", "undelete", monday["id"], "--json"))["image"]
    back = {"id": uuid, "self": f"/v2/images/{uuid}"}
    if not is_cut_off:
        await site.fra.seen(back, stores={"fra", "ams"})
        assert [(one["name"], one["created_at"]) for one in await site.backups("server")][1] == (
            "day 0",
            monday["created_at"],
        )
        await reported(site.client, 2)
        assert (await site.server("safe"))["zone"] == "fra"
    assert await site.ams.status("DELETE", back["self"]) == 204
    if is_cut_off:
        await site.links["ams"].enable()
    await until(lambda: site.trashed() == {uuid: False}, "the delay of the new image")
    assert disk(0) in [file.read_bytes() for file in files(site.ams)]


@pytest.mark.parametrize("store", ["", DEDUPLICATED], ids=["whole", "deduplicated"])
async def test_kept_copies_come_back_when_the_zone_has_lost_its_database(site, store):
    await site.restart("ams", more=store)
    await site.client.set_rule("backups", BACKUPS | {"keep_s": WEEK_S})
    images = []
    for day in range(2):
        images.append(await site.rotate(day, hw_disk_bus="scsi"))
        await site.ams.seen(images[-1], stores={"fra", "ams"})
        await site.ams.drained()
    await site.stop("ams")
    await site.rotate(2)
    await site.fra.drained()
    await site.stop("fra")
    for entry in (site.directory / "ams" / "data").iterdir():
        if entry.name != "data":
            shutil.rmtree(entry) if entry.is_dir() else entry.unlink()
    await site.restart("ams")
    await until(lambda: site.trashed() == {images[0]["id"]: False, images[1]["id"]: True}, "the kept copies")
    assert await site.serves(images[1]) == disk(1)
    uuid = json.loads(await site.zonegw("data", "undelete", images[0]["id"], "--json"))["image"]
    back = await site.ams.get(f"/v2/images/{uuid}")
    assert (back["hw_disk_bus"], await site.ams.data(back)) == ("scsi", disk(0))


@pytest.mark.parametrize("bound", ["quota", "setting", "room", "count"])
async def test_a_project_that_uploads_and_deletes_in_a_loop_stops_no_other(site, bound, monkeypatch):
    if bound == "count":
        monkeypatch.setattr("zonegw.copies.retention_limits.IMAGES_MAX", 3)
    store = f'[[stores]]\nname = "default"\ntype = "filesystem"\ndirectory = "data/data"\nmax_bytes = {5 * MIB}\n'
    await site.restart("ams", more={"setting": f"[deletion]\nkept_max_bytes = {3 * MIB}", "room": store}.get(bound, ""))
    await site.client.set_quota("demo", bytes_max=MIB if bound == "quota" else None)
    await site.client.set_rule("backups", BACKUPS | {"keep_s": 86_400})

    def problem():
        return site.ams.gateway.status.document()["errors"].get("kept", "")

    for day in range(6):
        image = await backup(site.fra, day, MIB, instance_uuid=f"server {day}")
        await until(lambda image=image: problem() or len((site.fra.known(image))["locations"]) == 2, "the copy")
        if problem():
            break
        assert await site.fra.status("DELETE", image["self"]) == 204
        await until(lambda image=image: site.trashed().get(image["id"]) is False, "the delay")
    assert (day, len(site.trashed())) == (3, 3)
    assert f"project demo (3 {'deleted images' if bound == 'count' else 'MiB'} are retained" in problem()
    if bound != "room":
        assert "project demo has 3" in site.ams.gateway.status.document()["errors"]["limits"]
    await site.ams.seen(await backup(site.fra, 9, MIB, user="bob"), stores={"fra", "ams"})
    assert "3 images are being removed" in await site.zonegw("data", "deleted", "purge", "--project", "demo", "--yes")
    await site.server("safe", "server 3")
    assert not problem()
    assert site.ams.gateway.status.document()["limits_used"]["retained_copies"] == 0


async def test_last_copies_do_not_keep_their_own_successors_out(site):
    await site.restart("ams", more="[deletion]\nkept_max_bytes = 1000")
    await site.rotate(0)
    await site.server("safe")
    await site.stop("ams")
    tuesday = await site.rotate(1)
    await site.fra.drained()
    await site.start("ams")
    await site.ams.seen(tuesday, stores={"fra", "ams"})


async def test_a_zone_lists_the_backups_that_it_holds_for_one_that_lists_only_here(site):
    await site.restart("fra", images='list_new = "here"')
    await site.fra.create_active(b"no backup", name="only in fra")
    await site.ams.seen(await site.rotate(0), stores={"fra", "ams"})
    await site.ams.drained()
    assert await site.ams.names() == ["day 0"]


async def test_the_commands_speak_of_servers(site, monkeypatch):
    monkeypatch.delenv("COLUMNS", raising=False)  # as in a pipe, where each server has one line

    async def said(*arguments, status=0):
        return " ".join((await raftreg(site.cluster, *arguments, status=status)).split())

    await reported(site.client, 0)
    assert "No matching server has a backup" in await said("server", "list", status=5)
    await site.client.set_rule("backups", BACKUPS | {"from_zones": ["fra"], "keep_s": 0})
    await reported(site.client, 0)
    monday = await site.rotate(0, name="a\x1b[2J\n[bold]'")
    await site.server("safe")
    assert "\x1b" not in (listed := await said("server", "list"))
    assert "1 server: 1 safe; the oldest copy is" in listed
    assert f"{monday['id']} in ams" in await said("server", "show", "server")
    await said("server", "list", "--state", "At risk")
    await said("server", "list", "--state", "at_risk", "--project", "a name", status=5)
    assert [
        line.split()[0] for line in (await raftreg(site.cluster, "server", "list")).splitlines() if "in ams" in line
    ] == ["safe"]
    assert "raftreg zone list" in await said("server", "list", "--zone", "far", status=1)
    await site.stop("ams")
    await site.rotate(1)
    await site.server("behind")
    await said("server", "list", status=5)
    await said("server", "list", "--max-age", "2 days", "--zone", "fra, ams", "--project", " demo")
    await asyncio.sleep(2)
    assert "at most 1s old" in await said("server", "list", "--max-age", "1s", status=5)
    await site.fra.create_active(b"", block_device_mapping="[]", image_type="backup", name="on a volume")
    await site.fra.drained()
    assert "volume" in await said("rule", "list")
    found = json.loads(await raftreg(site.cluster, "server", "list", "--json", "--limit", "1", status=5))
    assert ([one["state"] for one in found["servers"]], found["more"], found["sums"]["servers"]) == (
        ["volumes"],
        True,
        2,
    )

    await site.stop("fra")
    await site.restart("ams")
    for options in (["--dry-run"], []):
        report = " ".join((await retire(site.cluster, "--force", *options)).split())
        assert "servers of fra that can be restored in another zone: 1" in report
        assert "servers of fra that have backups but can't be restored: 1" in report
        assert "rule backups ends" in report
    assert f"zonegw data undelete {monday['id']}" in await said("server", "show", "server", status=5)
    await site.client.set_rule("backups", None)
    await site.client.set_rule("ams", {"from_zones": ["ams"], "copies": 2, "keep_s": 0})

    async def is_applied():
        return not (await site.client.rules())["applying"]

    await until_registry(is_applied)
    assert f"{monday['id']} in ams" in await said("server", "show", "server", status=5)
    assert "would lose a last copy" in await said("server", "forget", "server", status=1)
    assert "This forgets 1 server" in await said("server", "forget", "--state", "volumes", status=1)
    assert "forgotten: 0" in await said("server", "forget", "--older-than", "1d", "--yes")
    kept = [file for file in files(site.ams) if file.stat().st_size]  # the empty snapshot may have been copied too
    assert kept
    assert "forgotten: 2" in await said("server", "forget", "--zone", "FRA", "--yes", "--lose-last-copies")
    assert "or was forgotten" in await said("server", "show", "server", status=1)
    await site.restart("ams")
    await until(lambda: not any(file.exists() for file in kept), "the removal of the last copy")


async def test_a_purge_by_project_names_the_id_that_was_probably_meant_and_removes_nothing(site):
    await site.client.set_rule("backups", BACKUPS | {"keep_s": WEEK_S})
    project = UUID(int=0xABC)
    image = await backup(site.fra, 0, user="root", owner=project.hex)
    await site.ams.seen(image, stores={"fra", "ams"})
    assert await site.fra.status("DELETE", image["self"], user="root") == 204
    await until(lambda: site.trashed() == {image["id"]: False}, "the retained copy")
    refusal = await site.zonegw("data", "deleted", "purge", "--project", str(project), status=1)
    assert f"did you mean {project.hex}?" in refusal
    assert list(site.trashed()) == [image["id"]]
