"""A zone reports any number of projects that can't log in there, in pages."""

import random

import pytest

from raftreg.model import owner_pages
from raftreg.state.servers import missing_owners
from tests.harness.state.replication import lease, retire, settle
from tests.harness.state.servers import NO_DOUBTS, backup, life, listed, report_health, states

__all__ = ["life"]  # a fixture

PROJECTS = [f"project {number}" for number in range(9)]


@pytest.fixture(autouse=True)
def small_pages(monkeypatch):
    monkeypatch.setattr(missing_owners, "OWNERS_MAX", 2)


def send(life, owners, covered=None):
    """Apply one command of a health report, and repeat it as a client does."""
    page = {"owners_range": covered} if covered else {}
    while life.ok({"op": "set_doubts", "zone": "ams", "doubts": NO_DOUBTS | {"owners": owners}, **page}).get("more"):
        pass
    settle(life)


def missing(life):
    return {server["project"] for server in listed(life) if server["state"] == "owner_unknown"}


def test_each_list_replaces_the_last_and_no_project_in_both_is_safe_in_between(life):
    for project in PROJECTS:
        backup(life, "web", to=["ams"], owner=project)
    choices = random.Random(1)
    before = set()
    for count in (2, 9, 1, 7, 3, 8, 0, 5, 2):
        owners = set(choices.sample(PROJECTS, count))
        for covered, page in owner_pages.split(owners, 2) if count > 2 else [(None, sorted(owners))]:
            assert len(page) <= 2
            send(life, page, covered)
            assert before & owners <= missing(life) <= before | owners
        assert missing(life) == owners
        assert states(life).count("safe") == len(PROJECTS) - count
        before = owners
    assert not missing_owners.has_rows(life.view, "ams")


def test_a_problem_of_the_zone_ends_only_with_the_last_page(life):
    backup(life, to=["ams"])
    report_health(life, problem="too many projects")
    for covered, page in owner_pages.split(PROJECTS, 2):
        assert states(life) == ["unreadable"]
        send(life, page, covered)
    assert states(life) == ["safe"]


def test_a_retired_zone_leaves_no_missing_owners(life):
    for covered, page in owner_pages.split(PROJECTS, 2):
        send(life, page, covered)
    life.ok(lease("ams", False))
    retire(life, "ams", "lon")
    settle(life)
    assert not missing_owners.has_rows(life.view, "ams")
