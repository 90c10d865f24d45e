"""Which backups are the command's own, and which of them it keeps."""

import json
import os
import random
import subprocess
from dataclasses import asdict
from datetime import UTC, datetime

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftreg.model.recovery_points import DISK, ORDER
from raftreg.model.server_description import DESCRIBED, described
from tests.harness.servers.examples import DAY_S, ID, MONDAY_S, own_backups
from zonegw.servers.backup.options import BackupOptions, Selection
from zonegw.servers.backup.rotation import to_delete
from zonegw.servers.model.description import Description, Flavor, properties_of
from zonegw.servers.model.retention import KEPT, Policy, decide

STATES = st.fixed_dictionaries({
    "status": st.sampled_from(["active", "active", "queued", "deactivated"]), "size": st.sampled_from([0, 1, 1]),
    "protected": st.sampled_from([False, False, True]), "os_glance_parked": st.booleans(),
})  # fmt: skip


def image(day, **fields):
    at_s = MONDAY_S + int(day * DAY_S)
    return {
        "id": str(day), "instance_uuid": ID, "owner": "demo", "status": "active", "size": 1, "protected": False,
        "created_at": f"{datetime.fromtimestamp(at_s, UTC):%FT%TZ}", DESCRIBED: described(ID, at_s),
    } | fields  # fmt: skip


def rotated(images, policy):
    own = own_backups(images)
    return own.plan_rotation(policy, next(point for point in own.points if not point.flaw))


@given(states=st.lists(STATES, max_size=8), keep=st.integers(1, 3))
def test_rotation_keeps_the_newest_good_backups_whatever_has_failed_since(states, keep):
    images = [image(-age, **state) for age, state in enumerate(states)] + [image(-9)]
    deleted = [one for one in images if one["id"] in to_delete(rotated(images, Policy(last=keep)))]
    good = [one for one in images if one["status"] == "active" and one["size"] and not one.get("os_glance_parked")]
    assert [one for one in good if one in deleted] == [one for one in good[keep:] if not one["protected"]]
    assert not [one for one in deleted if one["protected"] or one["status"] == "deactivated"]
    assert all(one in deleted for one in images if one["status"] == "queued" and not one["protected"])


def test_each_decision_has_its_reasons():
    decisions = rotated([image(day) for day in (0.5, 0, -1, -4, -5, -6)], Policy(daily=2, weekly=2, monthly=3))
    assert [(decision.keep, ", ".join(decision.reasons)) for decision in decisions] == [
        (True, "newest, daily 2024-10-04, weekly 2024-W40, monthly 2024-10"),
        (False, "no keep option covers it"),
        (True, "daily 2024-10-03"),
        (True, "monthly 2024-09"),
        (True, "weekly 2024-W39"),
        (True, "oldest monthly"),
    ]


def test_a_tenants_upload_with_a_copied_description_never_counts_and_is_never_deleted():
    images = [image(-1), image(0), *(image(day, **{DESCRIBED: image(0)[DESCRIBED]}) for day in (0.01, 0.5))]
    assert own_backups(images).current(None, MONDAY_S, MONDAY_S + DAY_S) is None
    for night in (1, 2, 3):
        deleted = to_delete(rotated(images := [*images, image(night)], Policy(last=1)))
        images = [one for one in images if one["id"] not in deleted]
    assert [one["id"] for one in images] == ["0", "0.01", "0.5", "3"]


def test_a_backup_from_the_future_neither_prevents_nor_replaces_the_next():
    assert own_backups([image(400)]).current(None, MONDAY_S - DAY_S, MONDAY_S) is None
    ordered = image(0, **{ORDER: str((MONDAY_S + 401 * DAY_S) * 10**6)})
    assert to_delete(rotated([image(400), ordered], Policy(daily=1))) == ["400"]
    own = own_backups([image(400), image(0)])  # without the optional order
    assert to_delete(own.plan_rotation(Policy(last=1), own.current("0", MONDAY_S, MONDAY_S))) == []


def test_the_disks_of_a_recovery_point_count_only_together():
    images = [image(day, id=f"{day}.{disk}", **{DISK: f"{disk}/2"}) for day in range(3) for disk in (1, 2)]
    assert to_delete(rotated(images[:-1], Policy(last=1))) == ["2.1", "0.2", "0.1"]


def test_expiry_deletes_the_oldest_first_and_no_protected_backup():
    assert to_delete(own_backups([image(1), image(3), image(2, protected=True), image(0)]).plan_expiry()) == [
        "0",
        "1",
        "3",
    ]


@pytest.mark.release
@pytest.mark.needs("restic")
def test_two_years_of_irregular_backups_are_kept_as_by_restic_forget(tmp_path):
    env = os.environ | {"RESTIC_REPOSITORY": str(tmp_path / "repository"), "RESTIC_PASSWORD": "test", "TZ": "UTC"}

    def restic(*words):
        return subprocess.check_output(["restic", "--no-cache", *words], env=env, input="data", text=True)

    draw, days = random.Random(1), [0]
    while days[-1] < 730:
        days.append(days[-1] + draw.choice([0.2, 0.5, 1, 2, 7, 20, 110]) * draw.uniform(0.1, 1))
    # Around midnight, in a week that belongs to two years.
    images = [image(day) for day in (*days, 86.9999, 87, 88.9999, 89)]
    restic("init")
    for one in images:
        restic("backup", "--stdin", "--time", one["created_at"][:-1].replace("T", " "))
    print(version := restic("version").split()[1], len(images), "backups")
    keeps_oldest = tuple(map(int, version.split(".")[:2])) >= (0, 17)
    for counts in [(7,), (0, 14), (0, 0, 8), (0, 0, 0, 12), (0, 7, 4, 12), (3, 30, 2, 6), (0, 0, 200), (2, 0, 0, 36)]:
        options = [f"--keep-{name}={count}" for name, count in asdict(Policy(*counts)).items()]
        (group,) = json.loads(restic("forget", "--dry-run", "--json", *options))
        kept = [decision for decision in decide(own_backups(images).points, Policy(*counts), (), {}) if decision.keep]
        kept = [one for one in kept if keeps_oldest or not all(why.startswith("oldest") for why in one.reasons)]
        assert [decision.created for decision in kept] == [snapshot["time"] for snapshot in group["keep"]], options


@pytest.mark.parametrize(("name", "deleted"), [("own", []), ("web scheduled 2024-10-04 00:00", ["0"])])
def test_a_tenants_backup_stays_although_a_rebuild_has_given_it_a_current_description(name, deleted):
    rebuilt = image(0, name=name, server_image="base", base_image_ref="backup")
    assert to_delete(rotated([image(1), rebuilt], Policy(last=1))) == deleted


class Nights:
    """The backups of one server, as runs with and without keep options make and rotate them."""

    def __init__(self):
        self.images = []

    def add(self, day, keep):
        description = Description(Flavor("tiny", 1, 64, 1), keep=keep)
        self.images.append(image(day, **properties_of(ID, "web", description, MONDAY_S + int(day * DAY_S))))

    def run(self, day, policy=None, servers=()):
        """Return the IDs of the backups that the run deletes."""
        options = BackupOptions(Selection("scheduled", servers), policy, 0, 1, 1, None, is_dry=False)
        self.add(day, own_backups(self.images).policy_to_record(options))
        policy = own_backups(self.images).policy_of_run(options, MONDAY_S + day * DAY_S)
        deleted = to_delete(rotated(self.images, policy))
        self.images = [row for row in self.images if row["id"] not in deleted]
        return deleted


POLICIES = st.builds(Policy, st.integers(1, 20), *[st.sampled_from([0, 0, 3, 10])] * 3)


@settings(max_examples=20)
@given(policy=POLICIES, count=st.integers(8, 25), is_recorded=st.booleans(), servers=st.sampled_from([(), ("web",)]))
def test_runs_without_a_keep_option_delete_nothing_that_the_timer_keeps(policy, count, is_recorded, servers):
    manual, timer = Nights(), Nights()
    for nights in (manual, timer):
        for day in range(count):
            nights.run(day, policy)
    if not is_recorded and policy == Policy(policy.last) and policy.last > KEPT:  # as release 0.5.0 leaves them
        days = [int(row["id"]) for row in manual.images]
        manual.images.clear()
        for day in days:
            manual.add(day, None)
    for day in (count - 0.6, count - 0.5, count - 0.4):
        timer.run(day, policy)
        assert not {*manual.run(day, servers=servers)} & {row["id"] for row in timer.images}


@pytest.mark.parametrize(("servers", "most"), [((), KEPT), (("web",), KEPT + 2)])
def test_a_timer_without_a_keep_option_still_keeps_seven_backups_after_the_upgrade(servers, most):
    nights = Nights()
    for day in range(KEPT):
        nights.add(day, None)
    counts = []
    for day in range(KEPT, 3 * KEPT):
        nights.run(day, servers=servers)
        counts.append(len(nights.images))
    assert (max(counts), counts[-1]) == (most, KEPT)


def test_a_held_point_and_the_servers_image_stay_with_their_reasons():
    own = own_backups([image(3), image(2, **{"os_glance_hold_restore-ams": "now"}), image(1), image(0)])
    own.hold_base_image("1")
    decisions = own.plan_rotation(Policy(last=1), own.points[0])
    assert [row.reasons for row in decisions[1:3]] == [["held by restore-ams"], ["it is the server's image"]]
    assert to_delete(decisions) == ["0"]
