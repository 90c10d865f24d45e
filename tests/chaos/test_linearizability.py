"""The linearizability checker: it finds an order where one exists, and never passes a history that it gave up on."""

from __future__ import annotations

import itertools
import random
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from chaos import config
from chaos.checker.history import FAIL, INFO, OK, Operation
from chaos.checker.linearizability import LINEARIZABLE, UNKNOWN, VIOLATION, Finding, check, check_one
from chaos.checker.models import IdAllocation, ImageLifecycle, Model, Register
from tests.chaos.history_builder import HistoryBuilder
from tests.chaos.register_histories import register_history, with_stale_read


def finding(history: HistoryBuilder, model: Model | None = None) -> Finding:
    return check_one("image", [o for o in history.operations if o.possible], model or Register())


def get(history: HistoryBuilder, found: bool = True, **answered: Any) -> HistoryBuilder:
    return history.add("get", answered={"found": found, **answered})


GOOD = {
    "one client after another": HistoryBuilder().write("a", 1).read(1, "a").cas(1, "b", 2).read(2, "b"),
    "a read during a write sees either": HistoryBuilder()
    .write("a", 1)
    .write("b", 2, took=9.0)
    .read(1, "a")
    .read(2, "b"),
    "concurrent writes end in the order of their versions": (
        HistoryBuilder().write("late", 2, at=1, took=5).write("early", 1, at=2, took=5).read(2, "late", at=9)
    ),
    "an unknown write happened": HistoryBuilder().write("a", 1).write("b", outcome=INFO).read(1, "a").read(2, "b"),
    "an unknown write happened long after": (
        HistoryBuilder().write("b", outcome=INFO).write("a", 1).read(1, "a").read(1, "a").read(2, "b")
    ),
    "an unknown write never happened": HistoryBuilder()
    .write("a", 1)
    .write("b", outcome=INFO)
    .cas(1, "c", 2)
    .read(2, "c"),
    "an unknown compare-and-set happened between": HistoryBuilder()
    .write("a", 1)
    .cas(1, "b", outcome=INFO)
    .cas(2, "c", 3),
    "what was refused did not happen": HistoryBuilder().write("a", 1).cas(7, "b", outcome=FAIL).read(1, "a"),
    "two unknown writes, one of which happened": (
        HistoryBuilder().write("x", outcome=INFO).write("y", outcome=INFO).write("a", 2).read(2, "a").read(3, "x")
    ),
}

BAD = {
    "a stale read": HistoryBuilder().write("a", 1).write("b", 2).read(1, "a"),
    "a read of what nobody wrote": HistoryBuilder().write("a", 1).read(1, "ghost"),
    "a lost update": HistoryBuilder().write("a", 1).cas(1, "b", 2).cas(1, "c", 2),
    "two versions skipped": HistoryBuilder().write("a", 1).write("b", 4),
    "reads that go back": HistoryBuilder()
    .write("a", 1)
    .write("b", at=10, took=90)
    .read(2, "b", at=20)
    .read(1, "a", at=30),
    "a refused write is seen": HistoryBuilder().write("a", 1).write("b", outcome=FAIL).read(2, "b"),
    "an unknown write happens twice": (
        HistoryBuilder().write("a", 1).write("b", outcome=INFO).read(2, "b").write("c", 3).read(4, "b")
    ),
    "a vanished write": HistoryBuilder().write("a", 1).read(0, None),
    "a write seen before it was asked for": HistoryBuilder().write("a", 1).read(2, "b").write("b", 2),
}


def test_a_violation_that_no_pair_shows_comes_with_its_window_and_what_was_possible() -> None:
    history = HistoryBuilder()
    for version in range(1, 40):
        history.write(f"value {version}", version).read(version, f"value {version}")
    history.read(39, "never written")
    found = finding(history)
    assert [o.value("value") for o in found.operations] == ["value 39", "never written"]
    assert "only Value(version=39, value='value 39') was possible" in found.sentence()


LIFE_GOOD = {
    "a life": get(
        get(HistoryBuilder().add("create").add("update", set={"name": "b"}), attributes={"name": "b"}).add("delete"),
        False,
    ),
    "absent before its create": get(get(HistoryBuilder(), False).add("create", answered={"number": 7}), number=7),
    "a delete of unknown outcome": get(get(HistoryBuilder().add("create").add("delete", INFO)), False),
    "a create of unknown outcome that is seen later": get(get(HistoryBuilder().add("create", INFO), False), version=1),
    "an attribute that nobody set may be anything": get(HistoryBuilder().add("create"), attributes={"owner": "demo"}),
}
LIFE_BAD = {
    "back from the dead": get(HistoryBuilder().add("create").add("delete")),
    "gone without a delete": get(HistoryBuilder().add("create"), False),
    "created twice": HistoryBuilder().add("create").add("create"),
    "changed after its delete": HistoryBuilder().add("create").add("delete").add("update", set={"name": "b"}),
    "an old attribute": get(HistoryBuilder().add("create").add("update", set={"name": "b"}), attributes={"name": "a"}),
    "another number": get(HistoryBuilder().add("create", answered={"number": 7}), number=8),
    "vanishes and is there again": get(get(HistoryBuilder().add("create").add("delete", INFO), False)),
}


@pytest.mark.parametrize(
    ("model", "histories", "result"),
    [
        (Register(), GOOD, LINEARIZABLE),
        (Register(), BAD, VIOLATION),
        (ImageLifecycle(), LIFE_GOOD, LINEARIZABLE),
        (ImageLifecycle(), LIFE_BAD, VIOLATION),
    ],
    ids=["good", "bad", "good lives", "bad lives"],
)
def test_a_history_is_linearizable_if_some_order_explains_it(
    model: Model, histories: dict[str, HistoryBuilder], result: str
) -> None:
    found = {name: finding(history, model).result for name, history in histories.items()}
    assert found == dict.fromkeys(histories, result)


def allocation(*ranges: tuple[float, float, int, int]) -> HistoryBuilder:
    history = HistoryBuilder()
    for begins, took, first, last in ranges:
        history.add("allocate", at=begins, took=took, answered={"first": first, "last": last})
    return history


def test_allocations_rise_in_real_time_and_never_overlap() -> None:
    assert finding(allocation((1, 9, 11, 20), (2, 2, 1, 10), (20, 1, 31, 31)), IdAllocation()).result == LINEARIZABLE
    assert finding(allocation((1, 1, 11, 20), (3, 1, 1, 10)), IdAllocation()).result == VIOLATION
    assert finding(allocation((1, 9, 1, 10), (2, 9, 10, 12)), IdAllocation()).result == VIOLATION
    unknown = HistoryBuilder().add("allocate", INFO).add("allocate", answered={"first": 1, "last": 3})
    assert finding(unknown, IdAllocation()).result == LINEARIZABLE


def test_what_takes_too_many_orders_is_unknown_and_not_passed(monkeypatch: pytest.MonkeyPatch) -> None:
    history = HistoryBuilder()
    for number in range(9):
        history.write(f"blind {number}", at=float(number), took=100.0)
    history.add("read", at=200.0, answered={"value": "ghost"})
    assert finding(history).result == VIOLATION
    monkeypatch.setattr(config, "CONFIGURATIONS_MAX", 500)
    found = finding(history)
    assert found.result == UNKNOWN
    assert "not decided after 500" in found.sentence()


def test_images_are_checked_each_by_itself_and_others_are_left_out() -> None:
    history = HistoryBuilder().add("write", uuid="one", value="a").add("write", uuid="two", value="b").add("list")
    history.add("read", uuid="one", answered={"value": "a"}).add("read", uuid="two", answered={"value": "a"})
    found = check(history.operations, Register(), lambda operation: operation.value("uuid"))
    assert found.checked == 4
    assert [one.key for one in found.having(VIOLATION)] == ["two"]
    assert [one.key for one in found.having(LINEARIZABLE)] == ["one"]


def explained_by_brute_force(operations: list[Operation]) -> bool:
    """Whether any order of any subset of the unknown operations explains all answers. Tries all of them."""
    surely = [o for o in operations if o.outcome == OK]
    maybe = [o for o in operations if o.outcome == INFO]
    choices = itertools.chain.from_iterable(itertools.combinations(maybe, n) for n in range(len(maybe) + 1))
    return any(_explains(order) for chosen in choices for order in itertools.permutations([*surely, *chosen]))


def _explains(order: tuple[Operation, ...]) -> bool:
    if any(later.precedes(earlier) for earlier, later in itertools.combinations(order, 2)):
        return False
    model = Register()
    state = model.initial()
    for operation in order:
        after = model.step(state, operation)
        if after is None:
            return False
        state = after
    return True


@st.composite
def few_operations(draw: st.DrawFn) -> list[Operation]:
    """Up to five operations with few values and versions, so that about half of the histories are linearizable."""
    history = HistoryBuilder()
    for _ in range(draw(st.integers(1, 5))):
        kind = draw(st.sampled_from(["write", "cas", "read"]))
        outcome = OK if kind == "read" else draw(st.sampled_from([OK, OK, INFO]))
        asked: dict[str, Any] = {} if kind == "read" else {"value": draw(st.sampled_from("ab"))}
        if kind == "cas":
            asked["base"] = draw(st.integers(0, 2))
        answered: dict[str, Any] = {"value": draw(st.sampled_from([None, "a", "b"]))} if kind == "read" else {}
        if outcome == OK and draw(st.booleans()):
            answered["version"] = draw(st.integers(0, 3))
        at, took = draw(st.integers(0, 8)), draw(st.integers(1, 4))
        history.add(kind, outcome, at=float(at), took=float(took), answered=answered, **asked)
    return history.operations


@pytest.mark.release
@settings(max_examples=400)
@given(few_operations())
def test_the_checker_agrees_with_trying_every_order(operations: list[Operation]) -> None:
    assert (check_one("image", operations, Register()).result == LINEARIZABLE) == explained_by_brute_force(operations)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_long_histories_of_a_correct_register_pass_and_one_stale_read_among_them_does_not(seed: int) -> None:
    operations = register_history(seed, 2000, clients=8)
    assert check_one("image", operations, Register()).result == LINEARIZABLE
    assert check_one("image", with_stale_read(operations), Register()).result == VIOLATION


@pytest.mark.parametrize("seed", range(30))
def test_a_stale_read_in_a_long_history_is_reduced_to_the_read_and_the_write_that_it_missed(seed):
    chance, history = random.Random(seed), HistoryBuilder()
    for version in range(1, 41):
        history.write(f"v{version}", version).read(version, f"v{version}")
    stale = chance.randint(1, 39)
    history.read(stale, f"v{stale}")
    (finding,) = check(history.operations, Register(), lambda _: "register").findings
    missed, read = finding.operations
    assert (missed.kind, missed.answered["version"], read) == ("write", stale + 1, history.operations[-1])


def test_two_concurrent_allocations_that_overlap_are_shown_without_the_others():
    history = HistoryBuilder()
    for first, last in ((1, 3), (4, 8), (8, 9), (10, 12)):
        history.add("allocate", at=1.0, took=last, answered={"first": first, "last": last})
    (finding,) = check(history.operations, IdAllocation(), lambda _: "IDs").findings
    assert sorted(operation.number for operation in finding.operations) == [2, 3]
