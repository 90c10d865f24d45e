"""A leader that stays much slower than its followers transfers leadership; equally slow voters keep their leader."""

import pytest

from raftreg.config import Limits, Timing
from raftreg.peer.succession import Succession
from raftreg.raft.slowness import SAMPLE_S, Blocking, Slowness
from tests.harness.raft.services import Services
from tests.harness.raft.voters import led


class Voters:
    """Real nodes on a virtual clock, whose housekeeping the test runs. A leads at first."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.observed_s = 0.0
        self.blocked_s = dict.fromkeys(cluster.nodes, 0.0)
        self.successions = {}
        for name, node in cluster.nodes.items():
            leadership = Services(cluster, name).leadership
            self.successions[name] = Succession(
                node, Limits(), Timing(), can_lead=leadership.is_able, is_fit=leadership.is_fit
            )
        self.run(10)

    def run(self, seconds, *, leader=0.0, commit_s=None, **blocked):
        """Return the successors. `blocked` has the blocked share of voters, `leader` that of any leader."""
        successors = []
        for _ in range(round(seconds / SAMPLE_S)):
            self.cluster.pump(rounds=2, step=SAMPLE_S / 2)
            self.observed_s += SAMPLE_S
            for name, node in self.cluster.nodes.items():
                self.blocked_s[name] += SAMPLE_S * blocked.get(name, leader if node.is_leader else 0.0)
                node.slowness.sample(Blocking(self.observed_s, self.blocked_s[name]))
                if commit_s:
                    node.pace.committed(commit_s[name])
                    self.successions[name].record_commit(commit_s[name])
                if transfer := self.successions[name].decide():
                    node.slowness.record_resignation()
                    assert node.transfer_leadership(transfer.to)
                    successors.append(transfer.to)
        return successors


@pytest.fixture
def voters(make_cluster):
    return Voters(led(make_cluster, compares_clocks=True))


def test_a_blocked_leader_chooses_the_quickest_voter_and_says_what_is_wrong(voters):
    assert voters.run(20, A=0.9, B=0.2) == ["C"]
    assert voters.cluster.nodes["C"].is_leader
    assert "A waits for its CPU or disk for 90 %" in voters.successions["A"].problem.text
    assert voters.run(20, C=0.9) == ["B"]
    assert voters.successions["A"].problem.text is None


@pytest.mark.parametrize("followers", [0.3, 0.9])
def test_a_leader_stays_if_its_followers_are_slow_too(voters, followers):
    assert voters.run(30, A=0.9, B=followers, C=followers) == []


def test_a_leader_stays_through_short_stalls(voters):
    for _ in range(5):
        assert voters.run(1.25, A=1.0) + voters.run(0.25) == []


def test_a_starved_leader_leaves_after_one_and_a_half_seconds(voters):
    assert voters.run(1.5, A=0.9, B=0.1) == ["C"]


def test_three_long_pauses_in_a_row_make_a_voter_slow():
    slowness = Slowness()
    verdicts = []
    for total_s in (30.0, 31.0, 31.5):
        slowness.sample(Blocking(observed_s=total_s, blocked_s=0.9 * total_s))
        verdicts.append(slowness.is_slow)
    assert verdicts == [False, False, True]


def test_a_voter_that_has_recovered_leads_again_if_no_other_can_but_leadership_does_not_go_round(voters):
    assert voters.run(12, A=0.9, C=0.1) == ["B"]
    assert voters.run(12, B=0.9, C=0.1) == ["C"]
    assert voters.run(12, C=0.9, B=0.1) == ["A"]
    assert voters.run(12, A=0.9) == []


def test_slowness_that_comes_with_leadership_causes_one_transfer(voters):
    assert len(voters.run(200, leader=0.9)) == 1
    voters.run(70)
    assert len(voters.run(20, leader=0.9)) == 1


@pytest.mark.parametrize(("quickest_s", "successors"), [(0.002, ["C"]), (0.1, [])])
def test_a_nearly_idle_leader_with_a_lagging_disk_gives_way_to_a_much_quicker_one(voters, quickest_s, successors):
    assert voters.run(30, commit_s={"A": 0.12, "B": 0.12, "C": quickest_s}) == successors


def test_a_voter_without_space_does_not_succeed_a_slow_leader(voters):
    successors = []
    for _ in range(10):
        voters.cluster.nodes["C"].storage_reports.report("full")
        successors += voters.run(1, A=0.9, B=0.2)
    assert successors == ["B"]


def test_a_full_leader_chooses_only_a_voter_that_has_reported_free_space(voters, monkeypatch):
    nodes = voters.cluster.nodes
    monkeypatch.setattr(nodes["A"].store, "free_disk_bytes", lambda: 0)
    nodes["A"].storage_reports.report("full")
    assert voters.run(2) == []
    nodes["C"].storage_reports.report(None)
    assert voters.run(2) == ["C"]
