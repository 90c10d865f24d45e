"""The decisions about volumes that need no cloud. tests/nova has the backups and restores."""

import os
import subprocess
from types import SimpleNamespace

import pytest

from tests.zonegw.servers.examples import DAY_S, ID, MONDAY_S, backup, server
from zonegw.servers.backup.attached_volumes import why_not
from zonegw.servers.backup.new_point import NewPoint
from zonegw.servers.backup.rotation import OwnBackups, to_delete
from zonegw.servers.backup.temporaries import LEASE_S, Temporaries, Temporary
from zonegw.servers.backup.volume_backup import why_unsupported
from zonegw.servers.errors import Refused, ServerError
from zonegw.servers.jobs import Outcome
from zonegw.servers.model.backups import Series
from zonegw.servers.model.description import VOLUMES, describe
from zonegw.servers.model.details import Details
from zonegw.servers.model.retention import Policy
from zonegw.servers.model.volumes import Volume
from zonegw.servers.restore.point_selection import Wanted, add_volumes, choose, newest_of_volumes
from zonegw.servers.restore.volume_plan import Planned, VolumeOffer
from zonegw.servers.restore.volumes import VolumeCreator, surviving_originals

ROOT, DATA = Volume("root", 1, boot_index=0), Volume("data", 1)


def night(day, volumes=(ROOT, DATA), **details):
    """The backups of a recovery point, the root disk first. Each upload takes two hours."""
    shown, clock = server(image="", **{VOLUMES: []}), SimpleNamespace(now_s=lambda: now_s)
    now_s, backups = MONDAY_S + day * DAY_S, []
    point = NewPoint(clock, shown, "daily", describe(shown, "demo", set()), Details(volumes=list(volumes), **details))
    for volume in point.saved:
        properties = point.properties(volume) | {"instance_uuid": ID}
        place = {"point": properties["server_point"].split()[1], "disk": properties["server_disk"]}
        backups.append(backup(id=f"{volume.id} {day}", created_us=now_s * 10**6, properties=properties, **place))
        now_s += 7200
    return backups


def planned(backups, **options):
    item = choose(Series("demo", ID, backups[::-1]), Wanted("fra", **options), bool, Outcome(ID, "", ""))
    add_volumes(item, dict)
    return item


@pytest.mark.parametrize(
    ("backups", "at_s"),
    [(night(0) + night(1)[:1], None), (night(0) + night(1)[1:], None), (night(0) + night(1), MONDAY_S)],
)
def test_a_restore_takes_all_disks_from_one_night_which_its_snapshots_date(backups, at_s):
    assert [volume.backup.id for volume in planned(backups, at_s=at_s).volumes] == ["root 0", "data 0"]


def test_the_plan_names_the_last_backup_with_volumes_after_a_run_without_them():
    assert f"try --at {night(0)[0].point}" in planned([*night(0), backup(1)]).outcome.notes[0]


def test_the_plan_names_a_volume_that_only_an_incomplete_later_point_has():
    item = planned(night(0, [ROOT]) + night(1)[:1])
    assert "volume data is not restored" in item.outcome.notes[-1]
    assert (item.lacks_data(Wanted("fra")), item.lacks_data(Wanted("fra", at_s=MONDAY_S))) == (True, False)


def test_a_shared_volume_without_a_backup_is_lost():
    shared = Volume("shared", 1, multiattach=True, omitted="shared", saved_with="other")
    assert planned(night(0, [ROOT, shared, Volume("scratch", 1, omitted="excluded")])).lost_volumes == [shared]


@pytest.mark.parametrize(("deleted", "taken"), [((), "data 1"), ((1,), "data 0"), ((0, 1), "data 1")])
def test_a_shared_volume_is_found_after_the_server_that_saved_it_has_detached_it(deleted, taken):
    nights = night(0), night(1), night(2, [ROOT])
    for part in (part for day in deleted for part in nights[day]):
        part.kept = "delay"
    series = Series("demo", ID, [part for parts in nights for part in parts][::-1])
    assert newest_of_volumes([series], Wanted("fra"), bool)["data"].id == taken


def test_a_server_is_refused_with_an_unreadable_list_of_volumes_or_without_cinder():
    backups = night(0)
    offer = VolumeOffer(SimpleNamespace(has=lambda _: False), "demo")
    assert offer.match(planned(backups).volumes, {}) == ["Cinder in this zone's service catalogue"]
    backups[0].properties["server_more_0"] = "edited"
    with pytest.raises(ServerError, match="was edited"):
        planned(backups)


def test_a_shared_volume_can_t_be_mapped_to_the_default_type():
    offer = VolumeOffer(SimpleNamespace(has=bool, ask=lambda *_, **__: {"quota_set": {}}), "demo")
    volumes = planned(night(0, [ROOT, Volume("shared", 1, type="many", multiattach=True)])).volumes
    (missing,) = offer.match(volumes, {"many": ""})
    assert "multiattach: map 'many'" in missing


def test_a_return_to_the_first_zone_names_the_volumes_that_have_survived_there():
    volumes = planned(night(0, [ROOT, Volume("data", 1, ancestor="original")])).volumes
    metadata = {"original": {}, "other": {}, "new": {"zonegw_disk_id": "original", "zonegw_restored_from": "data"}}
    existing = [{"id": key, "status": "available", "metadata": metadata[key]} for key in metadata]
    (note,) = surviving_originals(volumes, existing)
    assert "volume original still exists" in note


@pytest.mark.parametrize(("shown", "released"), [(None, ["attachments/stale"]), (server(status="BUILD"), [])])
def test_a_repetition_releases_a_volume_that_nova_has_reserved_for_a_refused_server(monkeypatch, shown, released):
    monkeypatch.setattr("zonegw.servers.restore.volumes._RESERVED_MAX_S", 0)
    metadata, deleted = {"zonegw_restored_from": "root", "zonegw_restoring": "root 0"}, []
    volume = {"id": "new", "user_id": "me", "status": "reserved", "metadata": metadata, "created_at": ""}
    volume["attachments"] = []
    attachment = {"id": "stale", "volume_id": "new", "status": "reserved", "instance": ID}
    cloud = SimpleNamespace(
        user="me",
        token_in=lambda *_, **__: "",
        each=lambda *_, **__: [volume],
        ask=lambda *_, **__: {"volume": volume, "attachments": [attachment]},
        find=lambda _, path, *__: deleted.append(path),
        server=lambda _: shown,
    )
    (mapping,) = VolumeCreator(cloud, "demo", 1, None).restore(planned(night(0, [ROOT])).volumes, [])
    assert (mapping["uuid"], deleted) == ("new", released)


@pytest.mark.parametrize(("source", "count"), [("shared 0", 0), ("shared 1", 1)])
def test_a_note_says_that_a_shared_volume_in_use_is_from_another_backup(source, count):
    volume = {"id": "new", "user_id": "me", "status": "in-use", "attachments": [{}], "created_at": ""}
    volume |= {"metadata": {"zonegw_restored_from": "shared"}, "volume_image_metadata": {"image_id": source}}
    cloud = SimpleNamespace(user="me", each=lambda *_, **__: [volume], ask=lambda *_: {"volume": volume})
    volumes, notes = planned(night(0, [ROOT, Volume("shared", 1, multiattach=True)])).volumes[1:], []
    assert VolumeCreator(cloud, "demo", 1, None).restore(volumes, notes)[0]["uuid"] == "new"
    assert len(notes) == count


def test_the_volumes_survive_details_that_are_too_large():
    noise = os.urandom(20_000).hex()
    root = Volume("root", 1, boot_index=0, image_metadata={"hw_firmware_type": "uefi", "noise": noise})
    item = planned(night(0, [root, DATA], description=noise))
    assert item.details is None
    assert [volume.old.image_metadata for volume in item.volumes] == [{"hw_firmware_type": "uefi"}, {}]


def as_images(backups):
    common = {"owner": "demo", "status": "active", "size": 1, "protected": False}
    return OwnBackups(
        part.properties | common | {"id": part.id, "created_at": part.properties["server_described"].split()[1]}
        for part in backups
    )


@pytest.mark.parametrize(("attached", "is_covered"), [("data", True), ("new", False), ("secret", False)])
def test_a_run_without_volumes_sees_which_ones_a_recent_point_covers(attached, is_covered):
    own = as_images(night(0, [ROOT, DATA, Volume("secret", 1, omitted="encrypted")]))
    assert own.covers(own.points[0], ["root", attached]) == is_covered


def test_rotation_counts_only_complete_points_and_deletes_the_others():
    own = as_images(night(0) + night(1) + night(2)[1:] + night(3) + night(4)[:1])
    assert own.partial() == {"data 2", "root 4"}
    assert {*to_delete(own.rotated(Policy(2), own.points[0]))} == {"root 0", "data 0", "data 2", "root 4"}


@pytest.mark.parametrize("omitted", ["encrypted", "excluded"])
def test_a_server_has_no_recovery_point_without_its_boot_volume(omitted):
    assert omitted in why_not(server(image=""), [Volume("root", 1, boot_index=0, omitted=omitted), DATA])
    assert why_not(server(image=""), [ROOT, Volume("data", 1, omitted=omitted)]) is None


@pytest.mark.parametrize(("level", "reason"), [(None, "upgrade it"), (5, "needs feature level 6"), (6, "None")])
def test_volumes_need_a_gateway_that_checks_their_sizes(level, reason):
    def ask(*_, **__):
        if level is None:
            raise Refused("", 404)
        return {"level": level}

    assert reason in str(why_unsupported(SimpleNamespace(ask=ask)))


@pytest.mark.parametrize(("age_s", "is_leased"), [(LEASE_S - 1, True), (LEASE_S, False)])
def test_another_machine_s_snapshots_are_abandoned_only_after_their_lease(age_s, is_leased):
    with subprocess.Popen(["true"]) as ended:
        name = f"zonegw-temporary.{ID}.{'0' * 16}.{ended.pid}.{'0' * 8}"
    snapshot = Temporary("snapshot", name, ID, {"metadata": {"zonegw_renewed": str(MONDAY_S)}})
    clone = Temporary("volume", name, ID, {"created_at": "2000-01-01T00:00:00.000000"})
    assert bool(Temporaries(SimpleNamespace(now_s=lambda: MONDAY_S + age_s)).in_use([clone, snapshot])) == is_leased


def test_an_unfinished_volume_is_reused_only_with_the_planned_type():
    volume = Planned(Volume("old", 1), backup(0), "id", "fast")
    metadata = {"zonegw_restored_from": "old", "zonegw_restoring": volume.backup.id}
    shown = {"user_id": "operator", "status": "available", "metadata": metadata}
    assert [volume.is_restored_as(shown | {"volume_type": name}, "operator") for name in ("fast", "slow")] == [
        True,
        False,
    ]
