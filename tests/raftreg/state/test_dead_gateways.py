"""Gateways and zones that have ended leave no sessions behind, and take no room from new ones."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from raftreg.state import limits, queries
from raftreg.state.context import Context
from raftreg.state.copies import replication
from raftreg.state.encoding.tables import RESULTS, prefix_end
from raftreg.state.zones.registration import gateway_row, save_gateway
from tests.harness.state.replication import joining, rule
from tests.harness.state_life import Document, Gateway, Life, a_state, create, location

HOUR_US = 3600 * 1_000_000
REVOKED_US = 2 * HOUR_US
UNUSED_US = 10 * HOUR_US


@pytest.fixture
def life(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Life]:
    monkeypatch.setattr(limits, "REVOKED_GATEWAY_KEPT_US", REVOKED_US)
    monkeypatch.setattr(limits, "UNUSED_GATEWAY_KEPT_US", UNUSED_US)
    monkeypatch.setattr(limits, "GATEWAYS_PER_ZONE_MAX", 3)
    with a_state(tmp_path) as view:
        yield Life(view)


def register(name: str) -> Document:
    return {"op": "register_gateway", "zone": "fra", "gateway": name, "endpoint": f"https://{name}"}


def revoke(name: str, until: int = 1) -> Document:
    return {"op": "revoke_certificates", "role": "gateway", "name": name, "issued_until": until, "signature": b"s"}


def retire(life: Life, zone: str, new_home: str) -> None:
    while life.ok({"op": "retire_zone", "zone": zone, "new_home": new_home})["more"]:
        pass


def working(life: Life, name: str, session: str | None = None) -> Gateway:
    """Register a gateway, and give it a session with an ID block and a write."""
    life.ok(register(name))
    gateway = Gateway(life, name, session=session or name)
    gateway.open()
    gateway.grant(10)
    gateway.send(create(f"of {gateway.session}"))
    return gateway


def names(life: Life) -> list[str]:
    return sorted(queries.zones(life.view)["fra"]["gateways"])


def sessions_and_results(life: Life) -> tuple[int, int]:
    return queries.counts(life.view)["sessions"], life.view.count(RESULTS, prefix_end(RESULTS))


def test_a_revoked_gateway_is_removed_after_a_while_and_an_unused_one_much_later(life: Life) -> None:
    for name in ("live", "revoked", "unused"):
        working(life, name)
    life.advance_clock(REVOKED_US)
    life.do(revoke("revoked"), register("live"))
    assert names(life) == ["live", "revoked", "unused"]
    life.advance_clock(REVOKED_US)
    life.ok(register("live"))
    assert names(life) == ["live", "unused"]
    life.advance_clock(UNUSED_US - 2 * REVOKED_US)
    life.ok(register("live"))
    assert names(life) == ["live"]
    assert sessions_and_results(life) == (1, 1)
    assert [block["gateway"] for block in queries.blocks(life.view, limit=9)[0] if not block["sealed"]] == ["live"]


def test_gateways_that_keep_registering_stay(life: Life) -> None:
    for _ in range(4):
        life.do(register("a"), register("b"))
        life.advance_clock(UNUSED_US // 2)
    assert {change["op"] for change in life.changes(queries.revision(life.view) - 2)} == {"register_gateway"}
    assert queries.zones(life.view)["fra"]["version"] == 2


def test_a_clock_that_jumps_years_ahead_and_back_removes_no_gateway(life: Life) -> None:
    life.do(register("a"), register("b"), register("c"), revoke("c"))
    for years in (20, -20, -20, 20):
        life.now_us += years * 365 * 24 * HOUR_US
        life.ok(register("a"))
    assert names(life) == ["a", "b", "c"]


def test_a_full_zone_gives_a_new_name_the_room_of_revoked_ones_only(life: Life) -> None:
    live = [working(life, name) for name in ("a", "b", "c")]
    assert "raftreg certificate revoke" in life.refused(register("d"))["message"]
    for number in range(10):
        life.ok(revoke(names(life)[-1]))
        working(life, f"new-{number}")
    assert names(life) == ["a", "b", "new-9"]
    assert sessions_and_results(life) == (3, 3)
    assert "ok" in live[0].send(create("still in its session"))


def test_a_revoked_name_whose_new_certificate_has_a_session_is_not_removed(life: Life) -> None:
    life.do(register("a"), register("b"), revoke("b"))
    Gateway(life, "b").open()
    life.advance_clock(REVOKED_US)
    life.ok(register("a"))
    assert names(life) == ["a", "b"]


def test_the_time_of_a_gateway_whose_row_lacks_it_begins_with_the_next_registration(life: Life) -> None:
    life.do(register("a"), register("b"), register("c"), revoke("c"))
    ctx = Context(life.view)
    for name in "abc":
        gateway = gateway_row(ctx, name)
        del gateway["seen_at"]
        save_gateway(ctx, gateway)
    ctx.close(life.index)
    life.advance_clock(UNUSED_US)
    life.ok(register("d"))
    assert names(life) == ["a", "b", "d"]
    life.advance_clock(UNUSED_US)
    life.ok(register("d"))
    assert names(life) == ["d"]


def removed(life: Life) -> Gateway:
    """Return the side of a gateway that was removed while it was switched off."""
    gateway = working(life, "old")
    life.advance_clock(UNUSED_US)
    life.ok(register("live"))
    assert names(life) == ["live"]
    return gateway


@pytest.mark.parametrize("was_acknowledged", [True, False])
@pytest.mark.parametrize("is_restored", [True, False])
def test_a_removed_gateway_that_returns_can_apply_no_write_again(
    life: Life, was_acknowledged: bool, is_restored: bool
) -> None:
    old = removed(life)
    if is_restored:
        life.ok({"op": "begin_epoch", "epoch": 2})
    else:
        assert not queries.lacks_writes(life.view, "old", old.session, (1, 0), 1)
    assert life.refused(old.carry(create("late")))["code"] == "session_fenced"
    account = {} if was_acknowledged else {"acked_sequence": 0, "acked_hash": bytes(16)}
    assert old.open(epoch=1, **account)["diverged"]
    assert Gateway(life, "old", session="next").open()["token"] == 2
    assert names(life) == ["live", "old"]


def test_a_reused_name_can_resend_a_session_that_a_restore_has_lost(life: Life) -> None:
    removed(life)
    life.ok({"op": "begin_epoch", "epoch": 2})
    successor = Gateway(life, "old", session="opened after the backup")
    successor.carry(create("acknowledged after the backup"))
    assert not successor.open(epoch=1)["diverged"]


def test_the_revocation_of_a_removed_gateway_does_not_list_it_again(life: Life) -> None:
    removed(life)
    assert not life.ok(revoke("old"))["fenced"]
    assert names(life) == ["live"]


def test_a_retired_zone_keeps_no_sessions(life: Life) -> None:
    working(life, "a")
    life.ok(joining("ams"))
    retire(life, "fra", "ams")
    assert sessions_and_results(life) == (0, 0)


def test_retired_zones_do_not_count_against_the_limit(life: Life, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "ZONES_MAX", 2)
    life.do(joining("hub"), joining("edge-0"))
    retire(life, "edge-0", "hub")
    for number in range(1, 4):
        life.ok(joining(f"edge-{number}"))
        assert "raftreg zone retire" in life.refused(joining("further"))["message"]
        retire(life, f"edge-{number}", "hub")
    assert queries.zones_in_use(life.view) == 1


def test_a_rule_finds_a_zone_for_its_copy_beyond_many_retired_ones(life: Life, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replication, "_RING_MAX", 3)
    life.do(joining("fra"), joining("zrh"))
    for number in range(3):
        life.ok(joining(f"old-{number}"))
        retire(life, f"old-{number}", "fra")
    life.ok(rule(copies=2))
    image = life.ok(create("a", home_zone="fra", status="active", size=1, locations=[location("k")]))
    assert [*life.image(image["number"])["replication"]["zones"]] == ["zrh"]
