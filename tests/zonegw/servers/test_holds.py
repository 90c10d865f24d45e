"""Holds, the quota of a rollback's backups, and the record of deleted points, with real gateways and a registry."""

import pytest

from raftreg.errors import RegistryError
from raftreg.listeners import time_slices
from tests.harness.copies.replication import backup
from tests.harness.copies.two_zones import site
from tests.harness.gateway import until
from tests.harness.registry import until as until_registry
from zonegw.database import deleted_points
from zonegw.database.store import next_iteration

__all__ = ["site"]  # a fixture

pytestmark = pytest.mark.slow
HOLD = "os_glance_hold_rollback-web"
RESULT = "os_glance_rollback_result"


async def place(zone, *images, holder="rollback-web", **more):
    body = {"images": [image["id"] for image in images]} | more
    async with zone.ask("POST", f"/zonegw/v1/holds/{holder}/place", json=body, user="root") as response:
        assert response.status == 200
        return (await response.json())["missing"]


async def release(zone, *images, holder="rollback-web"):
    body = {"images": [image["id"] for image in images]}
    assert await zone.status("POST", f"/zonegw/v1/holds/{holder}/release", json=body, user="root") == 204


async def test_a_held_backup_stays_in_every_zone_until_its_last_hold_is_released(site):
    image = await backup(site.fra, 0, instance_uuid="web")
    other = await site.fra.create_active(b"no backup")
    assert await place(site.fra, image, other, {"id": "nonsense"}) == [other["id"], "nonsense"]
    await site.ams.seen(image, status="active")
    await place(site.ams, image, holder="restore-ams")
    for zone in (site.fra, site.ams):
        await until(
            lambda zone=zone: len(zone.known(image)["properties"].keys() & {HOLD, "os_glance_hold_restore-ams"}) == 2,
            "both holds",
        )
        assert [await zone.status("DELETE", image["self"], user=user) for user in ("alice", "root")] == [403, 403]
        assert await zone.rename(image, "other") == 403
        assert await zone.patch(image, {"op": "remove", "path": f"/{HOLD}"}) == 403
        assert await zone.status("POST", "/zonegw/v1/holds/rollback-web/release", json={"images": [image["id"]]}) == 403
        held = await zone.get("/zonegw/v1/backups?held=true", user="root")
        assert [row["id"] for row in held["backups"]] == [image["id"]]
    with pytest.raises(RegistryError, match="is held by restore-ams"):
        await site.client.delete_image(image["id"])
    assert await site.fra.rename(image, "by the operator", user="root") == 200

    await release(site.fra, image)
    assert await site.fra.status("DELETE", image["self"]) == 403
    await release(site.fra, image, holder="restore-ams")
    assert await site.fra.status("DELETE", image["self"]) == 204
    await site.ams.gone(image)


async def test_a_tenant_can_neither_create_a_hold_nor_an_exemption(site):
    for name in (HOLD, "os_glance_quota_exempt", RESULT):
        async with site.fra.ask("POST", "/v2/images", json={name: "true"}) as response:
            assert response.status == 403 or name not in await response.json()


async def test_a_rollbacks_progress_ends_with_its_hold_and_its_result_stays_in_every_zone(site):
    image = await backup(site.fra, 0, instance_uuid="web")
    await place(site.fra, image)
    since = site.fra.known(image)["properties"][HOLD]

    async def listed(zone):
        (row,) = (await zone.get("/zonegw/v1/backups?zone=fra", user="root"))["backups"]
        return row["properties"]

    progress = "a long record " * 2000
    await place(site.fra, image, progress=progress)
    await place(site.fra, image, quota_exempt=True, result="replaced")
    assert (await listed(site.fra))[HOLD] == f"{since} {progress}"
    for bad in ("x" * 32_769, "\x1b[2J", 7):
        body = {"images": [image["id"]], "progress": bad}
        assert await site.fra.status("POST", "/zonegw/v1/holds/rollback-web/place", json=body, user="root") == 400
    await place(site.fra, image, progress="")
    assert (await listed(site.fra))[HOLD] == since

    await release(site.fra, image)
    assert await site.fra.patch(image, {"op": "remove", "path": f"/{RESULT}"}) == 403
    assert await site.fra.patch(image, {"op": "replace", "path": f"/{RESULT}", "value": "forged"}) == 403
    await site.fra.drained()
    await until(lambda: RESULT in (site.ams.known(image) or {}).get("properties", ()), "the result")
    assert (await listed(site.ams))[RESULT] == "replaced"
    assert not site.fra.parked()


async def test_a_partitioned_zone_holds_another_zones_backup_and_a_late_hold_is_not_parked(site):
    kept, deleted = [await backup(site.fra, day, instance_uuid="web") for day in (0, 1)]
    await site.ams.seen(deleted, status="active")
    await site.links["ams"].disable()
    assert await place(site.ams, kept, deleted) == []
    assert await site.fra.status("DELETE", deleted["self"]) == 204
    await site.fra.drained()
    await site.links["ams"].enable()
    await site.ams.drained()
    await until(lambda: HOLD in site.fra.known(kept)["properties"], "the hold")
    assert not site.ams.parked()


async def test_the_backups_of_a_rollback_leave_their_projects_quota_free_until_they_are_deleted(site):
    saved = await backup(site.fra, 0, instance_uuid="web")
    await site.fra.drained()
    await site.client.set_quota(saved["owner"], images_max=1, bytes_max=saved["size"])
    await place(site.fra, saved, quota_exempt=True)
    await release(site.fra, saved)
    await backup(site.fra, 1, instance_uuid="web")
    await site.fra.drained()
    assert not site.fra.parked()

    assert await site.fra.status("DELETE", saved["self"]) == 204
    await site.fra.create()

    async def is_refused():
        return bool(site.fra.parked())

    await until_registry(is_refused, 60)


async def test_a_zone_remembers_a_bounded_number_of_its_deleted_points_whoever_deletes_them(site, monkeypatch):
    monkeypatch.setattr(deleted_points, "POINTS_MAX", 2)
    images = [await backup(site.fra, day, instance_uuid="web", backup_type="daily") for day in range(3)]
    await site.ams.seen(images[-1], status="active")
    for zone, image in zip((site.fra, site.fra, site.ams), images, strict=True):
        assert await zone.status("DELETE", image["self"]) == 204
        await site.fra.gone(image)
    path = f"/zonegw/v1/deleted-points?project={images[0]['owner']}&server=web"
    points = (await site.fra.get(path, user="root"))["points"]
    assert [(point["id"], point["type"]) for point in points] == [(image["id"], "daily") for image in images[:0:-1]]
    assert await site.ams.get(path, user="root") == {"points": []}
    assert await site.fra.get(f"{path}2", user="root") == {"points": []}
    assert await site.fra.status("GET", path) == 403


@pytest.mark.parametrize(("records", "transactions"), [({}, 3), ({"progress": "step"}, 1), ({"result": "done"}, 1)])
async def test_holds_are_placed_in_time_slices_but_a_record_in_one_transaction(
    site, monkeypatch, records, transactions
):
    images = [await backup(site.fra, number, instance_uuid="web") for number in range(3)]
    store, pauses = site.fra.gateway.store, []
    pause = store.pause

    async def counted(wait=next_iteration):
        pauses.append(wait)
        await pause(wait)

    monkeypatch.setattr(store, "pause", counted)
    monkeypatch.setattr(time_slices, "is_over", lambda: True)
    assert await place(site.fra, *images, **records) == []
    assert pauses.count(time_slices.give_way) == transactions - 1
    assert all(HOLD in site.fra.known(image)["properties"] for image in images)
    await release(site.fra, *images)
    assert not any(HOLD in site.fra.known(image)["properties"] for image in images)
