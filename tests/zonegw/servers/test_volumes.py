"""A restore's decisions about volumes that need no cloud. tests/nova has the backups and restores."""

import os
from types import SimpleNamespace

import pytest

from tests.harness.servers.examples import DATA, ID, MONDAY_S, ROOT, backup, night, server
from tests.harness.servers.restore_plans import planned
from zonegw.servers.adapters.cinder_records import Attachment, CinderVolume, ListedAttachment, VolumeType
from zonegw.servers.errors import ServerError
from zonegw.servers.model.backups import Series
from zonegw.servers.model.volumes import Volume
from zonegw.servers.restore.options import RestoreOptions
from zonegw.servers.restore.point_selection import newest_volume_backups
from zonegw.servers.restore.volume_plan import VolumeOffer, VolumePlan, surviving_originals
from zonegw.servers.restore.volumes import VolumeCreator


def cloud_with(volume):
    cinder = SimpleNamespace(
        list_volumes=lambda **_: [volume], get_volume=lambda _: volume, list_cached_copies=lambda _: []
    )
    return SimpleNamespace(user="me", cinder=cinder, keystone=SimpleNamespace(member_token=str))


@pytest.mark.parametrize(
    ("backups", "at_s"),
    [(night(0) + night(1)[:1], None), (night(0) + night(1)[1:], None), (night(0) + night(1), MONDAY_S)],
)
def test_a_restore_takes_all_disks_from_one_night_which_its_snapshots_date(backups, at_s):
    assert [volume.backup.id for volume in planned(backups, at_s=at_s).volumes] == ["root 0", "data 0"]


def test_the_plan_names_the_last_backup_with_volumes_after_a_run_without_them():
    assert f"try --at {night(0)[0].point}" in planned([*night(0), backup(1)]).outcome.notes[0]


def test_the_plan_names_a_volume_that_only_an_incomplete_later_point_has():
    plan = planned(night(0, [ROOT]) + night(1)[:1])
    assert "volume data is not restored" in plan.outcome.notes[-1]
    assert (plan.lacks_data(RestoreOptions("fra")), plan.lacks_data(RestoreOptions("fra", at_s=MONDAY_S))) == (
        True,
        False,
    )


def test_a_shared_volume_without_a_backup_is_lost():
    shared = Volume("shared", 1, multiattach=True, omitted="shared", saved_with="other")
    assert planned(night(0, [ROOT, shared, Volume("scratch", 1, omitted="excluded")])).lost_volumes == [shared]


@pytest.mark.parametrize(("deleted", "taken"), [((), "data 1"), ((1,), "data 0"), ((0, 1), "data 1")])
def test_a_shared_volume_is_found_after_the_server_that_saved_it_has_detached_it(deleted, taken):
    nights = night(0), night(1), night(2, [ROOT])
    for part in (part for day in deleted for part in nights[day]):
        part.kept = "delay"
    series = Series("demo", ID, [part for parts in nights for part in parts][::-1])
    assert newest_volume_backups([series], RestoreOptions("fra"), bool)["data"].id == taken


def test_a_server_is_refused_with_an_unreadable_list_of_volumes_or_without_cinder():
    backups = night(0)
    offer = VolumeOffer(SimpleNamespace(cinder=SimpleNamespace(exists=False)), "demo")
    assert offer.match(planned(backups).volumes, {}) == ["Cinder in this zone's service catalogue"]
    backups[0].properties["server_more_0"] = "edited"
    with pytest.raises(ServerError, match="was edited"):
        planned(backups)


def test_a_shared_volume_can_t_be_mapped_to_the_default_type():
    offer = VolumeOffer(SimpleNamespace(cinder=SimpleNamespace(exists=True, free_quota=lambda _: {})), "demo")
    volumes = planned(night(0, [ROOT, Volume("shared", 1, type="many", multiattach=True)])).volumes
    (missing,) = offer.match(volumes, {"many": ""})
    assert "multiattach: map 'many'" in missing


def test_a_return_to_the_first_zone_names_the_volumes_that_have_survived_there():
    volumes = planned(night(0, [ROOT, Volume("data", 1, ancestor="original")])).volumes
    metadata = {"original": {}, "other": {}, "new": {"zonegw_disk_id": "original", "zonegw_restored_from": "data"}}
    existing = [CinderVolume(key, "available", metadata=metadata[key]) for key in metadata]
    (note,) = surviving_originals(volumes, existing)
    assert "volume original still exists" in note


@pytest.mark.parametrize(("shown", "released"), [(None, ["stale"]), (server(status="BUILD"), [])])
def test_a_repetition_releases_a_volume_that_nova_has_reserved_for_a_refused_server(monkeypatch, shown, released):
    monkeypatch.setattr("zonegw.servers.restore.volumes._RESERVED_MAX_S", 0)
    metadata, deleted = {"zonegw_restored_from": "root", "zonegw_restoring": "root 0"}, []
    cloud = cloud_with(CinderVolume("new", "reserved", user_id="me", metadata=metadata))
    cloud.cinder.list_reservations = lambda *_: [ListedAttachment("stale", "new", "reserved", ID)]
    cloud.cinder.delete_attachment = lambda attachment_id, _: deleted.append(attachment_id)
    cloud.nova = SimpleNamespace(find_server=lambda _: shown)
    (mapping,) = VolumeCreator(cloud, "demo", 1, None).restore(planned(night(0, [ROOT])).volumes, [])
    assert (mapping.uuid, deleted) == ("new", released)


@pytest.mark.parametrize(("source", "count"), [("shared 0", 0), ("shared 1", 1)])
def test_a_note_says_that_a_shared_volume_in_use_is_from_another_backup(source, count):
    volume = CinderVolume("new", "in-use", user_id="me", attachments=[Attachment()])
    volume.metadata = {"zonegw_restored_from": "shared"}
    volume.image_metadata = {"image_id": source}
    cloud = cloud_with(volume)
    volumes, notes = planned(night(0, [ROOT, Volume("shared", 1, multiattach=True)])).volumes[1:], []
    assert VolumeCreator(cloud, "demo", 1, None).restore(volumes, notes)[0].uuid == "new"
    assert len(notes) == count


def test_the_volumes_survive_details_that_are_too_large():
    noise = os.urandom(20_000).hex()
    root = Volume("root", 1, boot_index=0, image_metadata={"hw_firmware_type": "uefi", "noise": noise})
    plan = planned(night(0, [root, DATA], description=noise))
    assert plan.details is None
    assert [volume.old.image_metadata for volume in plan.volumes] == [{"hw_firmware_type": "uefi"}, {}]


def test_an_unfinished_volume_is_reused_only_with_the_planned_type():
    volume = VolumePlan(Volume("old", 1), backup(0), VolumeType("id", "fast"))
    metadata = {"zonegw_restored_from": "old", "zonegw_restoring": volume.backup.id}
    existing = CinderVolume("new", "available", user_id="operator", metadata=metadata, volume_type="fast")
    assert volume.is_restored_as(existing, "operator")
    existing.volume_type = "slow"
    assert not volume.is_restored_as(existing, "operator")
