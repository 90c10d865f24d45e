"""Access that was withdrawn stays withdrawn after a restore of the registry, if any zone knew of it."""

import contextlib

import pytest

from raftreg.model.feature_levels import FEATURE_LEVEL, FEATURE_LEVEL_MIN
from tests.harness.gateway import until
from tests.harness.restoring import in_epoch, parked, restorable, zone_of
from zonegw.database import metadefs, schema
from zonegw.images import lost_withdrawals

pytestmark = pytest.mark.slow


def replace(name, value):
    return lambda zone, image: zone.patch(image, {"op": "replace", "path": f"/{name}", "value": value}, user="root")


def request(method, path="", **options):
    return lambda zone, image: zone.status(method, image["self"] + path, user="root", **options)


SHARE = request("POST", "/members", json={"member": "other"})
PUBLISH = replace("visibility", "public")
# By name: the attributes with which bob gets the image's data, how he loses them, and how he gets them again.
WITHDRAWALS = {
    "revoked": ({"visibility": "shared"}, request("DELETE", "/members/other"), SHARE),
    "unshared": ({"visibility": "shared"}, replace("visibility", "private"), replace("visibility", "shared")),
    "private": ({"visibility": "community"}, replace("visibility", "private"), PUBLISH),
    "deactivated": (
        {"visibility": "public"},
        request("POST", "/actions/deactivate"),
        request("POST", "/actions/reactivate"),
    ),
    "given away": ({"visibility": "private", "owner": "other"}, replace("owner", "demo"), replace("owner", "other")),
    "deleted": ({"visibility": "public"}, request("DELETE"), PUBLISH),
}


async def grant_all(zone, names=WITHDRAWALS):
    """Create an image for each kind of withdrawal, to which bob has access."""
    images = {}
    for name in names:
        attributes = {"owner": "demo"} | WITHDRAWALS[name][0]
        images[name] = await zone.create_active(b"secret", user="root", name=name, **attributes)
        if attributes["visibility"] == "shared":
            assert await SHARE(zone, images[name]) == 200
    await zone.drained()
    return images


async def withdraw_all(zone, images):
    for name, image in images.items():
        assert await WITHDRAWALS[name][1](zone, image) in (200, 204)
    await zone.drained()


async def grant_again(zone, images):
    for name, image in images.items():
        assert await WITHDRAWALS[name][2](zone, image) in (200, 204), name
    await zone.drained()


async def caught_up(registry, *zones):
    """Wait until each zone's catalogue has all that the registry has now."""
    async with registry.cluster.client() as client:
        marker = await client.create_image(attributes={"name": "marker", "visibility": "public"})
    for zone in zones:
        await zone.seen({"id": marker["uuid"]})


async def open_to_bob(zone, images):
    """Return the names of the active images that any route shows to bob, or whose data it doesn't refuse him."""
    listed = (await zone.get("/v2/images?visibility=all&member_status=all", user="bob"))["images"]
    found = {image["name"] for image in listed if image["status"] == "active"}
    listed = (await zone.get("/v1/images/detail?is_public=none", user="bob"))["images"]
    found |= {image["name"] for image in listed if image["status"] == "active"}
    for name, image in images.items():
        for path in (image["file"], f"/v1/images/{image['os_glance_v1_id']}"):
            if await zone.status("GET", path, user="bob") not in (403, 404):
                found.add(name)
    return found & {*images}


async def settled(registry, zone, epoch=3):
    """Wait until the zone is in the epoch, and the registry has all withdrawals that the zone knows."""
    await in_epoch(zone, epoch)
    worker = zone.gateway.metadata.withdrawals.worker()
    for _ in range(100):
        await caught_up(registry, zone)
        if await worker.step() is None:
            return
        await zone.drained()
    raise AssertionError("the zone still withholds access")


@contextlib.asynccontextmanager
async def after_lost_withdrawals(tmp_path, *, level=FEATURE_LEVEL, restricted=False, **limits):
    """Yield the restored registry, ams and the images. Only ams knows of the withdrawals, since fra is lost."""
    async with restorable(tmp_path, level=level) as registry, zone_of(registry, tmp_path, "ams", **limits) as ams:
        if restricted:
            async with registry.cluster.client() as client:
                await client.restrict_zone("ams", ["other"], force=True)
        async with zone_of(registry, tmp_path) as fra:
            is_small = restricted or limits  # such a zone doesn't learn an image's new owner
            images = await grant_all(fra, [name for name in WITHDRAWALS if not is_small or name != "given away"])
            await caught_up(registry, ams)
            assert await open_to_bob(ams, images) == {*images}
            backup = await registry.save()
            await withdraw_all(fra, images)
            await caught_up(registry, ams)
            assert await open_to_bob(ams, images) == set()
        await registry.restore(backup, ams)
        await in_epoch(ams, 3)
        assert await open_to_bob(ams, images) == set()
        yield registry, ams, images, backup


@pytest.mark.parametrize("limits", [{}, {"tenants": ["other"]}], ids=["whole catalogue", "small zone"])
async def test_a_zone_that_knew_withdraws_the_access_for_all_zones(tmp_path, limits):
    async with after_lost_withdrawals(tmp_path, **limits) as (registry, ams, images, _):
        await settled(registry, ams)
        async with zone_of(registry, tmp_path / "empty") as empty:
            assert await open_to_bob(empty, images) == set()
            assert await empty.status("GET", images["deleted"]["self"]) == 200  # its owner still has it
        assert (
            await open_to_bob(ams, images),
            parked(ams),
            ams.gateway.status.document()["errors"].get("withdrawals"),
        ) == (set(), [], None)


async def test_a_second_restore_reopens_nothing_and_a_later_decision_holds(tmp_path, monkeypatch):
    async with after_lost_withdrawals(tmp_path) as (registry, ams, images, backup):
        await settled(registry, ams)
        await registry.restore(backup, ams, epoch=5)
        await settled(registry, ams, 5)
        assert await open_to_bob(ams, images) == set()
        async with zone_of(registry, tmp_path / "empty") as empty:
            assert await open_to_bob(empty, images) == set()
        async with registry.cluster.client() as client:
            for name, changes in {
                "revoked": {"set_members": {"other": {}}},
                "unshared": {"set": {"visibility": "shared"}},
                "private": {"set": {"visibility": "public"}},
                "deactivated": {"set": {"status": "active"}},
                "given away": {"set": {"owner": "other"}},
                "deleted": {"set": {"visibility": "public"}},
            }.items():
                await client.update_image(images[name]["id"], **changes)
        await settled(registry, ams, 5)
        assert await open_to_bob(ams, images) == {*images}

        assert list(ams.gateway.store.read().scan(schema.ACCESS_CAPS))
        monkeypatch.setattr(lost_withdrawals, "CAP_KEPT_S", 0)
        await settled(registry, ams, 5)
        assert list(ams.gateway.store.read().scan(schema.ACCESS_CAPS)) == []


@pytest.mark.parametrize(
    ("options", "remedy"), [({"restricted": True}, "is restricted"), ({"level": FEATURE_LEVEL_MIN}, "level raise")]
)
async def test_a_zone_that_cannot_tell_the_registry_still_refuses_and_reports_it(tmp_path, options, remedy):
    async with after_lost_withdrawals(tmp_path, **options) as (registry, ams, images, _):
        problem = ams.gateway.metadata.withdrawals.problem
        await until(lambda: remedy in (problem.text or ""), "the problem")
        assert (await open_to_bob(ams, images), parked(ams)) == (set(), [])
        if "level" in options:
            async with registry.cluster.client() as client:
                await registry.cluster.peers["a"].proposer.propose([{"op": "raise_level", "actor": {}, "level": 9}])
                await until(lambda: problem.text is None, "the end of the problem")
                await settled(registry, ams)
                assert (await client.get_image(images["private"]["id"]))["visibility"] == "private"


async def test_writes_that_a_zone_sends_again_reopen_nothing(tmp_path):
    async with restorable(tmp_path) as registry, zone_of(registry, tmp_path, "ams") as ams:
        async with zone_of(registry, tmp_path) as fra:
            backup = await registry.save()
            images = await grant_all(fra)
            assert await PUBLISH(fra, images["private"]) == 200
            await fra.drained()
        async with registry.cluster.client() as client:  # an operator's writes, which no zone sends again
            await client.update_image(images["revoked"]["id"], remove_members=["other"])
            await client.update_image(images["unshared"]["id"], {"visibility": "private"})
            await client.update_image(images["private"]["id"], {"visibility": "private"})
            await client.update_image(images["deactivated"]["id"], {"status": "deactivated"})
            await client.update_image(images["given away"]["id"], {"owner": "demo"})
            await client.delete_image(images["deleted"]["id"])
        await caught_up(registry, ams)
        await registry.restore(backup, ams)
        await settled(registry, ams)
        async with zone_of(registry, tmp_path) as fra:  # it has seen no withdrawal
            await in_epoch(fra, 3)
            await caught_up(registry, ams)
            assert await open_to_bob(ams, images) == set()
            await settled(registry, ams)
            await settled(registry, fra)
            assert (await open_to_bob(fra, images), parked(fra), parked(ams)) == (set(), [], [])


@pytest.mark.parametrize("is_backup_later", [False, True])
async def test_a_zone_that_missed_the_end_of_a_withdrawal_does_not_bring_it_back(tmp_path, is_backup_later):
    async with restorable(tmp_path) as registry:
        async with zone_of(registry, tmp_path) as fra:
            images = await grant_all(fra, [name for name in WITHDRAWALS if name != "deleted"])
            backup = await registry.save()
            async with zone_of(registry, tmp_path, "ams") as ams:
                await withdraw_all(fra, images)
                await caught_up(registry, ams)
            await grant_again(fra, images)
            if is_backup_later:
                backup = await registry.save("later")
        await registry.restore(backup)
        async with zone_of(registry, tmp_path, "ams") as ams:
            await settled(registry, ams)  # before fra sends its writes again, which must not conflict
            async with zone_of(registry, tmp_path) as fra:
                await settled(registry, fra)
                await settled(registry, ams)
                assert await open_to_bob(ams, images) == await open_to_bob(fra, images) == {*images}
                assert parked(fra) == parked(ams) == []


async def test_a_member_cannot_keep_a_revoked_share_by_accepting_it(tmp_path):
    async with restorable(tmp_path) as registry:
        async with zone_of(registry, tmp_path) as fra, zone_of(registry, tmp_path, "ams") as ams:
            images = await grant_all(fra, ["revoked"])
            backup = await registry.save()
            await withdraw_all(fra, images)
            await caught_up(registry, ams)
        await registry.restore(backup)
        async with registry.cluster.client() as client:
            await client.update_image(images["revoked"]["id"], set_members={"other": {"status": "accepted"}})
            async with zone_of(registry, tmp_path, "ams") as ams:
                await settled(registry, ams)
            assert (await client.get_image(images["revoked"]["id"]))["members"] == {}


async def test_a_zone_that_has_missed_two_restores_withdraws_what_the_first_has_lost_and_nothing_else(tmp_path):
    async with restorable(tmp_path) as registry:
        async with zone_of(registry, tmp_path) as fra, zone_of(registry, tmp_path, "ams") as ams:
            images = await grant_all(fra)
            first = await registry.save()
            await withdraw_all(fra, images)
            await caught_up(registry, ams)
        await registry.restore(first)
        async with registry.cluster.client() as client:
            await client.update_image(images["private"]["id"], {"visibility": "public"})
            for _ in range(30):  # the second backup has a higher revision than any that ams knows
                await client.create_image(attributes={"name": "later"})
        await registry.restore(await registry.save("second"))
        async with zone_of(registry, tmp_path, "ams") as ams:
            await settled(registry, ams, 5)
            assert await open_to_bob(ams, images) == {"private"}


async def test_a_restore_that_loses_a_whole_epoch_reopens_nothing(tmp_path):
    async with restorable(tmp_path) as registry:
        async with zone_of(registry, tmp_path) as fra:
            images = await grant_all(fra)
        earlier = await registry.save()
        async with registry.cluster.client() as client:
            for _ in range(30):
                await client.create_image(attributes={"name": "later"})
        later = await registry.save("later")
        await registry.restore(earlier)
        async with zone_of(registry, tmp_path) as fra, zone_of(registry, tmp_path, "ams") as ams:
            await in_epoch(fra, 3)
            await withdraw_all(fra, images)
            await caught_up(registry, ams)
        await registry.restore(later, epoch=5)
        async with zone_of(registry, tmp_path, "ams") as ams:
            await settled(registry, ams, 5)
            assert await open_to_bob(ams, images) == set()


async def test_a_namespace_that_was_made_private_given_away_or_deleted_stays_hidden(tmp_path):
    path = "/v2/metadefs/namespaces"
    before = {"hidden": ("public", "demo"), "moved": ("private", "other"), "opened": ("private", "demo")}
    after = {"hidden": ("private", "demo"), "moved": ("private", "demo"), "opened": ("public", "demo")}
    before["deleted"] = ("public", "demo")

    async def write(namespaces):
        async with registry.cluster.client() as client:
            for name, (visibility, owner) in namespaces.items():
                await client.set_metadef(name, {"visibility": visibility, "owner": owner})
        await caught_up(registry, ams)

    async def shown_to_bob(zone):
        return {found["namespace"] for found in (await zone.get(path, user="bob"))["namespaces"]} & {*before}

    async with restorable(tmp_path) as registry, zone_of(registry, tmp_path, "ams") as ams:
        await write(before)
        assert await shown_to_bob(ams) == {"hidden", "moved", "deleted"}
        backup = await registry.save()
        async with registry.cluster.client() as client:
            await client.set_metadef("deleted", None)
        await write(after)
        await registry.restore(backup, ams)
        await in_epoch(ams, 3)
        await caught_up(registry, ams)
        assert await shown_to_bob(ams) == set()
        await until(lambda: not metadefs.withheld(ams.gateway.store.read()), "the registry to learn of it")
        async with zone_of(registry, tmp_path / "empty") as empty:
            await caught_up(registry, empty)
            assert await shown_to_bob(empty) == set()
        await write(before)
        assert await shown_to_bob(ams) == {"hidden", "moved", "deleted"}
