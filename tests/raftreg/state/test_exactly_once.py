"""Retries are applied once: sessions of gateways, and idempotency keys. The state is validated after every entry."""

from __future__ import annotations

from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftreg.state import machine, queries
from raftreg.state.encoding import tables
from raftreg.state.encoding.tables import pack
from raftreg.state.limits import CLOCK_BACK_IGNORED_US, IDEMPOTENCY_RETENTION_US, SESSION_WINDOW, SESSION_WINDOW_AHEAD
from tests.harness.state_life import (
    CHAIN_START,
    START_US,
    Document,
    Gateway,
    Life,
    a_state,
    create,
    delete,
    location,
    update,
    uuid_of,
)

# -- sessions -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("which", ["another payload", "another past", "the next on another past"])
def test_an_operation_that_contradicts_what_was_applied_fences_the_session(
    life: Life, gateway: Gateway, which: str
) -> None:
    past = gateway.hash
    gateway.send(create("a"))
    gateway.grant(5)
    payload = pack(create("a"))
    command = {
        "another payload": gateway.operation(1, past, pack(create("b"))),
        "another past": gateway.operation(1, b"x" * 16, payload),
        "the next on another past": gateway.operation(2, b"x" * 16, payload),
    }[which]
    assert life.refused(command)["code"] == "session_diverged"
    assert life.refused(gateway.operation(2, gateway.hash, payload))["code"] == "session_fenced"
    assert life.refused(gateway.asking(1))["code"] == "session_fenced"
    assert life.ok(gateway.opening())["diverged"] is True
    assert life.refused(create("c", number=2, actor={"gateway": "gw1"}))["code"] == "block_not_held"


def test_operations_in_the_window_get_their_result_and_older_ones_are_refused(life: Life, gateway: Gateway) -> None:
    life.validate = False
    sent = [gateway.carry(create(f"i{n}")) for n in range(SESSION_WINDOW + 1)]
    life.do(*sent)
    machine.validate_state(life.view)
    assert life.ok(sent[1])["result"]["ok"]["number"] == 2
    assert life.refused(sent[0])["code"] == "session_diverged"
    machine.validate_state(life.view)


def test_a_late_copy_of_a_request_ends_no_session(life: Life, gateway: Gateway) -> None:
    """It may come behind newer operations of the same session in the log, where no check of the API sees it."""
    life.validate = False
    handshake = gateway.opening()
    sent = [gateway.carry(create(f"i{n}")) for n in range(SESSION_WINDOW + 2)]
    life.do(*sent)
    assert life.ok(handshake)["diverged"] is False
    assert life.refused(sent[0])["code"] == "session_diverged"
    assert gateway.send(create("next"))["ok"]["number"] == len(sent) + 1
    machine.validate_state(life.view)


def test_results_of_operations_sent_ahead_are_bounded_and_end_with_the_session(life: Life, gateway: Gateway) -> None:
    life.validate = False
    sent = [gateway.carry(delete(1)) | {"ahead": True} for _ in range(SESSION_WINDOW_AHEAD + 1)]
    life.do(*sent)
    assert life.ok(sent[1])["replayed"]
    assert life.refused(sent[0])["code"] == "session_diverged"
    wrong = gateway.operation(len(sent) + 1, b"x" * 16, pack(create("a")))
    assert life.refused(wrong | {"ahead": True})["code"] == "sequence_gap"
    machine.validate_state(life.view)
    assert life.refused(wrong)["code"] == "session_diverged"
    machine.validate_state(life.view)


def test_an_image_is_named_by_the_sequence_of_its_create_inside_the_session(life: Life, gateway: Gateway) -> None:
    gateway.send(create("a"))
    gateway.send({"op": "update_image", "image": {"sequence": 1}, "set": {"name": "b"}})
    assert life.image(1)["name"] == "b"
    for sequence in (2, 4, 99):
        answer = gateway.send({"op": "delete_image", "image": {"sequence": sequence}})
        assert answer["error"]["code"] == "image_not_found"


@pytest.mark.parametrize(
    "payload",
    [b"\xc1", b"\x81", pack(5), pack({"op": "nonsense"}), pack({"op": "allocate_ids", "count": 1}), pack({b"op": 1})],
)
def test_an_invalid_payload_is_refused_and_the_session_stays_open(life: Life, gateway: Gateway, payload: bytes) -> None:
    command = gateway.operation(1, gateway.hash, payload)
    assert life.ok(command)["result"]["error"]["code"] == "invalid"
    gateway.sequence, gateway.hash = 1, tables.hash16(CHAIN_START + payload)
    assert gateway.send(create("a"))["ok"]["number"] == 1


def test_an_operation_can_not_act_for_another_zone_or_gateway_or_an_administrator(life: Life, gateway: Gateway) -> None:
    for actor in ({"zone": "ber"}, {"gateway": "gw2"}):
        assert gateway.send(create("a", actor=actor))["error"]["code"] == "invalid"
    gateway.send(create("a", actor={"user": "u", "admin": True, "certificate": "operator x"}))
    (change,) = queries.changes_since(life.view, queries.revision(life.view) - 1, 9, 1 << 20)
    assert change["actor"] == {"user": "u", "zone": "fra", "gateway": "gw1"}


def test_a_change_names_the_peer_that_forwarded_the_operation_and_not_the_one_in_its_payload(
    life: Life, gateway: Gateway
) -> None:
    """The gateway's payload can't name a peer, and the registry's own actor can't be replaced by it."""
    for name, forwarded, peer in (("a", {}, None), ("b", {"peer": "b"}, "b")):
        assert "ok" in life.ok({**gateway.carry(create(name, actor={"peer": "c"})), "actor": forwarded})["result"]
        (change,) = queries.changes_since(life.view, queries.revision(life.view) - 1, 9, 1 << 20)
        assert change["actor"].get("peer") == peer


def test_a_new_session_fences_the_older_one_of_its_gateway(life: Life, gateway: Gateway) -> None:
    gateway.grant(5)
    newer = Gateway(life, session="s2")
    assert newer.open()["token"] == gateway.token + 1
    assert life.refused(gateway.carry(create("a")))["code"] == "session_fenced"
    assert life.refused(gateway.asking(1))["code"] == "session_fenced"
    assert life.refused(gateway.opening())["code"] == "session_fenced"
    assert newer.send(create("a", number=1))["error"]["code"] == "block_not_held"
    assert newer.send(create("a"))["ok"]["number"] == 6


def test_sessions_of_different_gateways_do_not_fence_each_other(life: Life, gateway: Gateway) -> None:
    Gateway(life, "gw2", "fra", "s2").open()
    assert gateway.send(create("a"))["ok"]["number"] == 1


def test_a_session_of_another_gateway_cannot_be_opened_or_used(life: Life, gateway: Gateway) -> None:
    thief = Gateway(life, "gw2", "fra", "s1")
    assert life.refused(thief.opening())["code"] == "session_unknown"
    assert life.refused(thief.carry(create("a")))["code"] == "session_unknown"


ACCOUNTS: list[tuple[str, dict[str, Any], bool]] = [
    ("the same", {}, False),
    ("acks that it did not get yet", {"acked": 2}, False),
    ("no ack at all", {"acked": 0}, False),
    ("more sent than applied", {"highest_sequence": 9}, False),
    ("fewer sent than applied, as in a delayed request", {"highest_sequence": 2}, False),
    ("acks of what was not applied", {"highest_sequence": 9, "acked_sequence": 9}, True),
    ("another hash at the end", {"acked_hash": b"x" * 16}, True),
    ("another hash in the window", {"acked_sequence": 2, "acked_hash": b"x" * 16}, True),
    ("another hash at the start", {"acked_sequence": 0, "acked_hash": b"x" * 16}, True),
]


@pytest.mark.parametrize(("account", "diverged"), [row[1:] for row in ACCOUNTS], ids=[row[0] for row in ACCOUNTS])
def test_a_session_can_be_opened_again_unless_the_gateway_contradicts_it(
    life: Life, gateway: Gateway, account: dict[str, Any], diverged: bool
) -> None:
    hashes = [gateway.hash]
    for alias in "abc":
        gateway.send(create(alias))
        hashes.append(gateway.hash)
    if "acked" in account:
        acked = account["acked"]
        account = {"acked_sequence": acked, "acked_hash": hashes[acked]}
    opened = life.ok(gateway.opening(**account))
    assert (opened["last_sequence"], opened["last_hash"]) == (3, gateway.hash)
    assert opened["token"] == gateway.token
    assert opened["diverged"] is diverged
    (result,) = life.do(gateway.carry(create("d")))
    assert ("error" in result) is diverged


def test_an_unknown_session_with_operations_has_diverged(life: Life, gateway: Gateway) -> None:
    stranger = Gateway(life, session="s9")
    before = life.digest()
    opened = life.ok(stranger.opening(highest_sequence=7, acked_sequence=7, acked_hash=b"x" * 16))
    assert (opened["diverged"], opened["last_sequence"]) == (True, 0)
    assert life.digest() == before
    assert gateway.send(create("a"))["ok"]["number"] == 1


def test_the_number_of_stored_sessions_is_limited(life: Life, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftreg.state.zones.sessions.SESSIONS_PER_GATEWAY_MAX", 2)
    for n in range(4):
        Gateway(life, session=f"s{n}").open()
    stored, _ = queries.list_sessions(life.view, None, 10)
    assert [row["session"] for row in stored] == sorted([uuid_of("s2"), uuid_of("s3")])


@pytest.mark.slow
@pytest.mark.parametrize("behind", [0, 1])
def test_a_gateway_whose_whole_window_is_unanswered_has_not_diverged(life: Life, behind: int) -> None:
    """The result of the last acknowledged operation has left the window, so its hash can't be compared."""
    gateway = Gateway(life)
    gateway.open()
    gateway.send(create("first"))
    acknowledged = {"acked_sequence": gateway.sequence, "acked_hash": gateway.hash}
    for n in range(SESSION_WINDOW + behind):
        gateway.send(create(f"i{n}"))
    assert gateway.open(**acknowledged)["diverged"] is False


# -- idempotency keys ---------------------------------------------------------------------------------------------


def test_a_repeated_command_with_a_key_gets_the_first_result(life: Life) -> None:
    first = life.ok(create("a", key="k", actor={"user": "u"}))
    again = life.ok(create("a", key="k", actor={"user": "u", "request_id": "r2"}))
    assert again == {**first, "replayed": True}
    assert queries.counts(life.view)["images"] == 1


def test_a_stored_result_has_no_copy_of_the_image_and_none_is_returned_after_its_deletion(life: Life) -> None:
    """Otherwise stored results would need as much space as the images, and remain after their deletion."""
    command = create("a", properties={"filler": "x" * 10_000}, key="k")
    first = life.ok(command)
    stored = [value for key, value in life.view.scan(b"K", b"L")]
    assert len(stored) == 1
    assert len(stored[0]) < 500
    life.ok({"op": "delete_image", "actor": {}, "image": {"number": first["number"]}})
    assert life.ok(command) == {**first, "image": None, "replayed": True}


def test_the_time_of_a_create_comes_from_the_gateway_and_is_never_in_the_future(life: Life) -> None:
    now = life.ok(create("a"))["image"]["created_at"]
    assert life.ok({**create("b"), "created_at": now - 5})["image"]["created_at"] == now - 5
    future = life.ok({**create("c"), "created_at": now + 10**12})["image"]
    assert now <= future["created_at"] == future["updated_at"] < now + 10**12


def test_refusals_are_stored_for_a_key_too(life: Life) -> None:
    assert life.refused(update(1, set={"name": "b"}, key="k"))["code"] == "image_not_found"
    life.do(create("a"))
    refusal = life.refused(update(1, set={"name": "b"}, key="k"))
    assert (refusal["code"], refusal["replayed"]) == ("image_not_found", True)


def test_the_order_of_arguments_makes_no_difference_to_a_key(life: Life) -> None:
    first = create("a", key="k", properties={"x": "1", "y": "2"})
    again = {**first, "properties": {"y": "2", "x": "1"}}
    assert life.ok(dict(reversed(again.items())))["number"] == life.ok(first)["number"]


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (create("a"), {"op": "allocate_ids", "count": 1}),
        (create("a"), create("a") | {"uuid": uuid_of("b")}),
        (update(1, image={"uuid": uuid_of("a")}), update(1, image={"uuid": uuid_of("b")})),
        (update(1, set={"properties.key": "1"}), update(1, set={"properties.key": "2"})),
        (update(1, add_locations=[location("k1")]), update(1, add_locations=[location("k2")])),
        (create("a", properties={"uuid": "1"}), create("a", properties={"uuid": "2"})),
    ],
)
def test_every_argument_is_part_of_the_hash_for_a_key(life: Life, first: Document, second: Document) -> None:
    life.do({**first, "key": "k"})
    assert life.refused({**second, "key": "k"})["code"] == "idempotency_mismatch"


def test_new_uuids_in_a_repeated_batch_do_not_matter_to_its_key(life: Life) -> None:
    first = {"op": "atomic", "operations": [create("a", name="x")], "key": "k"}
    again = {"op": "atomic", "operations": [create("b", name="x")], "key": "k"}
    other = {"op": "atomic", "operations": [create("a", name="y")], "key": "k"}
    assert life.ok(first)["results"] == life.ok(again)["results"]
    assert life.refused(other)["code"] == "idempotency_mismatch"


def test_a_key_is_scoped_by_certificate_user_project_and_gateway(life: Life) -> None:
    for actor in (
        {"certificate": "client a"},
        {"certificate": "client b"},
        {"user": "u", "project": "p"},
        {"gateway": "gw1"},
    ):
        life.ok({"op": "allocate_ids", "count": 1, "key": "k", "actor": actor})
    assert queries.counts(life.view)["next_id"] == 5


def test_a_key_is_deleted_after_its_retention(life: Life) -> None:
    allocate = {"op": "allocate_ids", "count": 1}
    for n in range(5):
        life.do({**allocate, "key": f"k{n}"})
    life.advance_clock(IDEMPOTENCY_RETENTION_US - 1)
    assert life.ok({**allocate, "key": "k4"})["first"] == 5
    life.now_us += 1
    assert life.ok({**allocate, "key": "k4"})["first"] == 6
    life.do({**allocate, "key": "new"}, {**allocate, "key": "newer"})
    assert queries.counts(life.view)["keys"] == 3


_ANY_CLOCK_US = st.one_of(
    st.integers(min_value=-(2**63), max_value=2**64 - 1),
    st.integers(min_value=-(10**17), max_value=10**17).map(lambda error_us: START_US + error_us),
)


@pytest.mark.slow
@settings(max_examples=60)
@given(clocks_us=st.lists(_ANY_CLOCK_US, min_size=1, max_size=6))
def test_no_clock_makes_a_key_expire_early_or_stays_in_later_dates(clocks_us: list[int]) -> None:
    with TemporaryDirectory() as directory, a_state(Path(directory)) as view:
        life = Life(view)
        life.ok(create("a"))
        life.ok(update(1, set={"name": "mine"}, key="k"))
        life.ok(update(1, set={"name": "theirs"}))
        for life.now_us in clocks_us:
            life.do(delete(7))
            assert life.ok(update(1, set={"name": "mine"}, key="k"))["replayed"]
        assert life.image(1)["name"] == "theirs"
        life.now_us = START_US + 60_000_000
        late = life.ok(update(1, set={"name": "now"}))["image"]["updated_at"]
        assert 0 <= late - life.now_us <= CLOCK_BACK_IGNORED_US


def test_the_number_of_stored_keys_is_limited(life: Life, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftreg.state.limits.IDEMPOTENCY_ROWS_MAX", 1)
    life.ok(create("a", key="k1"))
    assert life.refused(create("b", key="k2"))["code"] == "too_many_keys"
    life.ok(create("b"))
