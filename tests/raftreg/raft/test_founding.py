"""What a declared voter on an empty disk decides. `make sim ARGS=--declared` has the races."""

from dataclasses import replace

import pytest

from raftreg.raft.founding import Bootstrap, Empty, Join, Standing, decide
from raftreg.raft.membership import Member, Membership, encode
from raftreg.storage.identity import Identity
from raftreg.storage.program import REGISTRY

NAMES = ("a", "b", "c")
FIRST = Identity(1, "one", 1, "a", NAMES, "store", first_disks=("disk-a", "disk-b", "disk-c"))
VOTERS = Membership(0, dict.fromkeys(NAMES, Member()))
LEARNER = Membership(9, {**VOTERS.members, "d": Member("d:1", "https://d:2", votes=False, incarnation=9)})


def empty(name, **changes):
    return Empty(**{"disk": f"disk-{name}", "names": NAMES, "address": f"{name}:1"} | changes)


def running(members=VOTERS, *, remembers=False, **changes):
    identity = replace(FIRST, **changes)
    return Standing(identity, encode(members, identity), members.index, remembers)


def decided(name, own=None, **answers):
    return decide(name, own or empty(name), answers, REGISTRY, has_permit=True)


def test_the_first_voter_founds_with_the_disks_of_all_unless_another_brings_data():
    found = decided("a", b=empty("b"), c=empty("c"))
    assert isinstance(found, Bootstrap)
    assert (found.identity.peers, found.identity.first_disks) == (NAMES, FIRST.first_disks)
    assert "`raftreg bootstrap` at a" in decided("b", a=empty("a"), c=empty("c"))
    assert "c will bootstrap" in decided("a", b=empty("b"), c=empty("c", has_data=True))
    assert isinstance(decided("c", empty("c", has_data=True), a=empty("a"), b=empty("b")), Bootstrap)


@pytest.mark.parametrize(
    ("own", "answers", "recovering"),
    [
        (empty("c"), {"a": running(), "b": "away"}, False),
        (empty("c", disk="another"), {"a": running(), "b": running()}, True),
        (empty("c"), {"a": running(), "b": running(remembers=True)}, True),  # the disk was put back to its empty state
        (empty("c"), {"a": running(first_disks=()), "b": empty("b")}, True),  # made by `raftreg init`
    ],
)
def test_only_a_disk_of_the_founding_that_no_voter_remembers_votes_at_once(own, answers, recovering):
    assert decided("c", own, **answers) == Join(replace(answers["a"].identity, peer="c"), VOTERS, recovering)


def test_the_newest_epoch_counts():
    assert decided("c", a=running(), b=running(epoch=3)).identity.epoch == 3


def test_a_learner_begins_only_when_every_voter_knows_it_as_one():
    all_know = dict.fromkeys(NAMES, running(LEARNER))
    join = decided("d", **all_know)
    assert (join.recovering, join.identity.joined, join.identity.incarnation) == (False, True, 9)
    assert "c does not yet: away" in decided("d", **all_know | {"c": "away"})
    promoted = Membership(12, {**LEARNER.members, "d": LEARNER.members["d"]._replace(votes=True)})
    assert decided("d", **all_know | {"c": running(promoted)}).recovering


@pytest.mark.parametrize(
    ("name", "own", "answers", "reason"),
    [
        ("a", None, {"b": empty("b"), "c": "refused"}, "c does not respond (refused)"),
        (
            "a",
            None,
            {"b": empty("b", names=("a", "b")), "c": empty("c")},
            "b lists [a, b] as peers, but a lists [a, b, c]",
        ),
        ("a", None, {"b": running(), "c": running(cluster_id="two")}, "b of one, c of two"),
        ("a", None, {"b": empty("b", has_data=True), "c": running()}, "too: c. They run as a registry. For b to"),
        ("a", empty("a", has_data=True), {"b": empty("b", has_data=True), "c": empty("c")}, "have data too: b"),
        ("d", None, {"a": running()}, "d is not a peer"),
        ("d", empty("d", address="e:1"), {"a": running(LEARNER)}, "has d at d:1, not at e:1"),
    ],
)
def test_in_any_doubt_a_voter_waits_and_says_why(name, own, answers, reason):
    assert reason in decided(name, own, **answers)


def test_an_empty_cluster_is_not_bootstrapped_without_permission_unless_a_voter_brings_data():
    others = {"b": empty("b"), "c": empty("c")}
    assert "run `raftreg bootstrap` at a. Don't if" in decide("a", empty("a"), others, REGISTRY, has_permit=False)
    assert isinstance(decide("a", empty("a", has_data=True), others, REGISTRY, has_permit=False), Bootstrap)
