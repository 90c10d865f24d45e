"""Collects the counts and problems of a fuzzing run."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field

_PROBLEMS_MAX = 50


@dataclass
class Findings:
    """The results of a fuzzing run.

    `inputs` counts the inputs by target, and `statuses` the responses by target and status. For each kind of problem,
    `problems` has the first description, with the input that reproduces it, and `seen` the number of occurrences.
    """

    inputs: Counter[str] = field(default_factory=Counter)
    statuses: Counter[str] = field(default_factory=Counter)
    problems: dict[str, str] = field(default_factory=dict)
    seen: Counter[str] = field(default_factory=Counter)

    def report(self, kind: str, problem: str) -> None:
        """Count a problem. Its description is kept if it is the first of its kind, for up to _PROBLEMS_MAX kinds."""
        self.seen[kind] += 1
        if len(self.problems) < _PROBLEMS_MAX:
            self.problems.setdefault(kind, problem)

    def add(self, others: Findings) -> None:
        """Merge the findings of another part of the run into these."""
        self.inputs += others.inputs
        self.statuses += others.statuses
        for kind, problem in others.problems.items():
            self.report(kind, problem)
