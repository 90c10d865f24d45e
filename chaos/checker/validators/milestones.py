"""Checks that the cluster makes progress, and finds the core situations that a run has exercised.

These kinds of operations are used:

    milestone  goal, guarantee -> problem, operations   a bounded wait for the goal; it fails with a problem, and the
                                                        requests that show it
    recovery   -> problem                               a bounded wait until all processes are ready after healing
    exercised  situation                                a core situation has reached all its milestones

A failed milestone is a violation of its `guarantee`. Without one, the clients just didn't get far enough.
"""

from __future__ import annotations

from collections.abc import Sequence

from chaos.checker.history import FAIL, Operation
from chaos.checker.results import Check

MILESTONE = "milestone"
RECOVERY = "recovery"
EXERCISED = "exercised"


def check_milestones(operations: Sequence[Operation]) -> list[Check]:
    """Return a check for each goal that the cluster had to reach."""
    checks: dict[str, Check] = {}
    for milestone in operations:
        if milestone.kind != MILESTONE or milestone.asked["guarantee"] is None:
            continue
        goal = milestone.asked["goal"]
        check = checks.setdefault(goal, Check(goal, milestone.asked["guarantee"], is_partial=True))
        if milestone.acknowledged:
            check.accept()
        elif milestone.outcome == FAIL:
            check.reject(milestone.answered["problem"], milestone.number, *milestone.answered["operations"])
    return list(checks.values())


def check_recovered(operations: Sequence[Operation]) -> Check:
    """Check that all processes became ready after each fault."""
    recoveries = [operation for operation in operations if operation.kind == RECOVERY]
    check = Check("all processes recovered after healing", "P9")
    for recovery in recoveries:
        if recovery.acknowledged:
            check.accept(recovery.number)
        elif recovery.outcome == FAIL:
            check.reject(recovery.answered["problem"], recovery.number)
    return check


def missed_situations(operations: Sequence[Operation], required: Sequence[str]) -> list[str]:
    """Return the names of the `required` situations that the run has not exercised."""
    exercised = {operation.asked["situation"] for operation in operations if operation.kind == EXERCISED}
    return [situation for situation in required if situation not in exercised]
