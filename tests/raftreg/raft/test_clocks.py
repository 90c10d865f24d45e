"""Wrong wall clocks: they are noticed, they don't lead while another voter can, and no date depends on them."""

from __future__ import annotations

from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftreg.config import CLOCK_SKEW_MAX_S
from raftreg.peer.registry_time import RegistryTime
from tests.harness.raft.voters import A_HEARTBEAT_LATER, LONG_AFTER, Cluster, MakeCluster, led, write

DAY_S = 86_400.0


def time_of(cluster: Cluster, name: str) -> RegistryTime:
    """The time that a voter writes into the log of an empty registry."""
    return RegistryTime(name, cluster.nodes[name].clocks, wall_us=lambda: cluster.wall_us(name), state_us=lambda: 0)


def test_every_peer_knows_whose_clock_is_wrong(make_cluster: MakeCluster) -> None:
    cluster = make_cluster("ABC", observers="O", compares_clocks=True)
    cluster.ahead_s = {"B": 3 * DAY_S}
    cluster.settle()
    for name in "ABCO":
        wrong = cluster.nodes[name].clocks.wrong()
        assert {voter: skew.ahead_s for voter, skew in wrong.items()} == {"B": pytest.approx(3 * DAY_S, abs=1.0)}
        (error,) = time_of(cluster, name).problem.messages()
        assert "the clock of B is 3.0 days ahead" in error
    cluster.ahead_s = {}
    cluster.settle(times=3)
    assert not any(node.clocks.wrong() for node in cluster.nodes.values())


@pytest.mark.slow
@settings(max_examples=40)
@given(
    names=st.sampled_from(["A", "ABC", "ABCDE"]),
    ahead_s=st.lists(st.floats(min_value=-1e9, max_value=1e9), min_size=4, max_size=4),
    together_s=st.floats(min_value=-1e9, max_value=1e9),
)
def test_dates_are_those_of_the_majority_and_go_on_when_all_clocks_are_set(
    names: str, ahead_s: list[float], together_s: float
) -> None:
    with TemporaryDirectory() as directory:
        cluster = Cluster(Path(directory), names, compares_clocks=True)
        minority = names[: len(names) // 2]
        try:
            cluster.ahead_s = dict(zip(minority, ahead_s, strict=False))
            cluster.settle()
            for name in names:
                assert time_of(cluster, name).now_us() / 1e6 - cluster.right_s() == pytest.approx(
                    0, abs=CLOCK_SKEW_MAX_S + 1
                )
            cluster.ahead_s = dict.fromkeys(names, together_s)
            cluster.settle(times=3)
            assert not any(time_of(cluster, name).problem.messages() for name in names)
            assert any(node.is_leader for node in cluster.nodes.values())
        finally:
            cluster.close()


def test_a_new_leader_knows_the_clocks_although_the_first_answers_were_lost(make_cluster: MakeCluster) -> None:
    cluster = make_cluster("ABC", compares_clocks=True)
    cluster.ahead_s = {"A": -DAY_S}
    for source, target in list(cluster.queues):
        cluster.lose(source, target)
    while not (leaders := [node for node in cluster.nodes.values() if node.is_leader]):
        cluster.pump(rounds=1, step=A_HEARTBEAT_LATER)
    assert leaders[0].clocks.majority() is not None


def test_an_entry_with_a_date_after_the_clocks_is_an_error(make_cluster: MakeCluster) -> None:
    cluster = make_cluster("A", compares_clocks=True)
    late_us = cluster.wall_us("A") + round(3 * DAY_S * 1e6)
    time = RegistryTime("A", cluster.nodes["A"].clocks, wall_us=lambda: cluster.wall_us("A"), state_us=lambda: late_us)
    assert "3.0 days ahead" in time.problem.messages()[0]


def test_without_a_majority_that_agrees_time_goes_on_and_the_reason_is_shown(make_cluster: MakeCluster) -> None:
    cluster = make_cluster("ABC", compares_clocks=True)
    cluster.settle()
    time = time_of(cluster, "A")
    time.now_us()
    cluster.ahead_s = {"A": 400 * DAY_S, "B": -DAY_S}
    cluster.settle(times=3)
    assert time.now_us() / 1e6 == pytest.approx(cluster.right_s(), abs=1)
    assert "disagree" in time.problem.messages()[0]
    assert any(node.is_leader for node in cluster.nodes.values())


def test_while_clocks_disagree_a_registry_begins_with_the_median_and_goes_on_from_its_latest_entry(
    make_cluster: MakeCluster,
) -> None:
    cluster = make_cluster("ABC", compares_clocks=True)
    cluster.ahead_s = {"A": 400 * DAY_S, "B": -DAY_S}
    cluster.settle(times=3)
    latest_us = 0
    clocks = cluster.nodes["A"].clocks
    time = RegistryTime("A", clocks, wall_us=lambda: cluster.wall_us("A"), state_us=lambda: latest_us)
    assert time.now_us() / 1e6 == pytest.approx(cluster.right_s(), abs=2)
    latest_us = round(cluster.right_s() * 1e6)
    for _ in range(3):
        cluster.settle()
        assert time.now_us() / 1e6 == pytest.approx(cluster.right_s(), abs=2)


def test_a_voter_that_knows_a_wrong_date_follows_entries_with_an_earlier_one(make_cluster: MakeCluster) -> None:
    """The first leader of a new registry had only a wrong clock to compare its own with; the next one knew better."""
    cluster = make_cluster("ABC", compares_clocks=True)
    cluster.ahead_s = {"A": 400 * DAY_S, "B": -DAY_S}
    cluster.settle(times=3)
    latest_us = round((cluster.right_s() + 200 * DAY_S) * 1e6)
    clocks = cluster.nodes["A"].clocks
    time = RegistryTime("A", clocks, wall_us=lambda: cluster.wall_us("A"), state_us=lambda: latest_us)
    assert time.now_us() / 1e6 == pytest.approx(cluster.right_s() + 200 * DAY_S, abs=2)
    latest_us = round(cluster.right_s() * 1e6)
    for _ in range(3):
        cluster.settle()
        assert time.now_us() / 1e6 == pytest.approx(cluster.right_s(), abs=2)


def test_a_voter_that_has_followed_a_wrong_date_for_hours_follows_an_earlier_one(make_cluster: MakeCluster) -> None:
    cluster = make_cluster("ABC", compares_clocks=True)
    cluster.ahead_s = {"A": 400 * DAY_S, "B": -DAY_S}
    cluster.settle(times=3)
    latest_us = 0
    clocks = cluster.nodes["A"].clocks
    time = RegistryTime("A", clocks, wall_us=lambda: cluster.wall_us("A"), state_us=lambda: latest_us)
    for _ in range(12):
        latest_us = round((cluster.right_s() + 3600.0) * 1e6)
        assert time.now_us() / 1e6 == pytest.approx(cluster.right_s() + 3600.0, abs=2)
        cluster.pump(rounds=1, step=600.0)
    latest_us = round(cluster.right_s() * 1e6)
    assert time.now_us() / 1e6 == pytest.approx(cluster.right_s(), abs=2)


@pytest.mark.parametrize("late_s", [[1.0], [300.0, 285.0, 3600.0]], ids=["written before", "a replay"])
def test_entries_of_before_an_outage_do_not_set_the_time_back(make_cluster: MakeCluster, late_s: list[float]) -> None:
    """They are applied when it ends. Meanwhile no majority of the clocks agrees."""
    cluster = make_cluster("ABC", compares_clocks=True)
    cluster.ahead_s = {"A": 400 * DAY_S, "B": -DAY_S}
    cluster.settle(times=3)
    began_s = cluster.right_s()
    latest_us = round((began_s + 20.0) * 1e6)
    clocks = cluster.nodes["A"].clocks
    time = RegistryTime("A", clocks, wall_us=lambda: cluster.wall_us("A"), state_us=lambda: latest_us)
    time.now_us()
    while cluster.right_s() < began_s + DAY_S:
        cluster.pump(rounds=1, step=3600.0)
    for after_s in late_s:
        latest_us = round((began_s + after_s) * 1e6)
        assert time.now_us() / 1e6 == pytest.approx(cluster.right_s() + 20.0, abs=2)


def test_a_leader_that_knows_no_other_time_applies_older_entries_before_it_writes_a_date(
    make_cluster: MakeCluster,
) -> None:
    cluster = make_cluster("ABC", compares_clocks=True)
    cluster.ahead_s = {"A": 400 * DAY_S, "B": -DAY_S}
    cluster.settle(times=3)
    applied: dict[str, float] = {"time_us": 0, "all": False}
    time = RegistryTime(
        "A",
        cluster.nodes["A"].clocks,
        wall_us=lambda: cluster.wall_us("A"),
        state_us=lambda: int(applied["time_us"]),
        has_applied_log=lambda: bool(applied["all"]),
    )
    assert not time.may_timestamp()
    applied["time_us"] = round(cluster.right_s() * 1e6) - DAY_S * 10**6
    assert not time.may_timestamp(), "this peer restarted with an old state"
    applied |= {"time_us": round(cluster.right_s() * 1e6), "all": True}
    assert time.may_timestamp()
    assert time.now_us() == applied["time_us"]

    new = time_of(cluster, "A")
    assert new.may_timestamp(), "the log of a new registry has no date"


@pytest.mark.slow
def test_a_voter_with_a_wrong_clock_leads_only_if_no_other_can(make_cluster: MakeCluster) -> None:
    for seed in range(5):
        cluster = led(make_cluster, compares_clocks=True, seed=seed)
        cluster.ahead_s = {"B": DAY_S}
        cluster.settle()
        cluster.crash("A")
        cluster.settle(times=4)
        assert cluster.nodes["C"].is_leader

    cluster = led(make_cluster, compares_clocks=True)
    cluster.ahead_s = {"B": DAY_S}
    cluster.settle()
    cluster.isolate("C")
    acknowledged = write(cluster, "A", ["only A and B have this"])
    cluster.settle("AB")
    assert acknowledged
    cluster.crash("A")
    cluster.connect("B", "C")
    cluster.settle(times=int(10 * LONG_AFTER))
    assert cluster.nodes["B"].is_leader


@pytest.mark.parametrize(("days", "direction"), [(3, "ahead of"), (-3, "behind")])
def test_the_error_gives_the_direction_of_a_wrong_clock(make_cluster: MakeCluster, days: int, direction: str) -> None:
    cluster = make_cluster("ABC", compares_clocks=True)
    cluster.ahead_s = {"B": days * DAY_S}
    cluster.settle()
    assert f"3.0 days {direction} the majority's" in time_of(cluster, "A").problem.messages()[0]
