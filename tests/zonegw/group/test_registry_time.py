"""The registry's time reaches a witness through the group's log."""

from pathlib import Path

import pytest

from raftreg.service.known_time import KnownTime
from tests.harness.gateway import until
from tests.harness.group import group
from zonegw.group import registry_time


@pytest.mark.slow
async def test_a_witness_raises_its_floor_to_the_leaders_time_and_lowers_it_with_a_correction(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Shared(KnownTime):
        """All peers run in this process: the leader only reads this time, and the witness only writes it."""

        reported_s = 4e9

        def registry_s(self) -> float:
            return self.reported_s

    known = Shared()
    known.keep_floor(0, has_gap=True)
    monkeypatch.setattr(registry_time, "known_time", known)
    async with group(tmp_path, "aW"):
        await until(lambda: known.floor_s() >= 4e9, "the witness to learn the time")
        known.reported_s = 3.9e9
        await until(lambda: known.floor_s() < 4e9, "the witness to learn the correction")
