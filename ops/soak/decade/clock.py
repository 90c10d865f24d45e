"""Accelerates time for one process, by stepping its clocks forward between two rounds of work."""

import time
from pathlib import Path

from chaos.cluster.disturbances import Disturbances

DAY_S = 86_400
YEAR_S = 365 * DAY_S
_PROCESS = "decade"


def preloaded_library(directory: Path) -> Disturbances:
    """Build the library that sets the wall clock of a run in `directory`."""
    return Disturbances(directory / "clock")


def environment(library: Disturbances) -> dict[str, str]:
    """Return the environment variables with which a process can use `Clock`."""
    return dict(library.environment(_PROCESS))


class Clock:
    """Steps the wall clock and Python's monotonic clocks together, so that time seems to have passed.

    After a step, every timer that was due has fired once. The wall clock is set by a preloaded library, so that OpenSSL
    sees it too. Raft reads CLOCK_MONOTONIC_RAW, which is left alone: a step causes no election.
    """

    def __init__(self, directory: Path) -> None:
        self._library = preloaded_library(directory)
        self.ahead_s = 0
        self.real_s = monotonic = time.monotonic
        read = time.clock_gettime
        stepped = (time.CLOCK_MONOTONIC, time.CLOCK_BOOTTIME)
        time.monotonic = lambda: monotonic() + self.ahead_s
        time.clock_gettime = lambda clock: read(clock) + (self.ahead_s if clock in stepped else 0)

    def advance(self, seconds: int) -> None:
        """Let `seconds` pass at once. Raises RuntimeError if the wall clock doesn't follow."""
        expected_s = time.time() + seconds
        self.ahead_s += seconds
        self._library.set(_PROCESS, clock_ahead_s=self.ahead_s)
        if time.time() < expected_s - 1:
            raise RuntimeError("the wall clock can't be set, because its library is not preloaded")
