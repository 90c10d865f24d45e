"""The results of the part `routes`."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field

_RESOLUTION_S = 1e-6


@dataclass(frozen=True)
class Timing:
    """The servers' CPU seconds for one form or command, by the size of the catalogue.

    `stall_s` is the light caller's longest wait meanwhile, in the largest catalogue. With an `error`, there are no
    figures.
    """

    what: str
    note: str
    cpu_s: Mapping[int, float] = field(default_factory=dict)
    stall_s: float = 0.0
    error: str = ""

    @property
    def largest_s(self) -> float:
        """The CPU seconds in the largest catalogue. An error is worse than any."""
        return math.inf if self.error else self.cpu_s[max(self.cpu_s)]

    @property
    def growth(self) -> float:
        """The CPU time in the largest catalogue, divided by that in the smallest."""
        return math.inf if self.error else self.largest_s / max(self.cpu_s[min(self.cpu_s)], _RESOLUTION_S)


@dataclass(frozen=True)
class Flooded:
    """What a flood of one form has done in a catalogue of `size` images.

    `wait_s` is the light caller's mean wait, and `usual_wait_s` that beside a flood of the cheapest route. `failures`
    counts the flood's failed requests by their reason.
    """

    what: str
    note: str
    size: int
    peak_per_s: float
    per_s: float
    wait_s: float
    usual_wait_s: float
    memory_mib: float
    failures: Mapping[str, int]

    @property
    def to_peak(self) -> float:
        return self.per_s / self.peak_per_s if self.peak_per_s else 0.0

    @property
    def to_usual_wait(self) -> float:
        return self.wait_s / self.usual_wait_s


@dataclass
class RouteFigures:
    """`untimed` has the reason for each route and command that is left out."""

    routes: list[Timing] = field(default_factory=list)
    commands: list[Timing] = field(default_factory=list)
    lists: list[Timing] = field(default_factory=list)
    floods: list[Flooded] = field(default_factory=list)
    untimed: dict[str, str] = field(default_factory=dict)
