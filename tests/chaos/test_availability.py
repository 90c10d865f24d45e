"""The check of availability rejects known-bad histories, and the means of gray faults have their effects."""

from __future__ import annotations

import errno
import os
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path

import pytest

from chaos.checker import history
from chaos.checker.checks import Evidence, check_run
from chaos.checker.results import FAIL, PASS, UNKNOWN, overall
from chaos.checker.validators.availability import EXPECTATION, PROBE, check_availability
from chaos.cluster.disturbances import NAME_IN_DNS, NAME_IN_HOSTS_FILE, Disturbances
from chaos.cluster.small_disks import SmallDisks
from tests.chaos.history_builder import HistoryBuilder


def during_fault(successes: Iterable[float], *, lasts_s: float = 20, outcome: str = history.OK) -> HistoryBuilder:
    """A fault from second 100 on, during which writes may pause for 4 s."""
    built = HistoryBuilder()
    built.add(EXPECTATION, outcome, at=100, took=lasts_s, fault="gray", service="writes", pause_max_s=4)
    for moment in successes:
        built.add(PROBE, at=moment, took=0, service="writes")
    return built


def test_pauses_up_to_the_limit_pass() -> None:
    assert check_availability(during_fault([104, 108, 112, 116]).operations)[0].result == PASS


@pytest.mark.parametrize(
    ("successes", "pause_s"),
    [
        pytest.param(range(105, 120), 5, id="at the start"),
        pytest.param([102, 105, 111, 114, 117], 6, id="in the middle"),
        pytest.param(range(100, 114), 7, id="until the healing"),
        pytest.param([99, 121], 20, id="throughout"),
    ],
)
def test_a_longer_pause_fails_the_run(successes: Iterable[float], pause_s: int) -> None:
    operations = during_fault(successes).operations
    (violation,) = check_availability(operations)[0].shown
    assert f"gray: writes: no success for {pause_s}.0 s" in violation.sentence
    assert overall(check_run(operations, Evidence())) == FAIL


@pytest.mark.parametrize(
    ("outcome", "service", "took_s"),
    [
        pytest.param(history.FAIL, "writes", 0, id="refused"),
        pytest.param(history.INFO, "writes", 0, id="unknown outcome"),
        pytest.param(history.OK, "reads", 0, id="another service"),
        pytest.param(history.OK, "writes", 30, id="acknowledged after the healing"),
    ],
)
def test_only_a_timely_success_of_the_service_ends_a_pause(outcome: str, service: str, took_s: float) -> None:
    built = during_fault([])
    for moment in range(100, 120):
        built.add(PROBE, outcome, at=moment, took=took_s, service=service)
    assert check_availability(built.operations)[0].result == FAIL


def test_a_slow_leader_that_stays_is_rejected_although_writes_go_on() -> None:
    built = during_fault(range(100, 120))
    built.add(EXPECTATION, at=100, took=20, fault="gray", service="another leader", pause_max_s=15)
    built.add(PROBE, history.FAIL, at=110, service="another leader")
    (check,) = check_availability(built.operations)
    assert (check.verified, check.violations) == (1, 1)


def test_an_observation_that_could_not_have_failed_is_no_pass() -> None:
    assert check_availability(during_fault([], lasts_s=4).operations)[0].result == UNKNOWN
    assert check_availability(during_fault([101], outcome=history.INFO).operations)[0].result == UNKNOWN
    assert check_availability([]) == []


_LOOK_UP = """
import socket, sys
for name in sys.argv[1:]:
    try:
        print(socket.getaddrinfo(name, 1)[0][4][0])
    except socket.gaierror:
        print("failed")
"""


@pytest.mark.needs("cc")
def test_failing_dns_spares_the_hosts_file(tmp_path: Path) -> None:
    disturbances = Disturbances(tmp_path)
    if disturbances.missing:
        pytest.skip(disturbances.missing)

    def look_up() -> list[str]:
        command = [sys.executable, "-c", _LOOK_UP, NAME_IN_DNS, NAME_IN_HOSTS_FILE]
        return subprocess.check_output(command, env=disturbances.environment("process"), text=True).split()

    assert look_up() == ["127.0.0.1", "127.0.0.1"]
    disturbances.set("process", lookups_fail=True)
    assert look_up() == ["failed", "127.0.0.1"]


@pytest.mark.needs("small disks")
def test_a_read_only_directory_is_writable_after_the_run(tmp_path: Path) -> None:
    disks = SmallDisks(tmp_path / "disks")
    if disks.missing:
        pytest.skip(disks.missing)
    disks.make_read_only(tmp_path)
    try:
        with pytest.raises(OSError, match=os.strerror(errno.EROFS)):
            (tmp_path / "file").touch()
    finally:
        disks.remove_all()
    (tmp_path / "file").touch()


def test_a_light_caller_that_is_not_served_during_overload_violates_p14() -> None:
    operations = during_fault([]).operations
    for operation in operations:
        operation.asked["fault"] = "overload"
    assert [(check.guarantee, check.result) for check in check_availability(operations)] == [("P14", FAIL)]
