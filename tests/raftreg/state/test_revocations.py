"""The rows of revocations and their limit, before and after the feature level that spreads them over shards."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from raftreg.model.feature_levels import MANY_REVOCATIONS
from raftreg.state import limits, machine
from raftreg.state.zones.revocations import count_revocations, list_revocations
from tests.harness.state_life import Document, Life, a_state


@pytest.fixture
def life(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Life]:
    """A state at the last level without shards, with room for 30 names there and for 40 later."""
    monkeypatch.setattr(limits, "REVOCATIONS_MAX", 30)
    monkeypatch.setattr(limits, "REVOKED_NAMES_MAX", 40)
    with a_state(tmp_path) as view:
        life = Life(view)
        life.do(*(command for command in RAISES if command["level"] < MANY_REVOCATIONS))
        yield life


def revoke(number: int, issued_until: int = 1) -> Document:
    name = f"edge-{number:02}"
    return {
        "op": "revoke_certificates",
        "role": "gateway",
        "name": name,
        "issued_until": issued_until,
        "signature": b"s",
    }


def test_a_full_list_has_room_again_at_the_next_level_and_loses_nothing(life: Life) -> None:
    life.do(*map(revoke, range(30)))
    (refused,) = life.do(revoke(30))
    assert refused["error"]["message"] == "certificates of 30 names are revoked, which is the most"
    before = list_revocations(life.view)
    life.do(*RAISES)
    assert list_revocations(life.view) == before
    life.ok(revoke(30))
    assert [row["name"] for row in list_revocations(life.view)] == [f"edge-{number:02}" for number in range(31)]
    machine.validate_state(life.view)


def test_at_the_limit_a_new_name_is_refused_and_a_listed_one_is_revoked_again(life: Life) -> None:
    life.do(*RAISES, *map(revoke, range(40)))
    (refused,) = life.do(revoke(40))
    assert refused["error"]["code"] == "too_many_revocations"
    assert "only these names can be revoked again" in refused["error"]["message"]
    life.ok(revoke(7, issued_until=2))
    assert count_revocations(life.view) == 40
    assert list_revocations(life.view)[7]["issued_until"] == 2
    machine.validate_state(life.view)
