"""Only changes of other zones' private images may wait for a common commit."""

import pytest

from tests.harness.gateway import running
from tests.harness.registry import registry
from zonegw.database import local_store
from zonegw.sync.refetchable import is_refetchable

BACKUP = {
    "owner": "demo",
    "visibility": "shared",
    "members": {},
    "status": "active",
    "home_zone": "ams",
    "locations": [{"zone": "ams"}],
}


@pytest.mark.parametrize(
    ("before", "after"), [(None, BACKUP), (BACKUP | {"status": "queued", "locations": []}, BACKUP), (BACKUP, None)]
)
def test_the_life_of_another_zones_backup_may_be_undone(before, after):
    assert is_refetchable(before, after, "fra")


@pytest.mark.parametrize(
    "difference",
    [
        {"visibility": "public"},
        {"visibility": "community"},
        {"members": {"other": {}}},
        {"status": "deactivated"},
        {"listed_in": ["ams"]},
        {"home_zone": "fra"},
        {"locations": [{"zone": "ams"}, {"zone": "fra"}]},
    ],
    ids=str,
)
def test_no_change_to_from_or_of_such_an_image_may_be_undone(difference):
    image = BACKUP | difference
    for before, after in ((BACKUP, image), (image, BACKUP), (image, image), (image, None)):
        assert not is_refetchable(before, after, "fra")


def test_a_transfer_to_another_owner_may_not_be_undone():
    assert not is_refetchable(BACKUP, BACKUP | {"owner": "other"}, "fra")


async def test_a_following_zone_lists_private_images_without_a_commit_and_a_public_one_after_its_commit(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(local_store, "UNSYNCED_MAX_S", 3600)
    async with (
        registry(tmp_path / "registry") as cluster,
        cluster.client() as client,
        running(tmp_path / "fra", registry=cluster) as zone,
    ):
        await zone.drained()
        store, commits = zone.gateway.store, []
        store.on_commit(commits.append)
        for number in range(30):
            image = await client.create_image(attributes={"name": f"{number:02}", "owner": "demo"})
            await zone.seen({"id": image["uuid"]})
            assert (await zone.names("?sort=name:desc"))[0] == f"{number:02}"
        assert len(commits) < 10, "a few are for other things, such as the time of the last contact"

        image = await client.create_image(attributes={"name": "base", "visibility": "public"})
        await zone.seen({"id": image["uuid"]})
        assert zone.gateway.db.catalogue.get(store._last_commit(), image["uuid"]) is not None
