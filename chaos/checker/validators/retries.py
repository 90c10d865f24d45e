"""Checks promise P4: requests with the same idempotency key apply once and return the first result."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from chaos.checker.changes import ImageChange
from chaos.checker.history import Operation
from chaos.checker.image_histories import ImageHistory
from chaos.checker.results import Check

WRITES = ("create", "update", "delete", "write", "cas")
# The values that a retry must return again. Others may describe the image as it is now.
REPEATED = ("number", "first", "last", "version")


def check_retries(operations: Iterable[Operation]) -> Check:
    """Check that acknowledged operations with the same idempotency key returned the same result."""
    check = Check("retries return the first result", "P4")
    by_key: dict[str, list[Operation]] = defaultdict(list)
    for operation in operations:
        if operation.acknowledged and operation.asked.get("key"):
            by_key[operation.asked["key"]].append(operation)
    for key, (first, *others) in by_key.items():
        for other in others:
            first_result = _result(first)
            again = _result(other)
            check.verify(
                first_result == again,
                f"key {key}: operation {first.number} returned {first_result}, but its retry returned {again}",
                first.number,
                other.number,
            )
    return check


def _result(operation: Operation) -> dict[str, Any]:
    return {name: operation.answered[name] for name in REPEATED if name in operation.answered}


def check_applied_once(histories: Mapping[str, ImageHistory], changes: Sequence[ImageChange]) -> Check:
    """Check that the changefeed has one change for each acknowledged write of an image, at most one for each write of
    unknown outcome, and no others.

    Pass `histories` with merged retries. Images written through a gateway are left out: a gateway may turn one
    request into several changes.
    """
    check = Check("writes apply exactly once", "P4")
    applied = Counter(change["uuid"] for change in changes)
    for history in histories.values():
        writes = [write for kind in WRITES for write in history.possible(kind)]
        if not writes or any("gateway" in write.asked for write in writes):
            continue
        least = sum(write.acknowledged for write in writes)
        most = len(writes)
        check.verify(
            least <= applied[history.uuid] <= most,
            f"image {history.uuid} changed {applied[history.uuid]} times, by {least} acknowledged and "
            f"{most - least} unknown writes",
            *(write.number for write in writes[:10]),
        )
    return check


def merge_retries(operations: Iterable[Operation]) -> list[Operation]:
    """Merge all attempts with the same idempotency key into one operation.

    The merged operation lasts from the first invocation to the first acknowledgement. Operations without a key are
    unchanged.
    """
    by_key: dict[Any, Operation] = {}
    for operation in operations:
        key = operation.asked.get("key") or operation.number
        first = by_key.setdefault(key, operation)
        if first is not operation:
            best = min(
                first,
                operation,
                key=lambda attempt: (not attempt.acknowledged, not attempt.possible, attempt.completed),
            )
            by_key[key] = replace(best, number=first.number, invoked=min(first.invoked, operation.invoked))
    return list(by_key.values())
