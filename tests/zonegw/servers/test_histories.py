"""The histories of volumes and of restored servers, in retention, the report and the planner."""

import pytest

from tests.harness.state.replication import lease
from tests.harness.state.servers import listed
from tests.harness.state_life import Life, a_state
from tests.zonegw.servers.fleet import Fleet, Guest
from zonegw.servers.backup.deleted_servers import inherited_points
from zonegw.servers.model.lineage import Lineage
from zonegw.servers.model.retention import Policy
from zonegw.servers.restore.options import RestoreOptions

pytestmark = pytest.mark.slow


@pytest.fixture
def fleet(tmp_path):
    with a_state(tmp_path) as view:
        yield Fleet(Life(view), keep=1)


def relatives(fleet):
    return {
        row["server"]: [(other["relation"], other["runs_twice"]) for other in row.get("relatives", ())]
        for row in listed(fleet.life)
    }


def test_a_detached_volume_keeps_its_image_and_its_record_until_another_server_has_saved_it(fleet):
    volume = fleet.new_volume()
    first = Guest(fleet.new_id(), [volume])
    fleet.night([first])
    first.volumes = []
    fleet.night([first])
    fleet.night([first])
    (history,) = fleet.planned().remaining_volumes()
    assert (history.volume, len(fleet.images())) == (volume, 2)
    second = Guest(fleet.new_id(), [volume])
    for _ in range(3):
        fleet.night([first, second])
    assert [image in fleet.numbers for image in fleet.saved[volume.id]] == [False, False, False, True]


def test_the_backups_of_a_deleted_volume_rotate_with_its_server(fleet):
    guest = Guest(fleet.new_id(), [fleet.new_volume()])
    fleet.night([guest])
    del fleet.in_cinder[guest.volumes.pop().id]
    fleet.night([guest])
    assert len(fleet.images()) == 1


def test_a_volume_in_two_recovery_points_goes_to_the_later_server_and_is_named_if_that_is_not_restored(fleet):
    volume = fleet.new_volume()
    first, second = (Guest(fleet.new_id(), [volume]) for _ in range(2))
    fleet.night([first, second])
    options = RestoreOptions("fra")
    assert [(len(plan.volumes), plan.lacks_data(options)) for plan in fleet.planned().plans] == [(0, False), (1, False)]
    (plan,) = fleet.planned(servers=[first.id]).plans
    assert plan.lacks_data(options)
    assert "has a newer backup" in str(plan.outcome.notes)


def test_a_second_loss_restores_what_the_server_wrote_in_the_other_zone(fleet):
    original = Guest(fleet.new_id(), [fleet.new_volume()])
    before = fleet.save(original)
    abroad = fleet.save(fleet.restored(original, "ams"))
    points = fleet.planned()
    assert ([plan.backup.id for plan in points.plans], points.remaining_volumes()) == ([abroad], [])
    (named,) = fleet.planned(servers=[original.id]).plans
    assert named.backup.id == before
    assert "--from ams" in str(named.outcome.notes)


def test_a_server_runs_twice_until_the_original_is_deleted_or_its_zone_is_unreachable(fleet):
    fleet.save(original := Guest(fleet.new_id()))
    fleet.save(restored := fleet.restored(original, "ams"))
    assert relatives(fleet) == {original.id: [("descendant", True)], restored.id: [("ancestor", True)]}
    fleet.life.ok(lease("fra", live=False))
    assert relatives(fleet)[restored.id] == [("ancestor", False)]
    fleet.life.ok(lease("fra"))
    fleet.note_deletion(original)
    fleet.save(fleet.restored(original, "fra"))
    assert sorted(relatives(fleet)[restored.id]) == [("ancestor", False), ("sibling", True)]


def test_a_tenant_cannot_link_its_server_to_that_of_another_project(fleet):
    own = fleet.save(victim := Guest(fleet.new_id()))
    forged = fleet.save(thief := Guest(fleet.new_id(), ancestors=[victim.id], zone="ams", project="mallory"))
    assert relatives(fleet) == {victim.id: [], thief.id: []}
    assert [(plan.backup.id, plan.outcome.notes) for plan in fleet.planned().plans] == [(own, [])]
    all_series = fleet.series("fra", "ams") + fleet.series("ams", "ams")
    history = Lineage("mallory", all_series, {thief.id: [victim.id]}).history(thief.id)
    assert [backup.id for backup in history.backups] == [forged]


def test_the_policy_counts_the_backups_of_a_restored_server_and_its_ancestor_together(fleet):
    original = Guest(fleet.new_id())
    roots = [fleet.save(original) for _ in range(3)]
    restored = fleet.restored(original, "fra")
    roots.append(fleet.save(restored))
    history = Lineage("p", fleet.series("fra", "fra")).history(restored.id)
    assert inherited_points(history, "daily", Policy(2)).keys() == {*roots[2:]}
    assert roots[0] in inherited_points(history, "daily", Policy(monthly=12))


def test_an_original_that_still_runs_is_not_replaced_although_rotation_has_erased_the_overlap(fleet):
    fleet.night([original := Guest(fleet.new_id())])
    fleet.night([original, fleet.restored(original, "fra")])
    assert len(fleet.planned().plans) == 2


def test_a_second_loss_accounts_for_the_volumes_that_were_detached_in_the_other_zone(fleet):
    fleet.save(original := Guest(fleet.new_id(), [fleet.new_volume()]))
    abroad = fleet.restored(original, "ams")
    abroad.volumes.append(fleet.new_volume())
    fleet.save(abroad)
    detached = {volume.id for volume in abroad.volumes}
    abroad.volumes = []
    fleet.save(abroad)
    assert {history.volume.id for history in fleet.planned().remaining_volumes()} == detached


def test_two_nodes_get_one_shared_volume_if_only_one_has_a_backup_from_the_other_zone(fleet):
    volume = fleet.new_volume()
    volume.multiattach = True
    nodes = [Guest(fleet.new_id(), [volume]) for _ in range(2)]
    fleet.night(nodes)
    fleet.save(abroad := fleet.restored(nodes[0], "ams"))
    assert [[part.old.id for part in plan.volumes] for plan in fleet.planned().plans] == [[abroad.volumes[0].id]] * 2
