"""What the status concludes from a minute of samples."""

import pytest

from zonegw.sync.link_monitor import Backlog, Sample, describe_overload, estimate_drain_s

IDLE = Backlog(0, 0)


def samples(backlog, added_per_s, done_per_s, direction="writes", seconds=60):
    idle = Sample(0, 0, 0, IDLE, IDLE)
    return [
        idle._replace(time_s=now, **{direction: Backlog(backlog + now * added_per_s, now * done_per_s)})
        for now in range(seconds + 1)
    ]


@pytest.mark.parametrize(
    ("added_per_s", "done_per_s", "estimate_s"), [(0, 10, 40), (5, 10, 140), (10, 10, None), (0, 0, None)]
)
def test_the_time_to_drain_includes_new_writes(added_per_s, done_per_s, estimate_s):
    history = samples(1000, added_per_s, done_per_s)
    assert estimate_drain_s(history, history[-1].writes.size) == estimate_s


@pytest.mark.parametrize("direction", ["writes", "changes"])
def test_a_backlog_that_keeps_growing_is_reported_with_both_rates(direction):
    message = describe_overload(samples(100, 20, 5, direction))
    assert f"{direction} come at 20.0" in message
    assert "5.0 get through" in message


@pytest.mark.parametrize(
    "history",
    [[], samples(100, 20, 5, seconds=59), samples(10_000, 5, 20), samples(10, 101, 100), samples(100, 20, 0)],
    ids=["partitioned", "burst", "catching up", "only in flight", "refused by the registry"],
)
def test_other_backlogs_are_no_overload(history):
    assert describe_overload(history) is None
