"""Checks that the changefeed is complete, in order and without duplicates, also when resumed or filtered.

A consumer records an operation `feed` for each *stretch*: the part of the feed that it read on one connection:

    feed  consumer, after: cursor, wanted: tenant or None -> until: cursor, changes: [{revision, uuid, version}]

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
    _check_increasing(check, "the feed read after the run", changes, 0, ())
    ordered = sorted(changes, key=_revision)
    for consumer, stretches in by_consumer.items():
        _check_consumer(check, consumer, stretches, ordered)
    return check


def _check_consumer(check: Check, consumer: str, stretches: list[Operation], ordered: Sequence[ImageChange]) -> None:
    previous_end: int | None = None
    for stretch in stretches:
        after = _position(stretch.asked["after"])
        until = _position(stretch.answered["until"])
        if previous_end is not None and after != previous_end:
            check.reject(f"{consumer} resumed at {after} instead of {previous_end}", stretch.number)
        received = stretch.answered["changes"]
        _check_increasing(check, consumer, received, after, (stretch.number,))
        first, end = (bisect_right(ordered, position, key=_revision) for position in (after, until))
        _check_complete(check, stretch, ordered[first:end])
        previous_end = until


def _check_increasing(
    check: Check, reader: str, changes: Sequence[ImageChange], after: int, operations: Sequence[int]
) -> None:
    last = after
    for change in changes:
        if change["revision"] <= last:
            check.reject(f"{reader}: revision {change['revision']} came after {last}", *operations)
        last = max(last, change["revision"])


def _check_complete(check: Check, stretch: Operation, in_range: Iterable[ImageChange]) -> None:
    """Check that one read of the changefeed returned exactly the changes of `in_range` that match its filter."""
    wanted = stretch.asked.get("wanted")
    expected = {
        change["revision"]: _content(change)
        for change in in_range
        if wanted in (None, change.get("owner")) or change.get("public")
    }
    got = {change["revision"]: _content(change) for change in stretch.answered["changes"]}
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
