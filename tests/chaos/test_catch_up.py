"""P13: the checker on known-bad evidence, and the commands that use it."""

import os
import random

import pytest

from chaos.__main__ import NOT_MADE, command_of, main
from chaos.checker.checks import Evidence, check_run
from chaos.checker.results import FAIL, PASS, UNKNOWN, overall
from chaos.checker.validators.catch_up import Backlog, CatchUp, Link, bound_s
from chaos.cluster.under_test import Shape
from chaos.faults.known import faults
from chaos.scenarios import Plan, run
from chaos.workloads import nova_backups
from chaos.workloads.known import workloads
from tests.harness.seeds import SEED

SATELLITE = Link(up_bytes_per_s=1.25e6, down_bytes_per_s=1.25e6, round_trip_s=0.6, loss=0, availability=1)
BACKLOG = Backlog(pending_writes=900, revisions_behind=0, extra_bytes=0)
IN_TIME = CatchUp(zone="fra", link=SATELLITE, backlog=BACKLOG, took_s=12, last_status="online", incomplete=[])


@pytest.mark.parametrize(
    ("changes", "result", "sentence"),
    [
        pytest.param({}, PASS, "", id="in time"),
        pytest.param({"took_s": None, "last_status": "899 pending"}, FAIL, "did not catch up (899", id="stalled"),
        pytest.param({"took_s": 180}, FAIL, "in 180.0 s; the bound is 53 s", id="a round trip for each backup"),
        pytest.param({"took_s": 54}, FAIL, "the bound is 53 s", id="just too late"),
        pytest.param({"incomplete": ["abc"]}, FAIL, "such as abc", id="drained by dropping a write"),
        pytest.param({"backlog": BACKLOG | {"pending_writes": 0}}, UNKNOWN, "", id="nothing to drain"),
    ],
)
def test_only_a_zone_that_delivers_its_backlog_in_time_passes(tmp_path, changes, result, sentence):
    Evidence(catch_ups=[IN_TIME | changes]).save(tmp_path)
    (check,) = (check for check in check_run([], Evidence.load(tmp_path)) if check.guarantee == "P13")
    assert check.result == result
    assert all(sentence in violation.sentence for violation in check.shown)


@pytest.mark.parametrize(
    "worse",
    [
        {"up_bytes_per_s": 32e3},
        {"down_bytes_per_s": 32e3},
        {"round_trip_s": 1.5},
        {"loss": 0.01},
        {"availability": 0.5},
    ],
    ids=str,
)
def test_a_worse_link_gets_more_time(worse):
    assert bound_s(SATELLITE | worse, BACKLOG) > bound_s(SATELLITE, BACKLOG)


@pytest.mark.parametrize("part", BACKLOG)
def test_a_larger_backlog_gets_more_time(part):
    assert bound_s(SATELLITE, BACKLOG | {part: 10_000}) > bound_s(SATELLITE, BACKLOG)


def test_a_backup_is_incomplete_without_any_of_its_three_writes():
    (backup,) = nova_backups.generate(1, random.Random(1))
    image = {"uuid": backup.uuid, "status": "active", "properties": backup.properties, "os_hash_value": backup.sha512}
    assert nova_backups.incomplete([backup], [image]) == []
    for wrong in ({"uuid": "x"}, {"properties": backup.first_properties}, {"status": "queued"}, {"os_hash_value": "x"}):
        assert nova_backups.incomplete([backup], [image | wrong]) == [backup.uuid]


def test_an_unknown_link_is_refused_with_the_known_ones(capsys):
    with pytest.raises(SystemExit):
        main(["--link", "modem"])
    error = capsys.readouterr().err.splitlines()[-1]
    assert "modem" in error
    assert "satellite" in error


def test_without_root_a_run_on_a_link_says_what_to_do(monkeypatch, tmp_path, capsys):
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    assert main(["--link", "dsl", "--directory", str(tmp_path)]) == NOT_MADE
    assert "sudo" in capsys.readouterr().err
    assert list(tmp_path.iterdir()) == []


@pytest.mark.needs("toxiproxy", "wan")
@pytest.mark.timeout(600)
async def test_a_zone_catches_up_on_a_satellite_link(tmp_path):
    shape = Shape(observers=0, link="satellite")
    plan = Plan(tmp_path / "run", SEED, 1.0, faults(["partition-zone"]), workloads(["life"]), shape, each_once=True)
    ran = await run(plan)
    violations = [violation.sentence for check in ran.checks for violation in check.shown]
    assert overall(ran.checks) == PASS, f"{violations}; to repeat: {command_of(plan)}"
    assert [check.result for check in ran.checks if check.guarantee == "P13"] == [PASS]
