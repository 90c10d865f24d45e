"""Checks that no response is staler than it reports, measured with the monotonic clock of the history.

The `revision` of a response must include every write that the registry acknowledged more than `staleness_s` ago.
Acknowledged writes record their revision as `committed`. Both revisions have the form "EPOCH.REVISION".
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable
from dataclasses import dataclass

from chaos import config
from chaos.checker.history import Operation
from chaos.checker.results import Check
from chaos.checker.validators.sessions import Revision, revision_of


@dataclass
class _Commits:
    """An index of the highest revision that had been acknowledged at any given time.

    `ends` has the sorted completion times of writes, and `highest` the highest revision up to each, with its
    operation's number.
    """

    ends: list[float]
    highest: list[tuple[Revision, int]]

    def before(self, moment: float) -> tuple[Revision, int] | None:
        """Return the highest revision acknowledged before `moment`, and its operation's number; None if there is
        none.
        """
        position = bisect_left(self.ends, moment)
        return self.highest[position - 1] if position else None


def check_staleness(operations: Iterable[Operation]) -> Check:
    """Check that each response includes all writes that are older than its reported staleness."""
    check = Check("reported staleness is correct", "P6", is_partial=True)
    all_operations = list(operations)
    commits = _commits(all_operations)
    for operation in all_operations:
        claim = operation.answered.get("staleness_s")
        revision = revision_of(operation.answered.get("revision"))
        if not operation.acknowledged or claim is None or revision is None:
            continue
        # The response was built after the invocation, so its staleness refers to that moment at the earliest.
        must_know = commits.before(operation.invoked - float(claim) - config.CLAIM_ROUNDING_S)
        if must_know is None or revision >= must_know[0]:
            check.accept(operation.number)
        else:
            check.reject(
                f"{operation.value('gateway')} reported its revision {revision} as {claim} s old, "
                f"but the registry had acknowledged revision {must_know[0]} before that",
                must_know[1],
                operation.number,
            )
    return check


def _commits(operations: Iterable[Operation]) -> _Commits:
    commits = sorted(
        (operation.completed, revision, operation.number)
        for operation in operations
        if operation.acknowledged and (revision := revision_of(operation.answered.get("committed"))) is not None
    )
    ends: list[float] = []
    highest: list[tuple[Revision, int]] = []
    for end, revision, number in commits:
        ends.append(end)
        highest.append(max((revision, number), highest[-1]) if highest else (revision, number))
    return _Commits(ends, highest)
