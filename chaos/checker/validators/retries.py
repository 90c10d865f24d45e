"""Checks guarantee P4: requests with the same idempotency key apply once and return the first result."""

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
_WRITES_SHOWN_MAX = 10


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
    """Check that the changefeed has at most one change for each write of an image that may have succeeded.

    Pass `histories` with merged retries. Images with data or shares are left out, because one such request may cause
    several changes.
    """
    check = Check("no write applies twice", "P4", is_partial=True)
    applied = Counter(change["uuid"] for change in changes)
    for history in histories.values():
        writes = [write for kind in WRITES for write in history.possible(kind)]
        if not writes or not _has_only_plain_writes(history):
            continue
        writes.sort(key=lambda write: write.invoked)
        if applied[history.uuid] <= len(writes):
            check.accept(*(write.number for write in writes))
        else:
            sentence = f"image {history.uuid} changed {applied[history.uuid]} times, but had only {len(writes)} writes"
            check.reject(sentence, *(write.number for write in writes[-_WRITES_SHOWN_MAX:]))
    return check


def _has_only_plain_writes(history: ImageHistory) -> bool:
    """Return whether only its clients' metadata writes change an image. Replication rules also change backups."""
    is_backup = any("server" in create.asked for create in history.by_kind.get("create", ()))
    return not is_backup and history.by_kind.keys() <= {*WRITES, "get", "read"}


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
