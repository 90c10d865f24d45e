"""The progress of a rollback and its next step. tests/nova/test_rollback.py has the real services."""

from itertools import product

import pytest

from tests.harness.servers.examples import ID
from zonegw.servers.adapters.cinder_records import Pool
from zonegw.servers.adapters.nova_records import Action
from zonegw.servers.model.description import is_own_tag
from zonegw.servers.rollback.progress import SHELVED, TAGS_MAX, Progress, Situation, Step, is_expected, next_step


def test_the_progress_fits_into_tags_that_no_restored_server_inherits():
    progress = Progress("SHUTOFF", ID, ID, ID, ID, "f" * 16)
    tags = progress.tags()
    assert len(tags) == TAGS_MAX
    assert all(len(tag) <= 60 and is_own_tag(tag) for tag in tags)
    assert Progress.from_tags(["web", *sorted(tags)]) == progress
    assert Progress.from_tags(["web", "zonegw-rollback-ok"]) is None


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
