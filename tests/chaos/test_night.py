"""The checks of the busy night find each known violation, and a small night passes them."""

import asyncio
import subprocess
import sys

import pytest

from chaos import __main__ as command
from chaos.checker.checks import Evidence, check_run
from chaos.checker.history import Operation
from chaos.checker.results import FAIL, PASS, UNKNOWN
from chaos.checker.validators.night import check_night, figures
from chaos.night import scenario
from chaos.night.cluster import SHAPE, peak_memory
from chaos.scenarios import Plan
from tests.harness.seeds import SEED

SERVED, MET = "no request fails unless its own gateway is killed", "each fault is injected during uploads"
CALM, MEMORY = "load alone causes no election", "a gateway needs at most 1 GiB of memory"
DIRECT = "uploads to a shared store pass no second gateway"
NIGHT = {
    "gateway": "fra-1", "sent_to": {"at-a": "a", "at-b": "b"}, "elections": {"group during uploads": 0},
    "peak_bytes": {"a": 2**30}, "bytes_between_gateways": 9000,
}  # fmt: skip


def fault(began, **asked):
    return Operation(0, "faults", "fault", began, asked, "ok", began + 2)


def request(image, began, ended, outcome="info", kind="upload"):
    made = Operation(0, "client", kind, began, {"uuid": image, "gateway": "fra-1", "size": 2**21}, outcome)
    made.completed = float("inf") if outcome == "info" else ended
    made.answered = {} if outcome == "ok" or ended is None else {"code": 502, "gave_up": ended}
    return made


GOOD = [
    fault(10, name="group-pause-leader", down=["b", "fra-1"], killed=None),
    fault(20, name="group-kill-leader", down=["a", "fra-1"], killed="a"),
    request("good", 0, 30, "ok"),
    request("at-a", 0, 20.1),
]
BAD_REQUESTS = {
    "at another gateway than the killed one": request("at-b", 0, 20.1),
    "at a paused gateway": request("at-b", 0, 11),
    "at an unknown gateway": request("other", 0, 20.1),
    "ended before the kill": request("at-a", 0, 19),
    "begun after the kill": request("at-a", 23, 24),
    "refused": request("at-a", 0, 20.1, "fail"),
    "never answered": request("at-b", 0, None),
    "a download": request("at-a", 0, 20.1, kind="download"),
    "a create": request("at-a", 0, 20.1, kind="create"),
}


def not_passed(operations, **changes):
    return {check.name: check.result for check in check_night(operations, NIGHT | changes) if check.result != PASS}


def test_an_upload_may_fail_with_its_own_gateway():
    assert not_passed(GOOD) == {}
    assert figures(GOOD, NIGHT)["uploads"] == "1 served, the slowest in 30.0 s; 1 excused by a kill; 0 failed"


@pytest.mark.parametrize("bad", BAD_REQUESTS.values(), ids=BAD_REQUESTS)
def test_every_other_failed_request_is_counted(bad):
    assert not_passed([*GOOD, bad]) == {SERVED: FAIL}
    assert "; 1 failed" in figures([*GOOD, bad], NIGHT)[f"{bad.kind}s"]


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"elections": {"group during downloads": 1}}, {CALM: FAIL}),
        ({"peak_bytes": {"a": 1, "b": 2**30 + 1}}, {MEMORY: FAIL}),
        ({"peak_bytes": {"a": 1, "b": 0}}, {MEMORY: UNKNOWN}),
        ({"bytes_between_gateways": 2**21}, {DIRECT: FAIL}),
        ({"bytes_between_gateways": 0}, {DIRECT: FAIL}),
    ],
)
def test_a_measurement_that_is_too_high_or_missing_does_not_pass(changes, expected):
    assert not_passed(GOOD, **changes) == expected


def test_a_fault_after_the_last_upload_shows_nothing():
    assert not_passed([*GOOD, fault(40, name="group-transfer")]) == {MET: UNKNOWN}


def test_a_saved_night_is_checked_again(tmp_path):
    Evidence(night=NIGHT).save(tmp_path)
    checks = check_run([request("at-b", 0, 1)], Evidence.load(tmp_path))
    assert [check.name for check in checks if check.result == FAIL] == [SERVED]


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has /proc")
def test_peak_memory_includes_what_a_child_process_has_freed_again():
    child = "len(b'x' * 2**26); print(flush=True); input()"
    shell = ["sh", "-c", '"$0" -c "$1"; true', sys.executable, child]
    with subprocess.Popen(shell, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as parent:
        parent.stdout.readline()
        peak = peak_memory()[parent.pid]
        parent.communicate(b"\n")
    assert 2**26 < peak < 2**27


@pytest.mark.parametrize(
    ("arguments", "advice"),
    [
        ("--workload night,set", "runs alone"),
        ("--workload night --cut-off fra", "takes no --cut-off"),
        ("--workload night --faults restore", "group-transfer"),
        ("--workload night --uploads 0", "1 or more"),
        ("--shared-store", "WORKLOAD=night"),
    ],
)
def test_options_that_do_not_fit_are_refused(arguments, advice, capsys):
    with pytest.raises(SystemExit, match="2"):
        command.main(arguments.split())
    assert advice in capsys.readouterr().err.splitlines()[-1]


@pytest.mark.timeout(600)
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has /proc")
@pytest.mark.needs("haproxy", "toxiproxy")
@pytest.mark.release
def test_a_small_night_fails_no_request_whose_gateway_lives(tmp_path):
    plan = Plan(tmp_path / "run", SEED, 0.0, scenario.FAULTS, (), SHAPE)
    ran = asyncio.run(scenario.run(plan, scenario.Load(uploads=21, downloads=30, image_mib=1)))
    # Elections depend on what else the machine does.
    checks = {check.name: check for check in ran.checks if check.name != CALM}
    assert [check for check in checks.values() if check.result in (FAIL, UNKNOWN)] == []
    assert checks[MET].verified == len(scenario.FAULTS)
    assert sum(one.kind == "download" and one.acknowledged for one in ran.operations) == 30
