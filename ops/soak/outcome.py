"""The outcome of a measured run."""

from __future__ import annotations

import json
import os
import platform
import time
from dataclasses import dataclass, field
from typing import Any

from chaos.checkout import commit


@dataclass
class Outcome:
    """The figures of one run, and what was wrong.

    `problems` contains a sentence for each violation, `slow` one for each missed target of time. `skipped` is the
    reason if nothing was measured.
    """

    name: str
    figures: dict[str, Any] = field(default_factory=dict)
    problems: list[str] = field(default_factory=list)
    skipped: str | None = None
    slow: list[str] = field(default_factory=list)

    def within(self, holds: bool, problem: str) -> None:
        """Record a missed target of time unless `holds`. A busy machine may miss such a target."""
        if not holds:
            self.slow.append(problem)

    def require(self, holds: bool, problem: str) -> None:
        """Record a violation unless `holds`."""
        if not holds:
            self.problems.append(problem)

    @property
    def passed(self) -> bool:
        return not self.problems and not self.slow

    def line(self, seconds: float) -> str:
        """Return the outcome as one JSON object."""
        return json.dumps(
            {
                "soak": self.name,
                "commit": commit(),
                "at": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
                "python": platform.python_version(),
                "load": [round(load, 1) for load in os.getloadavg()],
                "seconds": round(seconds, 1),
                "pass": self.passed,
                "skipped": self.skipped,
                **self.figures,
                "problems": self.problems,
                "slow": self.slow,
            }
        )

    def verdict(self) -> str:
        """Return the outcome in one sentence."""
        if self.skipped is not None:
            return f"soak {self.name}: SKIPPED, {self.skipped}"
        figures = ", ".join(f"{name} {value}" for name, value in self.figures.items() if not isinstance(value, list))
        result = "PASS" if self.passed else "FAIL: " + "; ".join(self.problems + self.slow)
        return f"soak {self.name}: {result} ({figures})"
