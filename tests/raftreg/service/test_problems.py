"""Problems are shown while they last, and their beginning and end are logged once."""

import logging

import pytest

from raftreg.service.logs import LINES_MAX, RepeatFilter
from raftreg.service.problems import Problem, messages_of, texts_by_name

logger = logging.getLogger("component")


@pytest.fixture(autouse=True)
def _all_levels(caplog):
    caplog.set_level(logging.INFO)


def test_a_problem_that_is_set_again_and_again_is_logged_once_for_each_message(caplog):
    problem = Problem("disk", logger, level=logging.ERROR)
    problem.clear()
    for message in ("full", "full", "read-only", "read-only"):
        problem.set(message)
        assert problem
        assert texts_by_name([problem]) == {"disk": message}
    problem.set(None)
    problem.clear()
    assert not problem
    assert texts_by_name([problem]) == {}
    assert caplog.record_tuples == [
        ("component", logging.ERROR, "full"),
        ("component", logging.ERROR, "read-only"),
        ("component", logging.WARNING, "the problem 'disk' has ended (it was: read-only)"),
    ]


def test_a_problem_that_follows_from_other_state_is_logged_when_it_begins_and_ends(caplog):
    found = iter([None, "1 file is missing", ["2 files are missing", None, "1 is corrupt"], [None], None])
    problem = Problem("files", logger, lambda: next(found))
    shown = [messages_of([problem]) for _ in range(5)]
    assert shown == [[], ["1 file is missing"], ["2 files are missing", "1 is corrupt"], [], []]
    assert caplog.messages == [
        "1 file is missing",
        "the problem 'files' has ended (it was: 2 files are missing; 1 is corrupt)",
    ]


def test_a_problem_with_many_messages_hides_no_other_from_the_log(caplog):
    repeats = RepeatFilter()
    noisy = Problem("noisy", logger)
    for number in range(2 * LINES_MAX):
        noisy.set(f"message {number}")
    Problem("quiet", logger).set("important")
    passed = [record.getMessage() for record in caplog.records if repeats.filter(record)]
    assert passed[LINES_MAX:] == ["important"]
