"""Results of checks: counts, and a description of each violation."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from chaos import config

Image = Mapping[str, Any]


@dataclass
class Result:
    """The result of comparing acknowledged writes with the final state: counts of images, and violations by kind."""

    acknowledged: int = 0
    unknown: int = 0
    in_registry: int = 0
    parked: int = 0
    lost: int = 0
    duplicate_numbers: int = 0
    duplicate_uuids: int = 0
    phantoms: int = 0
    out_of_order: int = 0
    checksums_verified: int = 0
    checksums_wrong: int = 0
    missing_in_zones: int = 0
    other: int = 0
    problems: list[str] = field(default_factory=list)
    sentences: dict[str, list[str]] = field(default_factory=dict)

    @property
    def ok(self) -> bool:
        """Whether there is no violation."""
        return not self.violations

    @property
    def violations(self) -> int:
        """The number of violations, including those whose description was not kept."""
        return (
            self.lost
            + self.duplicate_numbers
            + self.duplicate_uuids
            + self.phantoms
            + self.out_of_order
            + self.checksums_wrong
            + self.missing_in_zones
            + self.other
        )

    def reject(self, count: str, sentence: str) -> None:
        """Record a violation in the counter named `count`. Only the first PROBLEMS_SHOWN_MAX descriptions are kept."""
        setattr(self, count, getattr(self, count) + 1)
        if len(self.problems) < config.PROBLEMS_SHOWN_MAX:
            self.problems.append(sentence)
            self.sentences.setdefault(count, []).append(sentence)


PASS = "pass"
FAIL = "FAIL"
UNKNOWN = "unknown"
NOTHING = "nothing to check"


@dataclass(frozen=True)
class Violation:
    """A violation's description, and the numbers of the operations in the history that show it."""

    sentence: str
    operations: Sequence[int] = ()


@dataclass
class Check:
    """The result of one check of a run. `promise` names the product's guarantee that it tests, such as P1.

    `verified` counts the cases that were correct: a check without any has not passed. `unknown` contains a sentence for
    each case that was not decided.
    """

    name: str
    promise: str
    verified: int = 0
    violations: int = 0
    shown: list[Violation] = field(default_factory=list)
    unknown: list[str] = field(default_factory=list)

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
            self.verified += 1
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
    """Return a run's verdict: the worst result of its checks. A check without cases counts only if no check has any."""
    results = {check.result for check in checks}
    return next((result for result in (FAIL, UNKNOWN, PASS) if result in results), NOTHING)
