"""A defect in one command never stops apply: the command becomes a refusal, the same on all peers.

The defects are made by `defective`: the genuine function runs, and then something unexpected happens.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import lmdb
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftreg.state import machine, queries
from raftreg.state.commands import COMMANDS
from raftreg.state.encoding.tables import DamagedRecord, View, pack
from raftreg.state.images import projects
from raftreg.state.integrity.scrub import Pass
from raftreg.state.zones import sessions
from tests.harness.state_life import Document, Gateway, Life, a_state, create, location, update

DEFECT = "defect"


def raising(error: Exception) -> Callable[[Any], None]:
    def fail(_ctx: Any) -> None:
        raise error

    return fail


def too_long_a_key(ctx: Any) -> None:
    ctx.insert(b"I" * 600, b"")


def too_large_a_counter(ctx: Any) -> None:
    """It fails only when the entry is closed, also after later commands have deleted images."""
    ctx.head.images = 2**65


DEFECTS = {
    "key": raising(KeyError("x")),
    "type": raising(TypeError("x")),
    "assert": raising(AssertionError("x")),
    "recursion": raising(RecursionError("x")),
    "lmdb-key": too_long_a_key,
    "counter": too_large_a_counter,
}
OF_THIS_PEER = [OSError(5, "disk"), MemoryError(), lmdb.MapFullError("full"), DamagedRecord("row")]


@pytest.fixture(autouse=True)
def defective(monkeypatch: pytest.MonkeyPatch) -> None:
    """Commands with an actor whose user is "defect NAME" fail after they have written."""

    def broken(genuine: Any) -> Any:
        def action(ctx: Any, command: Any, *more: Any) -> Any:
            done = genuine(ctx, command, *more)
            user = (command.get("actor") or {}).get("user") or ""
            if user.startswith(DEFECT):
                DEFECTS[user.removeprefix(DEFECT + " ")](ctx)
            return done

        return action

    for op in ("create_image", "update_image", "delete_image", "allocate_ids", "atomic", "grant_block"):
        monkeypatch.setitem(COMMANDS, op, replace(COMMANDS[op], handler=broken(COMMANDS[op].handler)))
    for op, handler in sessions._INNER_HANDLERS.items():
        monkeypatch.setitem(sessions._INNER_HANDLERS, op, broken(handler))


def failing(command: Document, defect: str = "key") -> Document:
    return command | {"actor": {"user": f"{DEFECT} {defect}"}}


class Flawed(Life):
    """A state that collects the sentences about defects."""

    def __init__(self, view: View) -> None:
        super().__init__(view)
        self.found: list[str] = []
        self.failed = self.found.append


@pytest.fixture
def flawed(life: Life) -> Flawed:
    return Flawed(life.view)


@pytest.mark.parametrize("defect", DEFECTS)
def test_a_command_that_fails_is_refused_and_the_others_of_its_entry_are_applied(flawed: Flawed, defect: str) -> None:
    first, second, third = flawed.do(create("a"), failing(create("b"), defect), create("c"))
    assert (first["ok"]["number"], third["ok"]["number"]) == (1, 2)
    assert second["error"]["code"] == "command_failed"
    assert len(flawed.found) == 1
    assert flawed.found[0].startswith(f"create_image of user {DEFECT}")


def test_a_failing_operation_uses_up_its_sequence_and_the_session_goes_on(flawed: Flawed) -> None:
    gateway = Gateway(flawed)
    gateway.open()
    failing_operation = gateway.carry(failing(create("a")))
    (result,) = flawed.do(failing_operation)
    assert result["ok"]["result"]["error"]["code"] == "command_failed"
    assert flawed.ok(failing_operation)["result"]["error"]["code"] == "command_failed"
    assert len(flawed.found) == 1, "the repeated operation got the stored result"
    assert gateway.send(create("b"))["ok"]["number"] == 1


def test_a_failing_command_with_a_key_is_refused_again_when_it_is_repeated(flawed: Flawed) -> None:
    command = failing({"op": "allocate_ids", "count": 5, "key": "k"})
    assert flawed.refused(command)["code"] == "command_failed"
    assert flawed.refused(command) == flawed.refused(command)
    assert len(flawed.found) == 1
    assert flawed.ok(create("a"))["number"] == 1


def test_a_command_whose_refusal_fails_too_changes_nothing(flawed: Flawed, monkeypatch: pytest.MonkeyPatch) -> None:
    def no_session(*_: object) -> Any:
        raise ZeroDivisionError

    gateway = Gateway(flawed)
    gateway.open()
    before = flawed.digest()
    with monkeypatch.context() as patched:
        patched.setattr(sessions, "live_session", no_session)
        assert flawed.refused(gateway.operation(1, gateway.hash, pack(create("a"))))["code"] == "command_failed"
    assert flawed.digest() == before
    assert gateway.send(create("a"))["ok"]["number"] == 1


@pytest.mark.parametrize("error", OF_THIS_PEER, ids=lambda error: type(error).__name__)
def test_what_concerns_this_peer_alone_stops_it_and_changes_nothing(
    life: Life, monkeypatch: pytest.MonkeyPatch, error: Exception
) -> None:
    """Another peer may have applied the entry, so a refusal would make the states differ."""
    before = life.digest()
    monkeypatch.setitem(DEFECTS, "key", raising(error))
    with pytest.raises(type(error)):
        life.do(create("a"), failing(create("b")))
    assert life.digest() == before
    assert machine.applied_index(life.view) == 0


def test_sums_that_no_row_can_hold_are_refused_where_their_bound_is_missing(
    flawed: Flawed, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise such an entry would end all peers at each start."""
    monkeypatch.setattr(projects, "SUM_MAX", 2**80)
    whole = {"owner": "p1", "size": 2**53 - 1, "status": "active"}
    places = [[location(f"{number} {place}") | {"size": 2**53 - 1} for place in range(128)] for number in range(20)]
    results = flawed.do(*(create(f"image {number}", **whole, locations=own) for number, own in enumerate(places)))
    assert {result["error"]["code"] for result in results if "error" in result} == {"command_failed"}
    assert queries.counts(flawed.view)["images"] == 20 - len(flawed.found) == 16


@pytest.mark.slow
def test_a_failing_command_does_not_look_like_damage_to_a_scrub(tmp_path: Path) -> None:
    with a_state(tmp_path) as view:
        scrub = Pass()
        life = Flawed(View(view.txn, view.db, scrub.watch, view.env))
        life.do(*(create(f"i{n}") for n in range(20)))
        number, ended = 1, False
        while not ended:
            ended = scrub.step(life.view, 7, 1 << 20)
            number = number % 20 + 1
            life.do(failing(update(number, set={"name": "x"})), update(number, set={"name": f"n{number}"}))
            batch = {"op": "atomic", "operations": [update(number, set={"name": "y"}), update(99, set={"name": "z"})]}
            assert life.refused(batch)["code"] == "atomic_refused"
        assert scrub.findings == []


# -- any history --------------------------------------------------------------------------------------------------

NUMBERS = st.integers(1, 4)
plain = (
    st.builds(lambda n: create(f"i{n}"), st.integers(1, 9))
    | st.builds(lambda n, name: update(n, set={"name": name}), NUMBERS, st.sampled_from("xy"))
    | st.builds(lambda n: {"op": "delete_image", "image": {"number": n}}, NUMBERS)
    | st.builds(lambda n: {"op": "allocate_ids", "count": n}, NUMBERS)
)
perhaps_failing = plain | st.builds(failing, plain, st.sampled_from(sorted(DEFECTS)))
perhaps_nested = perhaps_failing | st.builds(
    lambda operations, defect: {"op": "atomic", "operations": operations} | defect,
    st.lists(perhaps_failing, max_size=3),
    st.sampled_from([{}, {}, {"actor": {"user": f"{DEFECT} type"}}]),
)
histories = st.lists(
    perhaps_nested
    | st.builds(lambda command, key: command | {"key": key}, perhaps_nested, st.sampled_from("kl"))
    | st.tuples(perhaps_failing),
    min_size=1,
    max_size=25,
)


def entries(commands: list[Document], sizes: list[int]) -> Iterator[list[Document]]:
    for size in sizes:
        yield commands[:size]
        commands = commands[size:]
    yield commands


@pytest.mark.slow
@settings(max_examples=100)
@given(histories, st.lists(st.integers(0, 6), max_size=6))
def test_results_and_state_do_not_depend_on_batching_when_commands_fail(history: list[Any], sizes: list[int]) -> None:
    """Tuples are operations of a gateway's session."""
    with ExitStack() as stack:
        directory = Path(stack.enter_context(TemporaryDirectory()))
        one, other = (Flawed(stack.enter_context(a_state(directory, name))) for name in ("one", "other"))
        gateway = Gateway(one)
        commands: list[Document] = [gateway.opening()]
        commands += [gateway.carry(step[0]) if isinstance(step, tuple) else step for step in history]
        results = [result for command in commands for result in one.do(command)]
        assert [result for entry in entries(commands, sizes) for result in other.do(*entry)] == results
        assert one.digest() == other.digest()
