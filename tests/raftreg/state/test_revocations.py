"""The rows of revocations and their limit."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from raftreg.state import limits, machine
from raftreg.state.steps import finish
from raftreg.state.zones.revocations import count_revocations, list_revocations
from tests.harness.state_life import Document, Life, a_state


@pytest.fixture
def life(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Life]:
    """A state with room for 40 names."""
    monkeypatch.setattr(limits, "REVOKED_NAMES_MAX", 40)
    with a_state(tmp_path) as view:
        yield Life(view)


def revoke(number: int, issued_until: int = 1) -> Document:
    name = f"edge-{number:02}"
    return {
        "op": "revoke_certificates",
        "role": "gateway",
        "name": name,
        "issued_until": issued_until,
        "signature": b"s",
    }


def test_at_the_limit_a_new_name_is_refused_and_a_listed_one_is_revoked_again(life: Life) -> None:
    life.do(*map(revoke, range(40)))
    (refused,) = life.do(revoke(40))
    assert refused["error"]["code"] == "too_many_revocations"
    assert "only these names can be revoked again" in refused["error"]["message"]
    life.ok(revoke(7, issued_until=2))
    assert count_revocations(life.view) == 40
    assert [row["name"] for row in finish(list_revocations(life.view))] == [f"edge-{number:02}" for number in range(40)]
    assert finish(list_revocations(life.view))[7]["issued_until"] == 2
    machine.validate_state(life.view)
