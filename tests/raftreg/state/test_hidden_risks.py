"""Servers with a copy that are not safe: Nova would refuse their backup, or a restriction leaves them out."""

import itertools
from typing import get_args

import pytest

from raftreg.model.findings import Result
from raftreg.model.server_description import described
from raftreg.model.server_disks import DISK_ID, NOVA_REFUSAL, SHARES
from tests.harness.state.servers import ADMIN, HOUR_US, backup, finding, life, listed, naming, states, the_server
from tests.harness.state_life import delete

__all__ = ["life"]  # a fixture

HYBRID = {NOVA_REFUSAL: "it has a hybrid MBR"}


def restrict(life, zone="fra"):
    life.ok({"op": "restrict_zone", "zone": zone, "projects": ["other"]})


def report_unlisted(life, result="failed", *, zone="fra", **fields):
    """Send a finding as the restricted zone, and return the command's result."""
    life.now_us += HOUR_US
    found = {"server": "web", "project": "p", "name": "forged", "result": result, "reason": "forged", "lacks": []}
    findings = [found | {"time": life.now_us} | fields]
    return life.ok({"op": "report_servers", "zone": zone, "findings": findings, "actor": {"zone": zone}})


def test_a_refused_root_disk_counts_while_it_is_the_recovery_point(life):
    refused = backup(life, to=["ams"], properties=HYBRID)
    server = the_server(life)
    assert (server["state"], server["notes"]) == ("backup_failed", [])
    assert "because it has a hybrid MBR: correct that" in server["reason"]
    backup(life)
    life.ok(delete(refused))
    assert states(life) == ["backup_failed"], "its last copy is the refused backup"
    backup(life, to=["ams"])
    assert states(life) == ["safe"]


def test_a_failed_run_and_a_refused_root_disk_are_both_reported(life):
    backup(life, to=["ams"], properties=HYBRID)
    finding(life, "web", "failed", reason="its host is down")
    server = the_server(life)
    assert server["reason"].endswith("its host is down")
    assert "hybrid MBR" in server["notes"][0]


@pytest.mark.parametrize(("properties", "state"), [({}, "safe"), (HYBRID, "volumes")])
def test_a_server_with_a_refused_root_disk_holds_no_shared_volumes(life, properties, state):
    backup(life, "holder", to=["ams"], properties=properties | {DISK_ID: "shared"})
    backup(life, to=["ams"], properties=naming(life, "shop") | {SHARES: "holder/shared"})
    assert {server["server"]: server["state"] for server in listed(life)}["web"] == state


@pytest.mark.parametrize("result", ["failed", "skipped"])
def test_a_restricted_zone_reports_only_the_failure_of_its_unlisted_server(life, result):
    backup(life, to=["ams"])
    finding(life, "web", "backed_up", lacks=["vtpm"])
    restrict(life)
    assert report_unlisted(life, result) == report_unlisted(life, result, server="unknown")
    server = the_server(life)
    assert (server["state"], server["name"]) == ("backup_failed", "shop")
    assert server["reason"].endswith("add it with `raftreg zone restrict`")
    assert "vTPM" in server["notes"][0]


def test_no_finding_of_a_restricted_zone_clears_the_failure_but_a_later_backup_does(life):
    backup(life, to=["ams"])
    restrict(life)
    report_unlisted(life)
    for result, time_us in itertools.product(get_args(Result), (0, life.now_us, life.now_us + 1000 * HOUR_US)):
        report_unlisted(life, result, time=time_us)
        assert states(life) == ["backup_failed"], (result, time_us)
    life.ok({"op": "restrict_zone", "zone": "fra", "projects": ["p"]})
    backup(life, to=["ams"])
    assert states(life) == ["safe"]


def test_a_restricted_zone_adds_no_server_and_changes_neither_a_deleted_one_nor_another_zones(life):
    backup(life, to=["ams"])
    backup(life, "gone", zone="ams", properties={"server_deleted": described("gone", 1e9)}, actor=ADMIN)
    finding(life, "new", "excluded", zone="ams")
    restrict(life, "ams")
    life.now_us += HOUR_US
    before = [server | {"age_s": 0} for server in listed(life)]
    for server, result in itertools.product(("web", "gone", "new", "forged"), get_args(Result)):
        report_unlisted(life, result, zone="ams", server=server)
    assert [server | {"age_s": 0} for server in listed(life)] == before
