"""Checks guarantee P1 in the changefeed: each write that the registry acknowledged has its change there.

The final state shows only the last write of each image. The changefeed also shows a lost write that was overwritten.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from chaos.checker.changes import ImageChange, revision_of
from chaos.checker.history import Operation
from chaos.checker.image_histories import ImageHistory
from chaos.checker.results import Check
from chaos.checker.validators.retries import WRITES


def check_committed(histories: Mapping[str, ImageHistory], changes: Sequence[ImageChange]) -> Check:
    """Check that the revision in each response of the registry (`committed`) is a change of the written image, and that
    no image has fewer changes than acknowledged writes. Pass `histories` with merged retries.
    """
    check = Check("the changefeed has each write that the registry acknowledged", "P1")
    revisions: dict[str, set[int]] = {}
    for change in changes:
        revisions.setdefault(change["uuid"], set()).add(change["revision"])
    for history in histories.values():
        writes = [write for kind in WRITES for write in history.acknowledged(kind) if not write.is_at_zone]
        _check_image(check, history.uuid, writes, revisions.get(history.uuid, set()))
    return check


def _check_image(check: Check, uuid: str, writes: list[Operation], revisions: set[int]) -> None:
    violations_before = check.violations
    for write in writes:
        committed = write.answered.get("committed")
        if committed is None or revision_of(committed) in revisions:
            check.accept(write.number)
        else:
            sentence = (
                f"lost: a write of image {uuid} was acknowledged as revision {committed}, "
                "but the registry's changefeed has no such change at the end"
            )
            check.reject(sentence, write.number)
    if len(revisions) < len(writes) and check.violations == violations_before:
        sentence = f"lost: image {uuid} had {len(writes)} acknowledged writes, but changed {len(revisions)} times"
        check.reject(sentence, *_with_same_revision(writes))


def _with_same_revision(writes: Sequence[Operation]) -> list[int]:
    """Return the numbers of the first two writes that were acknowledged with the same revision; none if all differ."""
    first_with: dict[str | None, Operation] = {}
    for write in writes:
        first = first_with.setdefault(write.answered.get("committed"), write)
        if first is not write:
            return [first.number, write.number]
    return []
