"""In a zone with nightly runs, the report calls no old copy safe: in its lines, sums, filters and pages."""

import random

import pytest

from raftreg.state.servers.report import STALE_S, Report, Selection
from raftreg.state.steps import finish
from tests.harness.state.replication import lease
from tests.harness.state.servers import HOUR_US, backup, life, listed, states, sums, the_server

__all__ = ["life"]  # a fixture


def end_run(life, zone="fra"):
    life.ok({"op": "report_servers", "zone": zone, "findings": [], "last_run": life.now_us})


@pytest.mark.parametrize("seed", range(12))
def test_lines_sums_and_filters_agree_on_which_copies_are_stale(life, seed):
    draw = random.Random(seed)
    for number in range(draw.randint(1, 9)):
        backup(life, f"server-{number}", to=["ams"], owner=draw.choice("pq"))
    end_run(life)
    for _ in range(12):
        life.now_us += HOUR_US if sums(life)["oldest_s"] > STALE_S - 7200 else 13 * HOUR_US
        for project in (None, "p"):
            servers = listed(life, project=project)
            assert [server["state"] == "stale" for server in servers] == [one["age_s"] > STALE_S for one in servers]
            assert servers == sorted(servers, key=lambda server: -server["age_s"])
            for state in ("stale", "safe"):
                part = [server for server in servers if server["state"] == state]
                assert listed(life, project=project, states=[state]) == part
                totals = finish(
                    Report(lambda: life.view, life.now_us, Selection(project=project, states=[state])).sums()
                )
                assert totals["states"][state] == len(part)
                assert totals["oldest_s"] == max((server["age_s"] for server in part), default=None)
    assert "stale" in states(life)


def test_only_the_runs_of_its_own_zone_make_a_copy_stale(life):
    backup(life, to=["ams"])
    life.now_us += 1000 * HOUR_US
    end_run(life, "ams")
    assert states(life) == ["safe"]
    end_run(life)
    assert (states(life), the_server(life)["restorable"]) == (["stale"], True)
    life.ok({"op": "forget_servers", "servers": [], "runs_of": "fra"})
    assert states(life) == ["safe"]


def test_a_server_in_another_state_has_a_note_on_its_stale_copy(life):
    backup(life, to=["ams"])
    end_run(life)
    life.now_us += 40 * HOUR_US
    life.ok(lease("fra") | {"live": False})
    server = the_server(life)
    assert (server["state"], "over 36 hours old" in str(server["notes"])) == ("zone_away", True)
