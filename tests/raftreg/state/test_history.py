"""The history of an image outlasts compaction, is bounded, and no user can push an act out of it."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any, get_args

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftreg.state import queries
from raftreg.state.encoding.tables import ENDED_HISTORIES, HISTORIES, history_key, prefix_end
from raftreg.state.history import image_history
from raftreg.state.schema import Act, ActKind
from raftreg.state.validators.values import NUMBER_MAX
from tests.harness.state_life import Document, Life, a_state, create, delete, location, update

YEAR_S = 366 * 24 * 3600


@pytest.fixture
def life(tmp_path: Path) -> Iterator[Life]:
    with a_state(tmp_path) as view:
        life = Life(view)
        life.do({"op": "register_zone", "zone": "fra"})
        yield life


def by(user: str) -> Document:
    return {"actor": {"user": user, "project": "p" * 32, "request_id": f"req-{'0' * 36}"}}


def compact(life: Life, floor: int = NUMBER_MAX, **more: int) -> None:
    while life.ok({"op": "compact_changes", "floor": floor, **more})["more"]:
        pass


def acts(life: Life, number: int = 1) -> list[Act]:
    image = queries.get_image(life.view, {"number": number})
    assert image is not None
    found: list[Act] = []
    after: int | None = 0
    while after is not None:
        page, after = image_history.page(life.view, image, after)
        found += page
    return found


def short(found: list[Act]) -> list[tuple[str | None, str, str | None]]:
    return [(act["user"], act["act"], act["detail"]) for act in found]


def upload(number: int) -> Document:
    return update(number, set={"status": "active", "size": 1}, add_locations=[location(f"k{number}")])


LIFE = [
    (create("a", visibility="shared"), "created", "shared"),
    (upload(1), "uploaded", None),
    (update(1, set_members={"p2": {}}), "shared", "p2"),
    (update(1, set_members={"p2": {"status": "accepted"}}), "member", "accepted p2"),
    (update(1, remove_members=["p2"]), "unshared", "p2"),
    (update(1, set={"visibility": "public"}), "visibility", "public"),
    (update(1, set={"owner": "p3"}), "owner", "p3"),
    (update(1, set={"status": "deactivated"}), "deactivated", None),
    (update(1, set={"status": "active"}), "reactivated", None),
    (update(1, set={"name": "b", "properties.x": "y"}), "changed", "name, properties.x"),
    (delete(1), "deleted", None),
]


@settings(max_examples=25, deadline=None)
@given(st.lists(st.integers(1, 2 * len(LIFE) + 5), max_size=4), st.integers(1, 5))
def test_a_history_is_the_same_wherever_compaction_and_pages_cut_it(
    tmp_path_factory: pytest.TempPathFactory, floors: list[int], page_rows: int
) -> None:
    assert {act for _, act, _ in LIFE} == set(get_args(ActKind))
    with a_state(tmp_path_factory.mktemp("state")) as view, pytest.MonkeyPatch.context() as patch:
        patch.setattr(image_history, "_SCAN_ROWS_MAX", page_rows)
        life = Life(view)
        life.do({"op": "register_zone", "zone": "fra"})
        life.do(*(one for at, (command, _, _) in enumerate(LIFE) for one in (command | by(f"u{at}"), create(f"{at}"))))
        before = acts(life)
        assert short(before) == [(f"u{at}", act, detail) for at, (_, act, detail) in enumerate(LIFE)]
        for floor in sorted(floors):
            compact(life, floor)
            assert acts(life) == before


def flood(user: str, times: int, name_chars: int = 1) -> list[Document]:
    """Acts of every kind that can be repeated."""
    commands = []
    for at in range(times):
        member = f"{at}".ljust(name_chars, "𝄞")
        changes: list[Any] = [
            {"set_members": {member: {}}}, {"set_members": {member: {"status": "rejected"}}},
            {"remove_members": [member]}, {"set": {"name": member}}, {"set": {"owner": member}},
            {"set": {"visibility": "private"}}, {"set": {"visibility": "shared"}},
            {"set": {"status": "deactivated"}}, {"set": {"status": "active"}},
        ]  # fmt: skip
        commands += [update(1, **change, **by(user)) for change in changes]
    return commands


@pytest.mark.slow
def test_the_acts_of_one_user_push_out_neither_earlier_ones_nor_those_of_others(life: Life) -> None:
    life.do(create("a", visibility="shared", **by("alice")), upload(1))
    life.ok(update(1, set_members={"accomplice": {}}, **by("mallory")))
    life.do(*flood("mallory", 200))
    life.do(*(update(1, set_members={name: {}}, **by("alice")) for name in ("x", "y")), delete(1, **by("mallory")))
    compact(life)
    found = acts(life)
    assert short(found[:3]) == [
        ("alice", "created", "shared"), (None, "uploaded", None), ("mallory", "shared", "accomplice"),
    ]  # fmt: skip
    assert short(found[-3:]) == [("alice", "shared", "x"), ("alice", "shared", "y"), ("mallory", "deleted", None)]
    shares = [act for act in found if (act["user"], act["act"]) == ("mallory", "shared")]
    assert len(shares) == image_history.SHARES_OF_USER_MAX
    assert shares[-1]["more"] == 201 - len(shares)
    assert len(found) < image_history.ACTS_MAX


@pytest.mark.slow
def test_many_users_fill_a_history_up_to_its_bound_and_every_act_is_counted(life: Life) -> None:
    life.do(create("a", visibility="shared"), upload(1))
    commands = [command for at in range(70) for command in flood(f"{at}".ljust(255, "𝄞"), 2, 100)]
    life.do(*commands)
    compact(life)
    print(f"a full history: {len(life.view.get(history_key(1)) or b'')} bytes")
    life.ok(delete(1, **by("last")))
    compact(life)  # validation checks the bound
    found = acts(life)
    assert len(found) > image_history.ACTS_WITH_USER_MAX
    assert sum(1 + act["more"] for act in found) == len(commands) + 3
    assert short(found[-1:]) == [("last", "deleted", None)]


def test_only_time_ends_the_history_of_a_deleted_image_and_a_wrong_clock_does_not(life: Life) -> None:
    life.do(create("gone"), delete(1), create("stays"))
    compact(life)
    life.do(*(command for at in range(3, 300) for command in (create(f"{at}"), delete(at))))
    life.now_us += 2 * YEAR_S * 1_000_000
    compact(life, history_keep_s=YEAR_S)
    assert len(acts(life)) == 2
    life.advance_clock(3600 * 1_000_000)
    compact(life, history_keep_s=3600)
    assert (len(acts(life)), len(acts(life, 299)), len(acts(life, 2))) == (0, 0, 1)


def test_a_write_adds_no_row_for_the_history_and_a_usual_one_is_small(life: Life) -> None:
    def size() -> int:
        rows = [row for table in (HISTORIES, ENDED_HISTORIES) for row in life.view.scan(table, prefix_end(table))]
        return sum(len(key) + len(value) for key, value in rows)

    life.do(*(command | by("u" * 32) for command in (create("a"), upload(1), delete(1))))
    assert size() == 0
    compact(life)
    print(f"created, uploaded and deleted: {size()} bytes")
    assert 0 < size() < 512
