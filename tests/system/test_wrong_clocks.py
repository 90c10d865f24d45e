"""A group of real processes, whose wall clocks a preloaded library sets, loses power while its link is down."""

import json
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from chaos.cluster.processes import wait_until
from chaos.cluster.under_test import ClusterUnderTest, Shape
from zonegw.gateway.floor_file import FILE_NAME

pytestmark = [pytest.mark.release, pytest.mark.needs("cc", "haproxy")]

DAY_S = 86_400
# Timeout for everything that must happen, long enough for a busy machine.
SOON_S = 60.0


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ClusterUnderTest]:
    cluster = ClusterUnderTest(tmp_path, Shape(observers=0, zones=("fra",), groups=("fra",)))
    try:
        cluster.start()
        yield cluster
    finally:
        cluster.stop()


@pytest.mark.timeout(400)
def test_a_group_reconnects_with_its_clocks_in_the_past_also_after_an_excursion_into_the_future(
    cluster: ClusterUnderTest,
) -> None:
    names = cluster.wiring.processes_of("fra-1")

    def know_the_time() -> bool:
        """Whether each gateway, also a follower, has saved a floor without a gap, and that floor is right."""
        files = [cluster.wiring.gateway_dir(name) / "data" / FILE_NAME for name in names]
        floors = [json.loads(file.read_text()) for file in files if file.exists()]
        return sum(not floor["has_gap"] and abs(floor["floor_s"] - time.time()) < 3600 for floor in floors) == 3

    assert wait_until(know_the_time, SOON_S)
    cluster.isolate("fra")
    for ahead_s in (20 * 365 * DAY_S, 600 - int(time.time())):
        cluster.kill(*names)
        for name in names:
            cluster.pretend_reboot(name)
            cluster.disturbances.set(name, clock_ahead_s=ahead_s)
        cluster.restart(*names)
        assert wait_until(lambda: all(map(cluster.responds, names)), SOON_S)
        cluster.groups["fra"].wait_leader()
        assert not know_the_time()
    cluster.reconnect("fra")
    cluster.wait_ready(names, SOON_S)
    assert wait_until(know_the_time, SOON_S)
    assert all("1970-01-01" in cluster.gateway_status(name)["errors"]["clock"] for name in names)
