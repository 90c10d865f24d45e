"""Checks that the changefeed is complete, in order and without duplicates, also when resumed or filtered.

A consumer records an operation `feed` for each *stretch*: the part of the feed that it read on one connection:

    feed  consumer, after: cursor, wanted: tenant or None -> until: cursor, changes: [{revision, uuid, version, owner}]

`after` is the cursor of the request, `until` the last cursor of the response. The checker compares the stretches with
all changes, which are read after the run.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable, Sequence

from chaos.checker.changes import ImageChange
from chaos.checker.history import Operation
from chaos.checker.results import Check
from chaos.checker.validators.sessions import revision_of


def check_feeds(operations: Iterable[Operation], changes: Sequence[ImageChange]) -> Check:
    """Check what each changefeed consumer received against `changes`, the complete feed that was read after the run."""
    check = Check("the changefeed is complete and in order", "feed")
    by_consumer: dict[str, list[Operation]] = defaultdict(list)
    for operation in operations:
        if operation.kind == "feed" and operation.acknowledged:
            by_consumer[operation.asked["consumer"]].append(operation)
    _rising(check, "the feed read after the run", changes, 0, ())
    ordered = sorted(changes, key=_revision)
    for consumer, stretches in by_consumer.items():
        _check_consumer(check, consumer, stretches, ordered)
    return check


def _check_consumer(check: Check, consumer: str, stretches: list[Operation], ordered: Sequence[ImageChange]) -> None:
    came: int | None = None
    for stretch in stretches:
        after = _position(stretch.asked["after"])
        until = _position(stretch.answered["until"])
        if came is not None and after != came:
            check.reject(f"{consumer} resumed at {after} instead of {came}", stretch.number)
        got = stretch.answered["changes"]
        _rising(check, consumer, got, after, (stretch.number,))
        first, end = (bisect_right(ordered, position, key=_revision) for position in (after, until))
        _check_complete(check, stretch, ordered[first:end])
        came = until


def _rising(check: Check, whose: str, changes: Sequence[ImageChange], after: int, operations: Sequence[int]) -> None:
    last = after
    for change in changes:
        if change["revision"] <= last:
            check.reject(f"{whose}: revision {change['revision']} came after {last}", *operations)
        last = max(last, change["revision"])


def _check_complete(check: Check, stretch: Operation, passed: Iterable[ImageChange]) -> None:
    """Check that one read of the changefeed returned exactly the changes of `passed` that match its filter."""
    wanted = stretch.asked.get("wanted")
    expected = {c["revision"]: _content(c) for c in passed if wanted in (None, c.get("owner")) or c.get("public")}
    got = {c["revision"]: _content(c) for c in stretch.answered["changes"]}
    consumer = stretch.asked["consumer"]
    for revision in expected.keys() - got.keys():
        check.reject(f"{consumer} did not get revision {revision}", stretch.number)
    for revision in got.keys() - expected.keys():
        check.reject(
            f"{consumer} got revision {revision}, which is unknown or does not match its filter", stretch.number
        )
    for revision in expected.keys() & got.keys():
        check.verify(
            expected[revision] == got[revision],
            f"{consumer} got revision {revision} as {got[revision]} instead of {expected[revision]}",
            stretch.number,
        )


def _revision(change: ImageChange) -> int:
    return change["revision"]


def _content(change: ImageChange) -> tuple[str, int]:
    return change["uuid"], change["version"]


def _position(cursor: str) -> int:
    position = revision_of(cursor)
    return position[1] if position else 0
