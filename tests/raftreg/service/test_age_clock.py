"""The clock of ages counts time for which monotonic clocks stood still."""

from __future__ import annotations

import time

import pytest

from chaos.simulation.clock import Clock
from raftreg.service import age_clock


def test_a_step_of_the_wall_clock_ahead_counts_and_one_back_does_not(monkeypatch: pytest.MonkeyPatch) -> None:
    boot, wall = Clock(1000.0), Clock(5_000.0)
    monkeypatch.setattr(time, "clock_gettime", lambda _clock: boot())
    monkeypatch.setattr(time, "time", wall)
    age_now = age_clock.AgeClock()
    began = age_now()
    for suspended_s, set_back_s in ((10.0, 0.0), (0.0, 3600.0), (5.0, 0.0)):
        boot.now += 1.0
        wall.now += 1.0 + suspended_s - set_back_s
        age_now()
    assert age_now() - began == pytest.approx(3.0 + 10.0 + 5.0)
