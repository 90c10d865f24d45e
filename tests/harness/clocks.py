"""Sets the clocks that this process's known time reads. OpenSSL and all other code keep the real ones."""

import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftreg.service import known_time as known_time_module
from raftreg.service.known_time import known_time
from zonegw.gateway import floor_file
from zonegw.gateway.floor_file import FloorFile

DAY_S = 86_400
YEAR_S = 365 * DAY_S


class Clocks:
    """A machine with a wall clock that is `wrong_by_s` off, and a gateway process that keeps a floor in `directory`."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.wrong_by_s = 0.0
        self.boots = 0
        self._passed_s = 0.0
        self._booted_s = time.time() - 100
        self._process = None

    def true_s(self) -> float:
        return time.time() + self._passed_s

    def wall_s(self) -> float:
        return self.true_s() + self.wrong_by_s

    def since_boot_s(self) -> float:
        return self.true_s() - self._booted_s

    def wait(self, seconds: float) -> None:
        self._passed_s += seconds
        known_time.compare_clocks()

    def step(self, *, wrong_by_s: float) -> None:
        self.wrong_by_s = wrong_by_s
        known_time.compare_clocks()

    def hear_registry(self, *, wrong_by_s: float = 0) -> None:
        known_time.note_registry_time(self.true_s() + wrong_by_s)

    def start(self) -> None:
        self._process = FloorFile(self.directory).in_use()
        self._process.__enter__()

    def kill(self) -> None:
        self._process.__exit__(None, None, None)

    async def restart(self, *, down_s: float = 0, wrong_by_s: float = 0, reboots: bool = True) -> None:
        """Save the floor as the gateway's worker does, end the process, and start it again after `down_s`."""
        await FloorFile(self.directory).worker().step()
        self.kill()
        self._passed_s += down_s
        self.wrong_by_s = wrong_by_s
        if reboots:
            self.boots += 1
            self._booted_s = self.true_s() - 10
        self.start()


@pytest.fixture
def clocks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Clocks]:
    """Yield the clocks of a gateway that has just heard the right time from the registry."""
    clocks = Clocks(tmp_path)
    readings = {"time": clocks.wall_s, "clock_gettime": lambda _: clocks.since_boot_s()}
    monkeypatch.setattr(known_time_module, "time", SimpleNamespace(**vars(time) | readings))
    monkeypatch.setattr(floor_file, "boot_id", lambda: f"boot {clocks.boots}")
    clocks.start()
    clocks.hear_registry()
    yield clocks
    clocks.kill()
