"""The choice of the next step in a backup, and in the removal of a temporary object."""

from dataclasses import replace
from itertools import product

import pytest

from zonegw.servers.adapters.cinder_records import CinderVolume, Snapshot
from zonegw.servers.backup.next_step import HostState, PointState, ServerState, Situation, Step, next_step
from zonegw.servers.backup.temporaries import Removal, next_removal

BOTH = False, True
SITUATIONS = [
    Situation(*fields) for fields in product(ServerState, HostState, PointState, *[BOTH] * 4, (0, 1, 3600), BOTH)
]


def situations_for(step):
    found = [situation for situation in SITUATIONS if next_step(situation) is step]
    assert found
    return found


def test_a_backup_begins_only_once_on_an_idle_server_and_never_in_a_dry_run():
    for situation in situations_for(Step.BEGIN):
        assert not any([situation.is_dry, situation.has_begun, situation.has_root_failed])
        assert (situation.server, situation.is_supported) == (ServerState.IDLE, True)
        assert situation.point in (PointState.MISSING, PointState.MAY_FINISH)
        assert situation.host is HostState.UP or not situation.has_local_root


def test_the_dry_run_predicts_each_backup_that_would_begin():
    assert {next_step(replace(situation, is_dry=True)) for situation in situations_for(Step.BEGIN)} == {Step.PREDICT}


def test_only_a_current_recovery_point_allows_rotation():
    assert {situation.point for situation in situations_for(Step.ROTATE)} == {PointState.CURRENT}


def test_only_a_running_backup_is_worth_a_long_wait():
    for situation in situations_for(Step.WAIT):
        nova_works = situation.server is ServerState.BACKING_UP and situation.host is not HostState.DOWN
        assert nova_works or situation.point is PointState.IN_PROGRESS or situation.waited_s <= 1


@pytest.mark.parametrize(
    ("kind", "status", "metadata", "at_once", "next_night"),
    [
        (CinderVolume, "available", {}, Removal.DELETE, Removal.DELETE),
        (CinderVolume, "uploading", {}, Removal.WAIT, Removal.CANCEL_IDLE_UPLOAD),
        (CinderVolume, "creating", {}, Removal.WAIT, Removal.FORCE_DELETE),
        (CinderVolume, "in-use", {}, Removal.WAIT, Removal.WAIT),
        (Snapshot, "creating", {}, Removal.WAIT, Removal.CANCEL_SNAPSHOT),
        (Snapshot, "deleting", {}, Removal.WAIT, Removal.FORCE_DELETE),
        (Snapshot, "error", {}, Removal.DELETE, Removal.DELETE),
        (Snapshot, "error", {"zonegw_cancelled": "true"}, Removal.WAIT, Removal.DELETE),
    ],
)
def test_an_abandoned_object_is_forced_only_when_it_is_stuck(kind, status, metadata, at_once, next_night):
    record = kind("id", status, metadata=metadata, updated_at="1970-01-01T00:00:00")
    assert (next_removal(record, 1), next_removal(record, 86_400)) == (at_once, next_night)
