"""The checks of P12, each with histories that have one known violation."""

import pytest

from chaos.checker.checks import FINAL_STATE, Evidence, check_run
from chaos.checker.history import INFO, OK
from chaos.checker.results import FAIL, PASS, UNKNOWN, overall
from chaos.checker.validators.servers import (
    BURN,
    BY_UUID,
    DISKS,
    GIVE_UP,
    PLAN,
    REPORT,
    RESTORE,
    SET_RULE,
    UNDELETED,
    check_servers,
)
from chaos.checker.verdict import HELD, VIOLATED, decide
from tests.chaos.history_builder import HistoryBuilder

RESTORED, AGREED, ALWAYS, DELAYED, REMOVED, MET = range(6)
KEEP_S = 15


class Run(HistoryBuilder):
    """A backup's UUID is the name of its server and a digit, and also its hash. An operation begins every 2 s."""

    def rule(self, name, keep_s, outcome=OK):
        return self.add(SET_RULE, outcome, rule=name, keep_s=keep_s)

    def backup(self, uuid):
        return self.add("create", uuid=uuid, server=uuid[:-1], rule=uuid[:-1]).add("upload", uuid=uuid, sha512=uuid)

    def safe(self, uuid):
        return self.add(REPORT, answered={"safe": [uuid[:-1]], "copies": {uuid[:-1]: uuid}})

    def disks(self, *backups):
        return self.add(DISKS, answered={"backups": list(backups)})

    def restore(self, uuid, way, outcome=OK, read=None):
        return self.add(RESTORE, outcome, server="web", backup=uuid, way=way, answered={"sha512": read or uuid})

    def wait(self, seconds):
        for _ in range(seconds // 2):
            self.add("nothing")
        return self

    def rotated(self):
        """The server web was safe with web1. Its successor has not arrived."""
        self.rule("web", 0).backup("web0").backup("web1").add("delete", uuid="web0").safe("web1").disks("web1")
        return self.backup("web2").add("delete", uuid="web1")

    def burnt(self, *more):
        return self.add(BURN).disks("web1", *more)

    def ended(self, *more):
        return self.burnt(*more).restore("web1", BY_UUID).restore("web1", UNDELETED)

    def safe_with_delay(self):
        return self.rotated().rule("db", KEEP_S).backup("db1").safe("db1")

    def given_up(self):
        return self.add(GIVE_UP, server="db").add("delete", uuid="db1")

    @property
    def failed(self):
        return {place for place, check in enumerate(check_servers(self.operations)) if check.result == FAIL}


def test_a_good_run_passes_every_check_with_a_case():
    run = Run().safe_with_delay().given_up().disks("web1", "db1").wait(KEEP_S).ended()
    run.safe("web1").add(PLAN, answered={"copies": {"web": "web1"}})
    assert [check.result for check in check_servers(run.operations)] == [PASS] * 6


@pytest.mark.parametrize("copies", [{}, {"web": "web0"}, {"web": "web2"}, {"web": "web1", "db": "db1"}])
def test_a_plan_that_differs_from_the_report_is_found(copies):
    assert Run().rotated().rule("db", 0).backup("db1").add(PLAN, answered={"copies": copies}).ended().failed == {AGREED}


@pytest.mark.parametrize(
    "reads",
    [
        [],
        [("web1", BY_UUID)],
        [("web1", BY_UUID, INFO), ("web1", UNDELETED)],
        [("web0", BY_UUID), ("web0", UNDELETED)],
        [("web1", BY_UUID, OK, "other bytes"), ("web1", UNDELETED)],
        [("web1", BY_UUID), ("web1", UNDELETED, OK, "web2")],
        [("db1", BY_UUID)],
    ],
)
def test_a_server_that_comes_back_older_with_other_bytes_or_not_at_all_is_found(reads):
    run = Run().rotated().rule("db", 0).backup("db1").burnt()
    for read in reads:
        run.restore(*read)
    assert run.failed == {RESTORED}


@pytest.mark.parametrize(("there", "failed"), [([], {ALWAYS}), (["web0"], {ALWAYS}), (["web2"], set())])
def test_a_moment_without_the_named_backup_or_a_later_one_is_found(there, failed):
    assert Run().rotated().disks(*there).ended().failed == failed


def test_a_reading_of_the_disks_that_began_before_the_report_proves_nothing():
    run = Run().rule("web", 0).backup("web1").add(DISKS, took=10, answered={"backups": []}).safe("web1")
    assert not run.backup("web2").add("delete", uuid="web1").ended().failed


def test_a_server_that_is_given_up_must_stay_for_the_delay_and_go_afterwards():
    assert Run().safe_with_delay().given_up().ended().failed == {ALWAYS, DELAYED}
    assert Run().safe_with_delay().given_up().wait(KEEP_S).ended("db1").failed == {REMOVED}


def test_a_rule_that_changes_after_the_report_shortens_no_delay():
    assert Run().safe_with_delay().rule("db", 0).given_up().ended().failed == {DELAYED}


@pytest.mark.parametrize("outcome", [OK, INFO])
def test_a_copy_that_may_have_been_made_under_a_shorter_delay_may_go(outcome):
    run = Run().rotated().rule("db", KEEP_S).backup("db1").rule("db", 0, outcome).safe("db1")
    assert not run.given_up().ended().failed


def test_a_run_without_a_server_between_rotation_and_copy_is_undecided():
    checks = check_servers(Run().rotated().burnt("web2").restore("web2", BY_UUID).operations)
    assert checks[MET].result == overall(checks) == UNKNOWN


def test_a_run_that_ends_before_the_disaster_can_violate_the_guarantee_but_not_show_it():
    assert decide(check_servers(Run().rotated().operations)).having(HELD) == []
    assert decide(check_servers(Run().rotated().disks().operations)).having(VIOLATED) == ["P12"]


def test_other_checks_end_at_the_final_state_and_a_run_without_servers_has_no_check_of_them():
    run = Run().add(FINAL_STATE).rotated().ended()
    assert not any(check.violations for check in check_run(run.operations, Evidence()))
    assert check_servers(Run().create("image", 1).operations) == []
