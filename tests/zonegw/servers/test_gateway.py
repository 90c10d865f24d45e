"""What a gateway tells `zonegw server`, with a real registry."""

import pytest

from raftreg.service.settings import to_toml
from tests.harness.copies.replication import disk
from tests.harness.copies.two_zones import WEEK_S, site
from tests.harness.gateway import until
from tests.harness.servers.backup_list import listed
from tests.harness.state.replication import BACKUPS
from tests.harness.stores.entries import DEDUPLICATED
from zonegw.blobs.ledger import owners, trash
from zonegw.data import backups

__all__ = ["site"]  # a fixture

pytestmark = pytest.mark.slow


async def test_a_zone_lists_and_lends_its_copies_without_the_registry_and_only_for_administrators(site, monkeypatch):
    monkeypatch.setattr(backups, "_PAGE_IMAGES", 2)
    await site.client.set_rule("backups", BACKUPS | {"keep_s": WEEK_S})
    await site.fra.create_active(b"no backup")
    monday = await site.rotate(0, server_name="web", other="hidden")
    await site.server("safe")
    tuesday = await site.rotate(1)
    await until(lambda: site.trashed() == {monday["id"]: False}, "the delay of the first backup")
    await site.ams.seen(tuesday)
    assert await site.ams.get("/zonegw/v1/zones/fra", user="root") == {"alive": True}
    await site.stop("fra")
    await site.links["ams"].disable()

    assert await site.ams.get("/zonegw/v1/zones/fra", user="root") == {"alive": False}
    assert await listed(site.ams, "ams") == []
    found = await listed(site.ams, "fra")
    assert [(one.id, one.kept) for one in found] == [(monday["id"], "delay"), (tuesday["id"], None)]
    assert (found[0].copies, found[0].properties) == (["ams"], {"instance_uuid": "server", "server_name": "web"})
    lend = f"/zonegw/v1/backups/{monday['id']}/lend"
    for path in ("/zonegw/v1/backups", "/zonegw/v1/zones/fra"):
        assert await site.ams.status("GET", path) == 403
    assert await site.ams.status("POST", lend) == 404
    assert await site.ams.status("GET", monday["self"]) == 404
    assert await site.ams.status("POST", f"/zonegw/v1/backups/{tuesday['id']}/lend", user="root") == 404
    assert await site.ams.status("POST", lend, user="root") == 204
    assert await site.ams.data(monday) == disk(0)
    assert await site.ams.status("GET", monday["self"], user="bob") == 404
    # Cinder goes on after a 403 here, and fails after a 404.
    locations = f"{monday['self']}/locations"
    assert [await site.ams.status("GET", locations, user=user) for user in ("alice", "bob")] == [403, 404]
    assert ("day 0" in await site.ams.names(), site.trashed()) == (False, {monday["id"]: False})
    gateway = site.ams.gateway
    assert trash.readable(gateway.store.committed(), monday["id"], gateway.db.now_us() + 86_400_000_000) is None
    with gateway.store.transaction() as txn:  # a day of running time ends the access too, whatever the date
        gateway.db.running_clock._started -= 86_400
        gateway.db.running_clock.save(txn)
        assert trash.readable(txn, monday["id"], 0) is None
        gateway.db.running_clock._started += 86_400
        gateway.db.running_clock.save(txn)
    with gateway.store.transaction() as txn:
        (copy,) = gateway.blobs.ledger.trash.get(txn, monday["id"])["locations"]
        owners.note_checked(txn, copy["key"], "", is_damaged=True)
    await gateway.store.durable()
    assert (await listed(site.ams, "fra"))[0].copies == []


@pytest.mark.release
@pytest.mark.needs("ceph")
async def test_nova_on_ceph_is_told_to_download_a_backup_that_cannot_be_copied(site, ceph):
    """Nova downloads an image after a 409 for its copy, and fails the build after any other refusal."""
    await site.client.set_rule("backups", BACKUPS | {"keep_s": WEEK_S})
    stores = f"{DEDUPLICATED}default = true\n[[stores]]\n{to_toml(ceph.store(pool=ceph.new_pool()))}"
    await site.restart("ams", more=stores)
    monday = await site.rotate(0)
    await site.server("safe")
    tuesday = await site.rotate(1)
    await until(lambda: site.trashed() == {monday["id"]: False}, "the retention of the first backup")

    async def copy(image, user="alice"):
        request = {"method": {"name": "copy-image"}, "stores": ["ams.ceph"]}
        return await site.ams.status("POST", f"{image['self']}/import", json=request, user=user)

    assert await copy(monday) == 404
    assert await site.ams.status("POST", f"/zonegw/v1/backups/{monday['id']}/lend", user="root") == 204
    assert (await copy(monday), await copy(monday, "bob")) == (409, 404)
    await site.links["ams"].disable()
    await site.stop("ams")
    await site.start("ams")
    assert (await copy(tuesday), await site.ams.data(tuesday)) == (409, disk(1))


async def test_a_policy_that_lets_everybody_operate_lets_nobody_lend_the_backup_of_another(site):
    await site.client.set_rule("backups", BACKUPS | {"keep_s": WEEK_S})
    await site.restart("ams", more='[policy]\noperate_zone = ""\n')
    monday = await site.rotate(0, visibility="community")
    await site.server("safe")
    await site.rotate(1)
    await until(lambda: site.trashed() == {monday["id"]: False}, "the delay of the first backup")
    lend = f"/zonegw/v1/backups/{monday['id']}/lend"
    assert [await site.ams.status("POST", lend, user=user) for user in ("bob", "alice")] == [403, 204]
