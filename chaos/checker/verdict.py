"""Sums up the checks of a run by guarantee, and decides the run's verdict."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from chaos.checker.results import FAIL, NOTHING, PASS, UNKNOWN, Check, overall

# The guarantees of docs/guarantees.md, and that of the changefeed, which has no number.
GUARANTEES = {
    "P1": "no acknowledged registry write is lost",
    "P2": "the registry is linearizable",
    "P3": "IDs are unique and monotonic",
    "P4": "a retry is never applied twice",
    "P5": "no write that a zone acknowledged is lost",
    "P6": "a partitioned zone keeps working",
    "P7": "clients read their own writes",
    "P8": "private images stay private",
    "P9": "processes recover, and nothing hangs",
    "P10": "an active image is complete",
    "P11": "upgrades keep data and interfaces",
    "P12": "a protected server is recoverable",
    "P13": "a zone catches up on a slow link",
    "P14": "overload causes no collapse",
    "P15": "cost follows live data, not age",
    "feed": "the changefeed delivers every change",
}
CORE_GUARANTEES = ("P1", "P2", "P3", "P4", "P5", "P6", "P7", "P8")

HELD = "held"
VIOLATED = "violated"
UNDECIDED = "undecided"
NOT_EXERCISED = "not exercised"

INCONCLUSIVE = "inconclusive"
_EXIT_STATUSES = {PASS: 0, FAIL: 1, UNKNOWN: 1, NOTHING: 1, INCONCLUSIVE: 4}


@dataclass(frozen=True)
class GuaranteeResult:
    """What a run has shown about one guarantee. `operations` counts those that tested it, each once."""

    key: str
    state: str
    operations: int
    violations: int

    @property
    def title(self) -> str:
        return GUARANTEES[self.key]


@dataclass(frozen=True)
class Verdict:
    """The result of a whole run. `missed` names the required situations and guarantees that it has not exercised."""

    result: str
    guarantees: Sequence[GuaranteeResult]
    missed: Sequence[str]

    @property
    def exit_status(self) -> int:
        return _EXIT_STATUSES[self.result]

    def having(self, state: str) -> list[str]:
        """Return the keys of the guarantees that are in this state."""
        return [guarantee.key for guarantee in self.guarantees if guarantee.state == state]

    @property
    def sentence(self) -> str:
        """The verdict in one sentence, which claims no more than was checked."""
        if self.result == FAIL:
            return f"Violated guarantees: {', '.join(self.having(VIOLATED))}."
        if self.result == UNKNOWN:
            return f"Not a pass: the checks of {', '.join(self.having(UNDECIDED))} could not be decided."
        if self.result == INCONCLUSIVE:
            return f"Inconclusive: the run did not exercise {', '.join(self.missed)}."
        if not (held := self.having(HELD)):
            return "No guarantee was exercised."
        return f"{len(held)} of {len(self.guarantees)} guarantees were exercised, and held."


def decide(checks: Sequence[Check], *, is_default: bool = False, missed_situations: Sequence[str] = ()) -> Verdict:
    """Return the verdict of a run with these checks.

    A default run passes only if it has missed no situation, and has exercised all CORE_GUARANTEES.
    """
    guarantees = [_sum_up(key, [check for check in checks if check.guarantee == key]) for key in GUARANTEES]
    missed = list(missed_situations)
    if is_default:
        not_exercised = {guarantee.key for guarantee in guarantees if guarantee.state == NOT_EXERCISED}
        missed += [key for key in CORE_GUARANTEES if key in not_exercised]
    result = overall(checks)
    if missed and result in (PASS, NOTHING):
        result = INCONCLUSIVE
    return Verdict(result, guarantees, missed)


def _sum_up(key: str, checks: Sequence[Check]) -> GuaranteeResult:
    violations = sum(check.violations for check in checks)
    counted = [check for check in checks if check.violations or not check.is_partial]
    tested = set[int]().union(*(check.tested for check in counted))
    tested.update(number for check in counted for violation in check.shown for number in violation.operations)
    # Some checks measure the cluster, and not requests. Each of their cases counts as an operation.
    operations = len(tested) or sum(check.verified + check.violations for check in counted)
    if violations:
        return GuaranteeResult(key, VIOLATED, operations, violations)
    if any(check.unknown for check in checks):
        return GuaranteeResult(key, UNDECIDED, operations, 0)
    if any(check.verified for check in counted):
        return GuaranteeResult(key, HELD, operations, 0)
    return GuaranteeResult(key, NOT_EXERCISED, 0, 0)
