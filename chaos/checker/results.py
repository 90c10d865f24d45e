"""Results of checks: counts, and a description of each violation."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from chaos import config
from chaos.checker.history import Operation

Image = Mapping[str, Any]


@dataclass(frozen=True)
class Violation:
    """A violation's description, and the numbers of the fewest operations in the history that show it."""

    sentence: str
    operations: Sequence[int] = ()


@dataclass
class Result:
    """The result of comparing acknowledged writes with the final state: counts of images, and violations by kind.

    `shown` has the first violations of each kind, under the name of its counter.
    """

    acknowledged: int = 0
    unknown: int = 0
    in_registry: int = 0
    parked: int = 0
    lost_by_registry: int = 0
    lost_by_zones: int = 0
    duplicate_numbers: int = 0
    duplicate_uuids: int = 0
    phantoms: int = 0
    out_of_order: int = 0
    checksums_verified: int = 0
    checksums_wrong: int = 0
    missing_in_zones: int = 0
    renumbered: int = 0
    shown: dict[str, list[Violation]] = field(default_factory=dict)

    @property
    def ok(self) -> bool:
        """Whether there is no violation."""
        return not self.violations

    @property
    def lost(self) -> int:
        """The number of acknowledged writes that the final state lacks."""
        return self.lost_by_registry + self.lost_by_zones

    @property
    def violations(self) -> int:
        """The number of violations, including those whose description was not kept."""
        return sum(getattr(self, counter) for counter in self.shown)

    @property
    def problems(self) -> list[str]:
        """The descriptions of the first violations."""
        sentences = [violation.sentence for violations in self.shown.values() for violation in violations]
        return sentences[: config.PROBLEMS_SHOWN_MAX]

    def reject(self, counter: str, sentence: str, *operations: Operation) -> None:
        """Record a violation in the named counter. Only its first PROBLEMS_SHOWN_MAX descriptions are kept."""
        setattr(self, counter, getattr(self, counter) + 1)
        shown = self.shown.setdefault(counter, [])
        if len(shown) < config.PROBLEMS_SHOWN_MAX:
            shown.append(Violation(sentence, [operation.number for operation in operations]))

    def reject_lost(self, sentence: str, write: Operation, *others: Operation) -> None:
        """Record that an acknowledged write is lost, under the part that acknowledged it."""
        self.reject("lost_by_zones" if write.is_at_zone else "lost_by_registry", sentence, write, *others)


PASS = "pass"
FAIL = "FAIL"
UNKNOWN = "unknown"
NOTHING = "nothing to check"


@dataclass
class Check:
    """The result of one check of a run. `guarantee` is the key of the guarantee that it tests, such as P1.

    `verified` counts the cases that were correct: a check without any has not passed. `tested` has the numbers of the
    operations in those cases. `unknown` contains a sentence for each case that was not decided.

    A check that `is_partial` can find a violation, but passing it doesn't show that the guarantee was exercised.
    """

    name: str
    guarantee: str
    verified: int = 0
    violations: int = 0
    shown: list[Violation] = field(default_factory=list)
    unknown: list[str] = field(default_factory=list)
    tested: set[int] = field(default_factory=set, repr=False)
    is_partial: bool = False

    def accept(self, *operations: int) -> None:
        """Count a correct case, and the operations that it consists of."""
        self.verified += 1
        self.tested.update(operations)

    def reject(self, sentence: str, *operations: int) -> None:
        """Record a violation and the operations that show it. Only the first PROBLEMS_SHOWN_MAX descriptions are
        kept.
        """
        self.violations += 1
        if len(self.shown) < config.PROBLEMS_SHOWN_MAX:
            self.shown.append(Violation(sentence, operations))

    def verify(self, holds: bool, sentence: str, *operations: int) -> None:
        """Count a correct case if `holds`, or else record a violation that `sentence` describes.

        If the sentence is expensive to build, test the condition first and call `reject`.
        """
        if holds:
            self.accept(*operations)
        else:
            self.reject(sentence, *operations)

    @property
    def result(self) -> str:
        if self.violations:
            return FAIL
        if self.unknown:
            return UNKNOWN
        return PASS if self.verified else NOTHING


def overall(checks: Sequence[Check]) -> str:
    """Return the worst result of the checks. A check without cases counts only if no check has any."""
    results = {check.result for check in checks}
    return next((result for result in (FAIL, UNKNOWN, PASS) if result in results), NOTHING)
