"""No caller can use up the idempotency keys of others, and no key is dropped early."""

import random

import pytest

from raftreg.state import idempotency, key_shares, limits, queries
from raftreg.state.context import Context
from raftreg.state.encoding.tables import KEYS, pack, prefix_end, unpack
from raftreg.state.schema import IdempotencyRow
from tests.harness.seeds import SEED
from tests.harness.state_life import Gateway, Life, a_state, create

ROOM = 400
RESERVE = ROOM // limits.IDEMPOTENCY_RESERVE_DIVISOR
DAY_US = 24 * 3600 * 1_000_000
OPERATOR = {"certificate": "operator root", "admin": True}
GATEWAY = {"certificate": "gateway gw1", "gateway": "gw1", "zone": "fra"}
EXPIRE = {"op": "expire_keys"}


@pytest.fixture(autouse=True)
def little_room(monkeypatch):
    monkeypatch.setattr(limits, "IDEMPOTENCY_ROWS_MAX", ROOM)


@pytest.fixture
def life(tmp_path):
    with a_state(tmp_path) as view:
        yield Life(view)


def client(name, **more):
    return {"certificate": f"client {name}", **more}


def allocation(actor, key):
    return {"op": "allocate_ids", "count": 1, "actor": actor, "key": f"{key}"}


def flood(life, actor, prefix="flood"):
    """Returns the number of accepted allocations."""
    return sum("ok" in result for result in life.do(*(allocation(actor, f"{prefix} {n}") for n in range(ROOM))))


def stored(life):
    return queries.counts(life.view)["keys"]


def test_a_caller_gets_half_of_the_keys_and_is_told_what_to_do(life):
    assert flood(life, client("orders")) == ROOM // 2
    refusal = life.refused(allocation(client("orders"), "one more"))
    assert refusal["code"] == "too_many_keys"
    assert "client orders" in refusal["message"]
    assert "without a key" in refusal["message"]
    life.ok(create("of another caller", key="k", actor=client("shop")))


def test_a_caller_at_its_share_still_repeats_its_writes_and_writes_without_a_key(life):
    first = life.ok(allocation(client("orders"), "first"))
    flood(life, client("orders"))
    assert life.ok(allocation(client("orders"), "first")) == first | {"replayed": True}
    life.ok({"op": "allocate_ids", "count": 1, "actor": client("orders")})


def test_other_users_and_projects_in_the_headers_give_a_certificate_no_further_share(life):
    flood(life, client("orders"))
    assert flood(life, client("orders", user="other", project="other")) == 0


def test_operators_and_id_blocks_have_room_when_nothing_else_has(life):
    life.do({"op": "register_zone", "zone": "fra"}, {"op": "register_gateway", "zone": "fra", "gateway": "gw1"})
    gateway = Gateway(life)
    gateway.open()
    assert flood(life, OPERATOR) == ROOM // 2 + RESERVE
    for name in range(12):
        flood(life, client(name))
    assert stored(life) == ROOM
    assert life.refused(allocation(GATEWAY, "k"))["code"] == "too_many_keys"
    life.ok(gateway.asking(10, actor=GATEWAY, key="block"))
    life.ok(create("of the operator", key="create", actor=OPERATOR))
    revocation = {"op": "revoke_certificates", "role": "client", "name": "0", "issued_until": 1, "signature": b"s"}
    life.ok(revocation | {"actor": OPERATOR, "key": "revoke"})


def test_keys_expire_only_after_their_retention_and_then_leave_nothing(life, monkeypatch):
    monkeypatch.setattr(idempotency, "IDEMPOTENCY_EXPIRE_MAX", 150)
    flood(life, client("orders"))
    life.advance_clock(limits.IDEMPOTENCY_RETENTION_US - 1)
    assert not idempotency.has_expired_keys(life.view)
    assert life.ok(EXPIRE)["keys"] == 0
    life.advance_clock(1)
    assert idempotency.has_expired_keys(life.view)
    assert [life.ok(EXPIRE)["keys"] for _ in range(3)] == [150, 50, 0]
    assert (stored(life), key_shares.accounts(life.view)) == (0, [])
    assert flood(life, client("orders"), "next day") == ROOM // 2


def remove_accounts(life):
    """Remove the optional account from the row of each key."""
    ctx = Context(life.view)
    for key, value in list(life.view.scan(KEYS, prefix_end(KEYS))):
        row = IdempotencyRow(*unpack(value))
        ctx.put(key, pack([row.time, row.arguments, row.result]))
        ctx.charge_keys(row.account, -1)
    ctx.close(life.index)


def test_a_table_that_is_full_of_keys_without_an_account_keeps_them_and_has_room_for_operators(life, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(limits, "IDEMPOTENCY_ROWS_MAX", 2 * ROOM)
        assert flood(life, client("orders")) == ROOM
    remove_accounts(life)
    assert life.refused(allocation(client("shop"), "k"))["code"] == "too_many_keys"
    life.ok(create("a", key="k", actor=OPERATOR))
    assert life.ok(allocation(client("orders"), "flood 0"))["replayed"]
    life.advance_clock(limits.IDEMPOTENCY_RETENTION_US)
    life.ok(EXPIRE)
    assert stored(life) == 0


def test_random_callers_keep_their_keys_and_reach_the_same_state_however_entries_are_batched(life, tmp_path):
    chance = random.Random(SEED)
    actors = [OPERATOR, client("a"), client("b"), client("b", user="u")]
    accepted = {}
    with a_state(tmp_path, "single") as view:
        single = Life(view, validate=False)
        for _ in range(12):
            choices = [(chance.randrange(len(actors)), chance.randrange(300)) for _ in range(100)]
            commands = [allocation(actors[actor], key) for actor, key in choices] + [EXPIRE] * chance.randrange(2)
            results = life.do(*commands)
            assert results == [single.do(command)[0] for command in commands]
            for choice, result in zip(choices, results, strict=False):
                first, at_us = accepted.get(choice, (None, 0))
                if life.now_us - at_us < limits.IDEMPOTENCY_RETENTION_US:
                    assert result["ok"]["first"] == first
                elif "ok" in result:
                    accepted[choice] = result["ok"]["first"], life.now_us
            passed_us = chance.randrange(DAY_US // 3)
            life.advance_clock(passed_us)
            single.advance_clock(passed_us)
        assert life.digest() == single.digest()
