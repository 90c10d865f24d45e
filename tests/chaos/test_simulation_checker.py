"""The simulator's checker names each violation, and accepts the same history without it."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from chaos.simulation.checker import CLOCK_OFF_MAX_US, Checker, Operation, Violation
from chaos.simulation.gateways import GatewayProcess
from chaos.simulation.model import request_of
from raftreg.state import machine, queries
from raftreg.state.encoding.tables import pack
from tests.harness.state_life import START_US, Life, a_state, create, uuid_of

ENTRY = pack([1, START_US, []])


@pytest.fixture
def checker() -> Checker:
    return Checker()


def acknowledged(checker: Checker, kind: str, revision: int, result: dict[str, Any], **details: Any) -> Operation:
    operation = checker.ask("client", kind, 0.0, **details)
    checker.answer(operation, revision, 0.0, result)
    return operation


def created(checker: Checker, life: Life, alias: str) -> dict[str, Any]:
    ok = life.ok(create(alias))
    acknowledged(checker, "create", ok["revision"], ok, uuid=uuid_of(alias), name=alias)
    return ok


def read(checker: Checker, revision: int, *, asked_s: float = 10.0, level: str = "linearizable", **more: Any) -> None:
    operation = checker.ask("client", "read", asked_s, **more.pop("details", {}))
    checker.answer_read(operation, revision, more.pop("at_s", asked_s), level, more.pop("age_s", None), {})


# -- peers --------------------------------------------------------------------------------------------------------


def test_two_leaders_in_one_term_are_named(checker: Checker) -> None:
    checker.leads("A", 3)
    checker.leads("A", 3)
    checker.leads("B", 4)
    with pytest.raises(Violation, match="two leaders in term 3: A and B"):
        checker.leads("B", 3)


def test_another_entry_at_an_index_is_found(checker: Checker, life: Life) -> None:
    checker.applied("A", 1, ENTRY, [], life.view, 0)
    checker.applied("B", 1, ENTRY, [], life.view, 0)
    with pytest.raises(Violation, match="another entry at index 1"):
        checker.applied("C", 1, pack([1, 0, []]), [], life.view, 0)


def test_another_state_after_the_same_entry_is_found(checker: Checker, life: Life) -> None:
    checker.applied("A", 1, ENTRY, [], life.view, 0)
    life.do(create("image"))
    with pytest.raises(Violation, match="another state at index 1"):
        checker.applied("B", 1, ENTRY, [], life.view, 0)


def test_states_that_differ_at_the_end_are_found(checker: Checker, life: Life, tmp_path: Path) -> None:
    life.do(create("image"))
    with a_state(tmp_path, "other") as other:
        with pytest.raises(Violation, match="differ at the end"):
            checker.check_same_state({"A": life.view, "B": other})
        machine.apply(other, 1, pack([1, START_US, [create("image")]]))
        checker.check_same_state({"A": life.view, "B": other})


def test_rows_that_contradict_their_digest_are_found(checker: Checker, life: Life) -> None:
    life.do(create("intact"))
    (key, value) = next(iter(life.view.scan(b"I", b"J")))
    life.view.put(key, bytes(value).replace(b"intact", b"rotten"))
    with pytest.raises(Violation, match="contradict its digest"):
        checker.check_same_state({"A": life.view})


def test_a_time_that_was_right_and_is_wrong_again_is_found(checker: Checker, life: Life) -> None:
    """At first it may be wrong: the clocks of a new registry were not compared yet. In the end it must be right."""
    life.do(create("image"))
    checker.applied("A", 1, pack([1, START_US, []]), [], life.view, START_US + CLOCK_OFF_MAX_US * 2)
    with pytest.raises(Violation, match="never right"):
        checker.check_same_state({"A": life.view})
    checker.applied("A", 2, pack([1, START_US, []]), [], life.view, START_US)
    checker.check_same_state({"A": life.view})
    with pytest.raises(Violation, match="hours off after entry 3"):
        checker.applied("A", 3, pack([1, START_US, []]), [], life.view, START_US + CLOCK_OFF_MAX_US * 2)


# -- reads --------------------------------------------------------------------------------------------------------


def test_a_linearizable_read_older_than_an_answer_before_it_is_stale(checker: Checker) -> None:
    acknowledged(checker, "create", 5, {})
    read(checker, 5)
    with pytest.raises(Violation, match="read revision 4 after 5"):
        read(checker, 4)


def test_a_linearizable_read_never_goes_behind_another_one(checker: Checker) -> None:
    read(checker, 7)
    with pytest.raises(Violation, match="read revision 6 after 7"):
        read(checker, 6)


def test_a_read_that_was_asked_before_the_write_was_answered_may_miss_it(checker: Checker) -> None:
    operation = checker.ask("client", "read", 0.0)
    acknowledged(checker, "create", 5, {})
    checker.answer_read(operation, 4, 0.0, "linearizable", None, {})


def test_a_write_is_not_ordered_before_what_was_answered_before_it(checker: Checker) -> None:
    acknowledged(checker, "update", 5, {})
    with pytest.raises(Violation, match="got revision 4 after 5"):
        acknowledged(checker, "update", 4, {})


def test_a_create_takes_a_revision_of_its_own(checker: Checker) -> None:
    acknowledged(checker, "update", 5, {})
    with pytest.raises(Violation, match="got revision 5 after 5"):
        acknowledged(checker, "create", 5, {})


def test_a_read_that_understates_its_staleness_is_a_violation(checker: Checker) -> None:
    """A write is acknowledged at 0 s. At 10 s a state without it claims to be 3 s old."""
    acknowledged(checker, "create", 5, {})
    read(checker, 4, level="stale", age_s=11.0)
    read(checker, 5, level="stale", age_s=3.0)
    with pytest.raises(Violation, match=r"reported as 3\.00 s old"):
        read(checker, 4, level="stale", age_s=3.0)


def test_a_bounded_read_beyond_its_bound_is_found(checker: Checker) -> None:
    acknowledged(checker, "create", 5, {})
    with pytest.raises(Violation, match=r"requested as at most 1\.00 s old"):
        read(checker, 4, level="bounded", details={"max_staleness_s": 1.0})


# -- what answers contain -----------------------------------------------------------------------------------------


def applied(checker: Checker, life: Life, command: dict[str, Any], index: int = 1) -> dict[str, Any]:
    """Apply a command at a peer, and show it to the checker."""
    (result,) = life.do(command)
    checker.applied("A", index, pack([1, START_US, [command]]), [result], life.view, START_US)
    return result["ok"]  # type: ignore[no-any-return]


def read_image(checker: Checker, revision: int, image: object) -> None:
    operation = checker.ask("client", "read", 0.0, uuid=uuid_of("one"))
    checker.answer_read(operation, revision, 0.0, "stale", None, {"image": image})


def test_an_image_is_read_as_it_was_at_the_revision_of_the_answer(checker: Checker, life: Life) -> None:
    first = applied(checker, life, create("one", name="first"))
    renaming = {"op": "update_image", "image": {"uuid": uuid_of("one")}, "set": {"name": "second"}}
    second = applied(checker, life, renaming, 2)
    gone = applied(checker, life, {"op": "delete_image", "image": {"uuid": uuid_of("one")}}, 3)
    read_image(checker, first["revision"] - 1, None)
    read_image(checker, first["revision"], first["image"])
    read_image(checker, second["revision"], second["image"])
    read_image(checker, gone["revision"], queries.get_image(life.view, {"uuid": uuid_of("one")}))
    for revision, image in (
        (second["revision"], first["image"]),
        (first["revision"], second["image"]),
        (first["revision"], {**first["image"], "name": "invented"}),
        (gone["revision"], second["image"]),
        (gone["revision"], None),
    ):
        with pytest.raises(Violation, match=f"at revision {revision}, but the log gives"):
            read_image(checker, revision, image)


def test_a_request_that_is_applied_twice_is_found(checker: Checker, life: Life) -> None:
    command = {"op": "allocate_ids", "count": 2, "key": "key", "actor": {"user": "one"}}
    applied(checker, life, command)
    applied(checker, life, command, 2)  # gets its first result
    applied(checker, life, {**command, "actor": {"user": "another"}}, 3)
    with pytest.raises(Violation, match=r"applied twice: by the entries 1 and 4"):
        checker.applied("A", 4, pack([1, START_US, [command]]), [{"ok": {"first": 9, "last": 10}}], life.view, START_US)


def test_an_image_that_skips_a_version_is_found(checker: Checker, life: Life) -> None:
    applied(checker, life, create("one"))
    renaming = {"op": "update_image", "image": {"uuid": uuid_of("one")}, "set": {"name": "second"}}
    life.do(renaming)
    with pytest.raises(Violation, match="update_image wrongly made it"):
        applied(checker, life, renaming, 2)


def test_a_repeated_request_with_another_answer_is_found(checker: Checker) -> None:
    operation = acknowledged(checker, "allocate", 5, {"first": 1, "last": 2, "revision": 5})
    checker.answer(operation, 5, 1.0, {"first": 1, "last": 2, "revision": 5, "replayed": True})
    assert (checker.acknowledged, checker.repeated) == (1, 1)
    with pytest.raises(Violation, match="repeated its allocate and got"):
        checker.answer(operation, 6, 2.0, {"first": 3, "last": 4, "revision": 6})
    with pytest.raises(Violation, match="repeated its allocate, which was refused: no"):
        checker.refuse(operation, {"code": "idempotency_mismatch", "message": "no"})


def test_a_correct_request_that_is_refused_is_found(checker: Checker) -> None:
    checker.refuse(checker.ask("client", "update", 0.0), {"code": "image_deleted", "message": "deleted"})
    with pytest.raises(Violation, match="a correct create of client was refused"):
        checker.refuse(checker.ask("client", "create", 0.0), {"code": "uuid_taken", "message": "taken"})


def test_the_answer_to_another_request_is_found(checker: Checker) -> None:
    with pytest.raises(Violation, match="client got image two for one"):
        acknowledged(checker, "create", 1, {"uuid": "two", "number": 1, "version": 1}, uuid="one")


# -- new epochs ---------------------------------------------------------------------------------------------------


def test_a_number_of_a_lost_image_is_never_issued_again(checker: Checker, life: Life, tmp_path: Path) -> None:
    """A new epoch begins after the first of two entries. Another image gets the number of the one that was lost."""
    log = []
    for index, alias in enumerate(("kept", "lost"), start=1):
        command = create(alias) | {"key": alias, "actor": {"user": "client"}}
        ok = applied(checker, life, command, index)
        request = request_of(command)
        acknowledged(checker, "create", ok["revision"], ok, uuid=uuid_of(alias), name=alias, request=request)
        log.append((index, pack([1, START_US, [command]])))
    checker.begin_epoch([log[0], (2, b"the new epoch")], from_backup=False)
    with a_state(tmp_path, "next epoch") as view:
        next_life = Life(view)
        next_life.ok(create("kept"))
        assert checker.check_nothing_lost(view).keys() == {1, 2}
        again = created(checker, next_life, "other")
        assert again["number"] == ok["number"]
        with pytest.raises(Violation, match="number 2 belongs to"):
            checker.check_nothing_lost(view)


def test_what_a_backup_lacks_may_be_lost_and_what_it_has_may_not(checker: Checker, life: Life, tmp_path: Path) -> None:
    command = create("one") | {"key": "one", "actor": {"user": "client"}}
    entry = pack([1, START_US, [command]])
    ok = applied(checker, life, command)
    acknowledged(checker, "create", ok["revision"], ok, uuid=uuid_of("one"), name="one", request=request_of(command))
    checker.back_up()
    with a_state(tmp_path, "next epoch") as view:
        checker.begin_epoch([(1, entry), (2, b"the new epoch")], from_backup=True)
        with pytest.raises(Violation, match="lost: the create"):
            checker.check_nothing_lost(view)
        checker.begin_epoch([(1, b"the new epoch")], from_backup=False)
        checker.check_nothing_lost(view)


# -- the final state ----------------------------------------------------------------------------------------------


def test_what_was_acknowledged_and_is_there_is_accepted(checker: Checker, life: Life) -> None:
    first, second = created(checker, life, "one"), created(checker, life, "two")
    assert checker.check_nothing_lost(life.view) == {first["number"]: uuid_of("one"), second["number"]: uuid_of("two")}


def test_a_lost_write_is_found(checker: Checker, life: Life) -> None:
    created(checker, life, "one")
    acknowledged(
        checker, "create", 9, {"uuid": uuid_of("two"), "number": 9, "version": 1}, uuid=uuid_of("two"), name="two"
    )
    with pytest.raises(Violation, match="lost: the create"):
        checker.check_nothing_lost(life.view)


def test_an_image_under_another_number_is_found(checker: Checker, life: Life) -> None:
    ok = life.ok(create("one"))
    acknowledged(checker, "create", 1, {**ok, "number": ok["number"] + 1}, uuid=uuid_of("one"), name="one")
    with pytest.raises(Violation, match="was acknowledged as number 2, but is 1"):
        checker.check_nothing_lost(life.view)


def test_a_lost_update_is_found(checker: Checker, life: Life) -> None:
    ok = created(checker, life, "one")
    acknowledged(checker, "update", 7, {**ok, "version": 2}, uuid=uuid_of("one"), name="new")
    with pytest.raises(Violation, match="was acknowledged in version 2, but has version 1"):
        checker.check_nothing_lost(life.view)


def test_an_update_with_another_value_in_its_version_is_found(checker: Checker, life: Life) -> None:
    created(checker, life, "one")
    ok = life.ok({"op": "update_image", "image": {"uuid": uuid_of("one")}, "set": {"name": "new"}})
    acknowledged(checker, "update", ok["revision"], ok, uuid=uuid_of("one"), name="newer")
    with pytest.raises(Violation, match="acknowledged as 'newer'"):
        checker.check_nothing_lost(life.view)


def test_a_deletion_that_is_forgotten_is_found(checker: Checker, life: Life) -> None:
    ok = created(checker, life, "one")
    acknowledged(checker, "delete", 7, ok, uuid=uuid_of("one"))
    with pytest.raises(Violation, match="deletion was acknowledged"):
        checker.check_nothing_lost(life.view)


def test_a_number_that_was_issued_twice_is_found(checker: Checker, life: Life) -> None:
    ok = created(checker, life, "one")
    acknowledged(checker, "allocate", 7, {"first": ok["number"], "last": ok["number"]}, count=1)
    with pytest.raises(Violation, match=r"belongs to|issued twice"):
        checker.check_nothing_lost(life.view)


def test_numbers_that_do_not_rise_with_the_commits_are_found(checker: Checker, life: Life) -> None:
    first, second = life.ok(create("one")), life.ok(create("two"))
    acknowledged(checker, "create", 1, second, uuid=uuid_of("two"), name="two")
    acknowledged(checker, "create", 2, first, uuid=uuid_of("one"), name="one")
    with pytest.raises(Violation, match="do not rise"):
        checker.check_nothing_lost(life.view)


@pytest.mark.parametrize("is_concurrent", [False, True])
def test_a_lower_id_is_found_unless_its_request_began_before_the_higher_was_returned(checker, life, is_concurrent):
    early = checker.ask("other", "allocate", 0.0, count=1) if is_concurrent else None
    acknowledged(checker, "allocate", 0, {"first": 7, "last": 7}, count=1)
    checker.answer(early or checker.ask("other", "allocate", 0.0, count=1), 0, 0.0, {"first": 5, "last": 5})
    if is_concurrent:
        assert checker.check_nothing_lost(life.view).keys() == {5, 7}
    else:
        with pytest.raises(Violation, match="ID 7 was returned to client before"):
            checker.check_nothing_lost(life.view)


# -- the final state of a gateway ---------------------------------------------------------------------------------


def check_gateway(life: Life, parked_ops: list[str], *, deleted: bool) -> None:
    """Check a gateway that acknowledged the image "one", and has parked writes of it with these operations."""
    image = uuid_of("one")
    gateway = Mock(acknowledged={image: None}, deleted={image} if deleted else set(), forgotten=set())
    gateway.role.db.queue.parked.return_value = [{"write": {"uuid": image, "command": {"op": op}}} for op in parked_ops]
    GatewayProcess.check_final_state(gateway, life.view, {})


@pytest.mark.parametrize("other", ["update_image", "delete_image"])
def test_a_missing_image_is_excused_only_by_its_parked_create(life: Life, other: str) -> None:
    check_gateway(life, ["create_image", other], deleted=False)
    with pytest.raises(Violation, match="neither registered nor parked"):
        check_gateway(life, [other], deleted=False)


@pytest.mark.parametrize("other", ["create_image", "update_image"])
def test_a_delete_that_did_not_happen_is_excused_only_by_a_parked_delete(life: Life, other: str) -> None:
    life.ok(create("one"))
    check_gateway(life, [other, "delete_image"], deleted=True)
    with pytest.raises(Violation, match="acknowledged its deletion"):
        check_gateway(life, [other], deleted=True)
