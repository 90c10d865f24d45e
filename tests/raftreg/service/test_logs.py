"""What repeats in a log is written once, and then at a bounded rate."""

from __future__ import annotations

import contextlib
import logging
from collections import Counter
from collections.abc import Callable, Iterator
from uuid import uuid4

import pytest

from raftreg.service.logs import (
    FAILURES_MAX,
    FAILURES_OF_CALLER_MAX,
    FLOOD_S,
    LINES_MAX,
    REPEAT_S,
    REQUESTS,
    STATE_CHANGE,
    FloodFilter,
    RepeatFilter,
    log_request,
)

logger = logging.getLogger("repeats")


class Written(logging.Handler):
    """A log with a clock that the test sets."""

    def __init__(self) -> None:
        super().__init__()
        self.at = 0.0
        self.lines: list[str] = []
        self.addFilter(RepeatFilter(lambda: self.at))

    def emit(self, record: logging.LogRecord) -> None:
        self.lines.append(record.getMessage())


@pytest.fixture
def log() -> Iterator[Written]:
    log = Written()
    logger.addHandler(log)
    yield log
    logger.removeHandler(log)


def refuse(name: object) -> None:
    logger.warning("hello of %s refused", name)


def test_a_repeated_line_is_written_once_per_period_with_its_number(log: Written) -> None:
    for log.at in (0, 1, 2, REPEAT_S - 1, REPEAT_S, REPEAT_S + 1, 3 * REPEAT_S):
        refuse("d")
    assert log.lines == [
        "hello of d refused",
        "hello of d refused (repeated 3×)",
        "hello of d refused (repeated 1×)",
    ]


def test_another_cause_is_written_at_once_but_not_any_number_of_them(log: Written) -> None:
    for name in range(10 * LINES_MAX):
        refuse(name)
    assert len(log.lines) == LINES_MAX
    logger.warning("something else")
    assert log.lines[-1] == "something else"
    log.at = REPEAT_S
    refuse("d")
    assert log.lines[-1] == "hello of d refused"


def test_a_new_state_is_always_written(log: Written) -> None:
    for _ in range(3):
        logger.warning("down", extra=STATE_CHANGE)
        logger.info("up", extra=STATE_CHANGE)
    assert log.lines.count("down") == 3


def test_one_cause_of_exceptions_hides_no_other_one(log: Written) -> None:
    """Each line has the ID of its request."""

    def fail(cause: Callable[[], object]) -> None:
        try:
            cause()
        except Exception:
            logger.exception("request %s failed", uuid4())

    for _ in range(10 * LINES_MAX):
        fail(lambda: int("x"))
    fail(lambda: 1 / 0)
    assert len(log.lines) == 2


def test_lines_of_requests_are_no_repetitions(log: Written) -> None:
    with collected(log):
        for _ in range(3 * LINES_MAX):
            log_request("refused", "request", {"user": "alice"})
    assert len(log.lines) == 3 * LINES_MAX


@contextlib.contextmanager
def collected(handler: logging.Handler) -> Iterator[None]:
    REQUESTS.addHandler(handler)
    REQUESTS.setLevel(logging.INFO)
    try:
        yield
    finally:
        REQUESTS.removeHandler(handler)
        REQUESTS.setLevel(logging.NOTSET)


def test_a_flood_of_refusals_is_counted_and_hides_no_line_of_another_caller(log: Written) -> None:
    floods = FloodFilter(lambda: log.at)
    log.addFilter(floods)
    with collected(log):
        for address in range(FAILURES_MAX + 7):
            log_request("refused", "stranger", {"client": f"10.0.{address // 256}.{address % 256}"})
        for _ in range(FAILURES_OF_CALLER_MAX + 5):
            log_request("refused", "loop", {"user": "mallory", "project": "p"})
            log_request("changed", "write", {"user": "mallory", "project": "p"})
        log_request("failed", "upload", {"user": "alice", "project": "p"})
        assert Counter(log.lines) == {
            "stranger": FAILURES_MAX, "loop": FAILURES_OF_CALLER_MAX, "write": FAILURES_OF_CALLER_MAX + 5, "upload": 1,
        }  # fmt: skip
        assert floods.notices() == []
        log.at = FLOOD_S
        counts = [vars(record)["fields"] for record in floods.notices()]
        assert counts == [{"dropped": 7}, {"dropped": 5, "user": "mallory", "project": "p"}]
        log_request("refused", "later", {"user": "mallory", "project": "p"})
    assert log.lines[-1] == "later"


def test_writes_without_effect_have_a_limit_that_leaves_room_for_refusals(log: Written) -> None:
    log.addFilter(FloodFilter(lambda: log.at))
    with collected(log):
        for _ in range(FAILURES_OF_CALLER_MAX + 5):
            log_request("unchanged", "replay", {"user": "mallory"})
            log_request("served", "copy", {"certificate": "gateway ams-1"})
        log_request("refused", "denied", {"user": "mallory"})
    assert Counter(log.lines) == {"replay": FAILURES_OF_CALLER_MAX, "copy": FAILURES_OF_CALLER_MAX + 5, "denied": 1}
