"""The progress of a rollback, its next step and its result. tests/nova/test_rollback.py has the real services."""

from itertools import product

import msgspec
import pytest

from raftreg.model.holds import PREFIX, ROLLBACK_RESULT
from tests.harness.servers.examples import DAY_S, ID, MONDAY_S, backup
from zonegw.servers.adapters.cinder_records import Pool
from zonegw.servers.adapters.nova_records import Action
from zonegw.servers.jobs import Outcome
from zonegw.servers.model.backups import by_server
from zonegw.servers.model.rollbacks import Progress, Result, is_unfinished
from zonegw.servers.restore.options import RestoreOptions
from zonegw.servers.restore.point_selection import choose_point
from zonegw.servers.rollback.progress import SHELVED, Situation, Step, is_expected, next_step

SINCE = "2026-01-31T12:00:00Z"
OLD_TAGS = ["zonegw-rollback-status:ACTIVE"]


@pytest.mark.parametrize(
    ("properties", "tags", "expected"),
    [
        ({f"{PREFIX}rollback-{ID}": f"{SINCE} {{}}"}, [], True),
        ({f"{PREFIX}rollback-{ID}": SINCE}, OLD_TAGS, True),
        ({f"{PREFIX}rollback-{ID}": SINCE}, ["web"], False),
        ({f"{PREFIX}rollback-another": f"{SINCE} {{}}"}, OLD_TAGS, False),
        ({}, OLD_TAGS, False),
    ],
)
def test_only_its_own_hold_shows_that_a_server_is_in_a_rollback(properties, tags, expected):
    assert is_unfinished(ID, tags, [{}, properties]) == expected


def saved(day, target_day, **fields):
    """The saved state of a rollback that has returned to the backup of `target_day`."""
    state = backup(day, **fields)
    state.properties["backup_type"] = "before-rollback"
    state.properties[ROLLBACK_RESULT] = msgspec.json.encode(Result(f"day {target_day}")).decode()
    return state


UNCOPIED = {"copies": ["fra"]}


@pytest.mark.parametrize(
    ("later", "options", "day", "note"),
    [
        ([saved(2, 0)], {}, 0, "--point day 2"),
        ([saved(2, 0, **UNCOPIED)], {}, 0, "--point day 1"),
        ([saved(2, 0, kept="delay")], {}, 0, "--point day 1"),
        ([saved(2, 0), backup(3, **UNCOPIED)], {}, 0, "--point day 2"),
        ([saved(2, 0), backup(3)], {}, 3, None),
        ([saved(2, 0), backup(3), saved(4, 2)], {}, 2, "--point day 4"),
        ([saved(2, 0), saved(4, 2, **UNCOPIED)], {}, 2, None),
        ([backup(2, **UNCOPIED), saved(3, 2)], {}, 3, "has the state that a rollback has replaced"),
        ([saved(2, 0)], {"point": "day 2", "at_s": MONDAY_S + 2 * DAY_S}, 2, None),
        ([saved(2, 0)], {"at_s": MONDAY_S + DAY_S}, 1, None),
    ],
)
def test_a_restore_takes_the_chosen_state_until_a_later_backup_has_a_copy(later, options, day, note):
    (series,) = by_server([backup(0), backup(1), *later], [])
    outcome = Outcome(ID, "", series.project)
    choose_point(series, RestoreOptions("fra", **options), "ams".__eq__, outcome)
    notes = [text for text in outcome.notes if "rollback" in text]
    assert outcome.backup == f"day {day}"
    assert [note in text for text in notes] == ([True] if note else [])


def test_no_disk_is_changed_while_the_guest_runs_or_has_unsaved_data():
    for status, flags in product(("ACTIVE", "SHUTOFF", "ERROR"), product((False, True), repeat=5)):
        situation = Situation(status, *flags)
        step = next_step(situation)
        if status != "SHUTOFF" or not situation.is_saved:
            assert step in (Step.STOP, Step.SAVE, Step.FINISH)
        if situation.needs_stopped:
            assert step not in (Step.REBUILD, Step.SHELVE, Step.FINISH)


@pytest.mark.parametrize(
    ("status", "since_save", "expected"),
    [
        ("ERROR", "rebuild!", True),
        (SHELVED, "shelve! shelve", True),
        (SHELVED, "shelve", True),
        (SHELVED, "shelve unshelve", True),
        (SHELVED, "shelve unshelve shelve", False),
        (SHELVED, "start shelve", False),
        ("PAUSED", "", False),
    ],
)
def test_a_server_that_cannot_be_saved_is_changed_only_if_it_has_not_run_since_its_save(status, since_save, expected):
    later = [Action(name.rstrip("!"), "req-later", "Error" if "!" in name else "") for name in since_save.split()]
    actions = [*reversed(later), Action("create", "req-first")]
    progress = Progress("ACTIVE", ID, ID, ID, "first")
    assert is_expected(status, progress, actions, has_local_root=status == "ERROR") == expected


@pytest.mark.parametrize(
    ("capabilities", "expected"),
    [
        ({"storage_protocol": "NFS", "vendor_name": "Open Source"}, True),
        ({"storage_protocol": "NFS", "vendor_name": "NetApp", "netapp_is_flexgroup": "false"}, False),
        ({"storage_protocol": "NFS", "vendor_name": "NetApp", "netapp_is_flexgroup": "true"}, True),
        ({"storage_protocol": "ceph", "vendor_name": "Open Source"}, False),
    ],
)
def test_only_an_nfs_pool_whose_snapshots_are_no_file_clones_is_an_obstacle(capabilities, expected):
    assert Pool("host@backend#pool", capabilities).has_nfs_snapshots == expected
