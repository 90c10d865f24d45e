"""A backup's decisions about volumes that need no cloud. tests/nova has the backups and restores."""

import random
import subprocess
import threading
from collections import Counter
from types import SimpleNamespace

import pytest

from tests.harness.servers.examples import DATA, ID, MONDAY_S, ROOT, night, nova_server, own_backups
from tests.harness.servers.restore_plans import planned
from zonegw.servers.adapters.cinder_records import CinderVolume, Snapshot
from zonegw.servers.backup.attached_volumes import why_no_point
from zonegw.servers.backup.rotation import to_delete
from zonegw.servers.backup.temporaries import LEASE_S, Temporaries, Temporary
from zonegw.servers.backup.volume_backup import QuotaReservations
from zonegw.servers.model.retention import Policy
from zonegw.servers.model.volumes import Volume, failed_among

pytestmark = pytest.mark.slow


def as_images(backups):
    common = {"owner": "demo", "status": "active", "size": 1, "protected": False}
    return own_backups(
        part.properties | common | {"id": part.id, "created_at": part.properties["server_described"].split()[1]}
        for part in backups
    )


@pytest.mark.parametrize(("attached", "is_covered"), [("data", True), ("new", False), ("secret", False)])
def test_a_run_without_volumes_sees_which_ones_a_recent_point_covers(attached, is_covered):
    own = as_images(night(0, [ROOT, DATA, Volume("secret", 1, omitted="encrypted")]))
    assert own.covers(own.points[0], ["root", attached]) == is_covered


def test_rotation_counts_only_complete_points_and_deletes_the_others():
    own = as_images(night(0) + night(1) + night(2)[1:] + night(3) + night(4)[:1])
    assert own.unfinished_images() == {"data 2", "root 4"}
    assert {*to_delete(own.plan_rotation(Policy(2), own.points[0]))} == {"root 0", "data 0", "data 2", "root 4"}


@pytest.mark.parametrize("omitted", ["encrypted", "excluded"])
def test_a_server_has_no_recovery_point_without_its_boot_volume(omitted):
    assert omitted in why_no_point(nova_server(image=""), [Volume("root", 1, boot_index=0, omitted=omitted), DATA])
    assert why_no_point(nova_server(image=""), [ROOT, Volume("data", 1, omitted=omitted)]) is None


@pytest.mark.parametrize(("age_s", "is_leased"), [(LEASE_S - 1, True), (LEASE_S, False)])
def test_another_machine_s_snapshots_are_abandoned_only_after_their_lease(age_s, is_leased):
    with subprocess.Popen(["true"]) as ended:
        name = f"zonegw-temporary.{ID}.{'0' * 16}.{ended.pid}.{'0' * 8}"
    snapshot = Temporary("snapshot", name, ID, Snapshot("", "available", metadata={"zonegw_renewed": str(MONDAY_S)}))
    clone = Temporary("volume", name, ID, CinderVolume("", "available", created_at="2000-01-01T00:00:00.000000"))
    assert (
        bool(Temporaries(SimpleNamespace(now_s=lambda: MONDAY_S + age_s)).names_in_use([clone, snapshot])) == is_leased
    )


@pytest.mark.parametrize("seed", range(20))
def test_failing_volumes_lose_neither_their_last_backups_nor_the_last_complete_point(seed):
    draw = random.Random(seed)
    kept, last_images, last_complete = [], {}, []
    for day in range(12):
        volumes = [ROOT, *(Volume(name, 1, omitted=draw.choice([None, "failed"])) for name in "abc")]
        new = night(day, volumes)
        last_images |= {image.id.split()[0]: image for image in new}
        if not failed_among(volumes):
            last_complete = new
        own = as_images(kept + new)
        deleted = to_delete(own.plan_rotation(Policy(1), own.points[0], failed_among(volumes)))
        kept = [image for image in kept + new if image.id not in deleted]
        assert {image.point for image in kept} == {image.point for image in [*last_images.values(), *last_complete]}
        if last_complete:
            assert planned(kept).point == last_complete
        assert planned(kept, at_s=new[0].taken_s).point == new


def test_a_volume_that_was_never_saved_does_not_send_a_restore_back_in_time():
    partial = night(1, [ROOT, Volume("new", 1, omitted="failed")])
    assert planned(night(0, [ROOT]) + partial).point == partial


def test_a_server_that_waits_for_quota_delays_none_that_fits():
    quota = QuotaReservations(lambda: Counter(gigabytes=10))
    order = []

    def back_up(size):
        with quota.reserving(Counter(gigabytes=size)):
            order.append(size)

    large, small = (threading.Thread(target=back_up, args=[size], daemon=True) for size in (9, 1))
    with quota.reserving(Counter(gigabytes=5)):
        large.start()
        small.start()
        small.join(60)
        assert order == [1]
    large.join(60)
    assert order == [1, 9]


def test_a_failed_volume_keeps_its_image_from_a_night_without_a_root_disk():
    failed = Volume("data", 1, omitted="failed")
    own = as_images(night(0)[1:] + night(1)[1:] + night(2, [ROOT, failed]))
    assert to_delete(own.plan_rotation(Policy(1), own.points[0], [failed])) == ["data 0"]


def test_a_restore_does_not_go_back_to_trade_one_failed_volume_for_another():
    older = night(0, [ROOT, Volume("a", 1), Volume("b", 1, omitted="failed")])
    newer = night(1, [ROOT, Volume("a", 1, omitted="failed"), Volume("b", 1)])
    assert planned(older + newer).point == newer
