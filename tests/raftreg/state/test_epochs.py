"""A new epoch in the state: numbers and sessions of the epoch before."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftreg.offline.recovery import begin_epoch_entry
from raftreg.state import machine, queries
from raftreg.state.encoding.tables import epoch_key, hash16, pack, unpack
from raftreg.state.limits import (
    BLOCK_SIZE_MAX,
    EPOCH_IDS,
    EPOCH_IDS_SKIPPED,
    EPOCH_MAX,
    FLOOR_RAISE_MAX,
    SESSIONS_PER_GATEWAY_MAX,
)
from raftreg.state.validators.values import NUMBER_MAX
from tests.harness.state_life import CHAIN_START, START_US, Document, Gateway, Life, a_state, create, update


def begin(epoch: int, **more: int) -> Document:
    return {"op": "begin_epoch", "epoch": epoch, **more}


def test_a_new_epoch_issues_numbers_of_its_own_range(life: Life) -> None:
    gateway = Gateway(life)
    gateway.open()
    gateway.grant(10)
    assert life.ok(begin(2, id_offset=7))["next_id"] == EPOCH_IDS + 8
    assert gateway.grant(5)["first"] == EPOCH_IDS + 8
    assert life.ok(begin(EPOCH_MAX))["next_id"] == NUMBER_MAX + 2 - EPOCH_IDS


def test_an_operators_floor_skips_what_the_epoch_before_may_have_issued_unknown(life: Life) -> None:
    known = life.ok(create("a"))["number"]
    assert life.ok(begin(2, id_floor=5))["next_id"] == known + 1 + EPOCH_IDS_SKIPPED
    assert EPOCH_IDS_SKIPPED >= BLOCK_SIZE_MAX
    assert life.ok(begin(3, id_floor=900_000_000))["next_id"] == 900_000_000


def test_an_epoch_issues_no_number_of_the_next_one(life: Life) -> None:
    last = 2 * EPOCH_IDS - 1
    assert life.ok(begin(2, id_floor=last - 1))["next_id"] == last - 1
    assert life.refused({"op": "allocate_ids", "count": 3})["code"] == "ids_exhausted"
    assert life.ok({"op": "allocate_ids", "count": 2})["last"] == last
    assert life.refused(create("a"))["code"] == "ids_exhausted"
    gateway = Gateway(life)
    assert life.refused(gateway.opening(epoch=1, highest_number=last + 1))["code"] == "id_floor_too_high"
    assert life.refused(begin(3, id_floor=3 * EPOCH_IDS))["code"] == "invalid"
    assert life.ok(begin(3))["next_id"] == life.ok(create("a"))["number"] == last + 1 + EPOCH_IDS_SKIPPED


# Which of the lives continues, by how much its epoch rises, and how many numbers it issues then.
rebirths = st.lists(
    st.tuples(st.integers(0, 9), st.sampled_from([1, 1, 3]), st.integers(1, 3)),
    min_size=2,
    max_size=9,
)


@pytest.mark.slow
@settings(max_examples=60)
@given(rebirths)
def test_no_sequence_of_restores_and_recoveries_issues_a_number_twice(history: list[tuple[int, int, int]]) -> None:
    """Each life starts from the state of an earlier one, also several times from the same one as the same epoch."""
    with TemporaryDirectory() as directory, ExitStack() as stack:
        lives: list[tuple[Life, int]] = []
        issued: set[int] = set()

        def issue(life: Life, count: int) -> None:
            taken = life.ok({"op": "allocate_ids", "count": count})
            numbers = {life.ok(create(f"{len(lives)} {taken['first']}"))["number"]}
            numbers.update(range(taken["first"], taken["last"] + 1))
            assert not numbers & issued
            issued.update(numbers)

        lives.append((Life(stack.enter_context(a_state(Path(directory), "first"))), 1))
        issue(lives[0][0], 5)
        for place, ahead, count in history:
            origin, epoch = lives[place % len(lives)]
            view = stack.enter_context(a_state(Path(directory), f"life {len(lives)}"))
            for key, value in origin.view.scan(b"\x00", b"\xff"):
                view.put(key, value)
            epoch += ahead
            life = Life(view)
            entry = begin_epoch_entry(epoch, None, START_US)[1:]
            life.index += 1
            machine.apply(view, life.index, entry)
            lives.append((life, epoch))
            issue(life, count)
            issue(origin, count)  # an abandoned life may go on unseen


# -- what a gateway was acknowledged in the life before -----------------------------------------------------------


def of_epoch(gateway: Gateway, epoch: int, *, lost: int = 0, **more: int) -> Document:
    """What a gateway sends if its last handshake was in `epoch` and the state lacks `lost` later operations."""
    acked = gateway.sequence + lost
    chain = hash16(b"of the life before") if lost else gateway.hash
    return {"epoch": epoch, "acked_sequence": acked, "highest_sequence": acked, "acked_hash": chain, **more}


def test_acknowledgements_from_an_older_epoch_do_not_fence_a_session(life: Life) -> None:
    """The gateway continues after the session's last operation, and uses its numbers, including skipped ones."""
    gateway = Gateway(life)
    gateway.open()
    block = gateway.grant(10)
    gateway.send(create("a", number=block["first"]))
    life.ok(begin(2))
    opened = gateway.open(**of_epoch(gateway, 1, lost=5))
    assert not opened["diverged"]
    assert (opened["last_sequence"], opened["last_hash"], opened["epoch"]) == (1, gateway.hash, 2)
    assert gateway.send(create("b", number=block["first"] + 1))["ok"]["number"] == block["first"] + 1
    beyond = block["last"] + 7  # of a block that was granted after the backup
    assert gateway.send(create("c", number=beyond))["ok"]["number"] == beyond
    assert gateway.send(create("d", number=beyond))["error"]["code"] == "number_taken"
    session = queries.get_session(life.view, gateway.session)
    assert session is not None
    assert session["lacked"] == 5


def test_the_same_acknowledgements_from_the_current_epoch_fence_the_session(life: Life) -> None:
    gateway = Gateway(life)
    gateway.open()
    block = gateway.grant(10)
    life.ok(begin(2))
    handshake = gateway.open(**of_epoch(gateway, 1))
    assert gateway.open(**of_epoch(gateway, 2, lost=1, epoch_began=handshake["epoch_began"]))["diverged"]
    fresh = Gateway(life, session="s2")
    fresh.open()
    assert fresh.send(create("c", number=block["first"]))["error"]["code"] == "block_not_held"


def test_a_gateway_that_lacks_operations_of_the_backup_learns_that_in_a_new_epoch(life: Life) -> None:
    gateway = Gateway(life)
    gateway.open()
    gateway.send(create("a"))
    life.ok(begin(2))
    opened = gateway.open(epoch=1, highest_sequence=0, acked_sequence=0, acked_hash=CHAIN_START)
    assert (opened["diverged"], opened["last_sequence"], opened["last_hash"]) == (False, 1, gateway.hash)


def test_a_session_that_was_opened_after_the_backup_starts_again_and_names_its_predecessor(life: Life) -> None:
    before = Gateway(life)
    before.open()
    before.send(create("a"))
    block = before.grant(10)
    life.ok(begin(2))
    after = Gateway(life, session="s2")
    for _ in range(2):  # the first answer may be lost
        opened = after.open(**of_epoch(after, 1, lost=3))
        assert (opened["diverged"], opened["last_sequence"], opened["last_hash"]) == (False, 0, CHAIN_START)
        assert opened["follows"] == {"session": before.session, "last_sequence": 1}
    # What it brings was numbered out of the blocks of the session before: they are its own now.
    assert after.send(create("b", number=block["first"]))["ok"]["number"] == block["first"]
    assert life.refused(before.carry(create("c")))["code"] == "session_fenced"
    life.ok({"op": "seal_blocks", "gateway": "gw1"})
    assert after.send(create("d", number=block["last"]))["error"]["code"] == "block_not_held"


def test_a_session_that_may_have_been_deleted_does_not_count_as_lost(life: Life) -> None:
    for n in range(SESSIONS_PER_GATEWAY_MAX + 1):
        Gateway(life, session=f"s{n}").open()
    life.ok(begin(2))
    forgotten = Gateway(life, session="s0")
    assert forgotten.open(**of_epoch(forgotten, 1, lost=3))["diverged"]
    assert queries.get_session(life.view, forgotten.session) is None


@pytest.mark.parametrize(("epoch", "began"), [(3, 1), (2, 1)])
def test_a_gateway_from_an_unknown_epoch_is_refused_and_keeps_its_session(life: Life, epoch: int, began: int) -> None:
    """The third epoch, or another second one from an earlier restore of the same backup."""
    gateway = Gateway(life)
    gateway.open()
    life.ok(begin(2))
    before = life.digest()
    refused = life.refused(gateway.opening(**of_epoch(gateway, epoch, lost=1, epoch_began=began)))
    assert (refused["code"], refused["epoch"]) == ("epoch_unknown", 2)
    assert f"--epoch {epoch + 1} or higher" in refused["message"]
    assert gateway.open(**of_epoch(gateway, 1))["diverged"] is False
    assert life.digest() == before


# -- numbers ------------------------------------------------------------------------------------------------------


def test_only_gateways_can_use_skipped_numbers_and_each_number_once(life: Life) -> None:
    one, other = Gateway(life), Gateway(life, gateway="gw2", zone="ber", session="s2")
    for gateway in (one, other):
        gateway.open()
    skipped = life.ok(begin(2))["next_id"] - 1
    for actor in ({}, {"gateway": "gw1", "zone": "fra"}):
        assert life.refused(create("x", number=skipped, actor=actor))["code"] == "block_not_held"
    assert one.send(create("a", number=skipped))["ok"]["number"] == skipped
    assert other.send(create("b", number=skipped))["error"]["code"] == "number_taken"
    assert life.ok({"op": "delete_image", "image": {"number": skipped}})
    assert other.send(create("c", number=skipped))["error"]["code"] == "number_taken"
    assert life.ok(begin(3))
    assert other.send(create("d", number=skipped - 1))["ok"]["number"] == skipped - 1
    assert other.send(create("e", number=skipped + 1))["ok"]["number"] == skipped + 1


def test_a_gateway_that_knows_higher_numbers_raises_the_floor_once(life: Life) -> None:
    gateway = Gateway(life)
    gateway.open()
    next_id = life.ok(begin(2))["next_id"]
    account = of_epoch(gateway, 1, highest_number=next_id + 99)
    for _ in range(2):
        gateway.open(**account)
        assert queries.counts(life.view)["next_id"] == next_id + 100
    assert life.ok(create("a"))["number"] == next_id + 100
    assert gateway.send(create("b", number=next_id + 99))["ok"]["number"] == next_id + 99
    blocks, _ = queries.blocks(life.view, limit=9)
    assert [(block["first"], block["last"], block["gateway"]) for block in blocks][-1] == (next_id, next_id + 99, None)


def test_a_report_far_above_all_numbers_is_refused_and_changes_nothing(life: Life) -> None:
    gateway = Gateway(life)
    gateway.open()
    next_id = life.ok(begin(2))["next_id"]
    before = life.digest()
    too_high = next_id + FLOOR_RAISE_MAX
    refused = life.refused(gateway.opening(**of_epoch(gateway, 1, highest_number=too_high)))
    assert refused["code"] == "id_floor_too_high"
    assert f"--id-floor {too_high + 1}" in refused["message"]
    assert life.digest() == before
    assert gateway.open(**of_epoch(gateway, 1, highest_number=too_high - 1))["epoch"] == 2


def test_in_the_current_epoch_no_report_raises_the_floor(life: Life) -> None:
    gateway = Gateway(life)
    for account in ({}, {"epoch": 1}):
        gateway.open(highest_number=1000, **account)
    assert queries.counts(life.view)["next_id"] == 1


# -- images -------------------------------------------------------------------------------------------------------


def test_the_first_change_of_an_image_in_an_epoch_records_the_version_before_it(life: Life) -> None:
    def noted() -> Any:
        image = queries.get_image(life.view, {"number": number})
        assert image is not None
        return image.get("epoch_version"), image["version"]

    number = life.ok(create("a"))["number"]
    life.ok(update(number, set={"name": "b"}))
    assert noted() == (None, 2)
    life.ok(begin(2))
    assert noted() == (None, 2)
    for name in "cd":
        life.ok(update(number, set={"name": name}))
    assert noted() == (2, 4)
    life.ok(begin(3))
    life.ok(update(number, set={"name": "e"}))
    assert noted() == (4, 5)
    number = life.ok(create("of the epoch"))["number"]
    life.ok(update(number, set={"name": "f"}))
    assert noted() == (None, 2)


def test_an_epoch_is_part_of_the_digest_and_of_what_is_validated(life: Life) -> None:
    before, view = life.digest(), life.view
    life.ok(begin(2))
    assert life.digest() != before
    row = unpack(view.get(epoch_key(2)) or b"")
    view.put(epoch_key(2), pack({**row, "next_id": row["next_id"] + 1}))
    assert machine.recompute_digest(view) != machine.digest(view)
    with pytest.raises(AssertionError, match="epoch 2 skipped are not stored as a block"):
        machine.validate_state(view)
