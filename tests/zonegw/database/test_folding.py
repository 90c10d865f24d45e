"""Folded patches show what the updates themselves would, while these are settled one after the other."""

from collections.abc import Sequence
from typing import Any, cast

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.harness.database.catalogue import UUID, DrivenCatalogue, image, update
from zonegw.database import folding, overlay
from zonegw.database.catalogue import key_of
from zonegw.database.store import Store
from zonegw.records import Image, Patch, UpdatePatch

NAMES = st.sampled_from(["name", "properties.a", "properties.b", "tags"])
KEYS = st.sampled_from(["k1", "k2", "k3"])
PROJECTS = st.sampled_from(["p", "q"])


@st.composite
def updates(draw: st.DrawFn) -> UpdatePatch:
    """One update: what it sets and unsets, adds and removes are different things."""
    values = draw(st.dictionaries(NAMES, st.integers(0, 9).map(str), max_size=3))
    unset = draw(st.lists(st.sampled_from(["properties.a", "properties.b"]), max_size=1))
    added, removed = draw(st.lists(KEYS, max_size=2, unique=True)), draw(st.lists(KEYS, max_size=1))
    members = draw(st.dictionaries(PROJECTS, st.fixed_dictionaries({"can_share": st.booleans()}), max_size=1))
    gone = draw(st.lists(PROJECTS, max_size=1))
    update: dict[str, Any] = {
        "position": 0, "time": 0, "kind": "update", "state": "pending",
        "set": {n: v for n, v in values.items() if n not in unset}, "unset": unset,
        "add_locations": [{"key": key} for key in added],
        "remove_locations": [key for key in removed if key not in added], "set_members": members,
        "remove_members": [project for project in gone if project not in members],
    }  # fmt: skip
    return cast("UpdatePatch", update)


def shown(base: Image, patches: Sequence[Patch]) -> dict[str, Any]:
    """What readers see, but for times."""
    for patch in patches:
        assert patch["kind"] == "update"
        base = overlay.patched(base, patch)
    members = {name: member["can_share"] for name, member in base["members"].items()}
    return {**base, "updated_at": 0, "members": members, "locations": [one["key"] for one in base["locations"]]}


@pytest.mark.release
@settings(deadline=None, max_examples=40)
@given(st.lists(updates(), min_size=2, max_size=9), st.integers(1, 4))
def test_a_folded_patch_has_the_effect_of_its_updates_while_they_are_acked_one_by_one(
    given_updates: list[UpdatePatch], kept: int
) -> None:
    """Whenever the oldest is settled the base has it, and the rest lies over that."""
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(folding, "PATCHES_MAX", kept)
        row = overlay.empty()
        plain: list[UpdatePatch] = []
        for position, one in enumerate(given_updates, 1):
            patch = one | {"position": position, "time": 0}
            plain.append(patch)
            row["patches"].append(patch | {"set": dict(patch["set"])})
            folding.fold(row["patches"])
        assert len(row["patches"]) <= kept
        base = image(1, members={"q": {"status": "pending", "can_share": False}}, locations=[{"key": "k3"}])
        for position in range(1, len(plain) + 1):
            assert shown(base, row["patches"]) == shown(base, plain)
            base = overlay.patched(base, plain.pop(0))
            overlay.acknowledge(row, position, position, position, base | {"version": position})
        assert row["patches"] == []


@pytest.fixture
def side(store: Store) -> DrivenCatalogue:
    return DrivenCatalogue(store)


def test_the_hundredth_update_of_an_image_writes_as_little_as_the_twentieth(side: DrivenCatalogue) -> None:
    side.change(1, image(1))
    sizes = []
    with side.store.transaction() as txn:
        for position in range(1, 301):
            side.catalogue.add_patch(txn, UUID, update(position, name=f"name-{position:04}", min_ram=position))
            sizes.append(len(txn.get("overlay", key_of(UUID)) or b""))
    side.check()
    assert sizes[-1] < sizes[19] + 20
    assert (side.seen() or {})["name"] == "name-0300"
    read = side.store.read()
    assert side.catalogue.pending_positions(read, UUID, 0, 2000) == list(range(1, 301))
    assert side.catalogue.pending_positions(read, UUID, 150, 3) == [151, 152, 153]


def test_updates_that_were_folded_are_acked_and_parked_one_by_one_and_leave_nothing(side: DrivenCatalogue) -> None:
    side.change(1, image(1))
    with side.store.transaction() as txn:
        for position in range(1, 41):
            side.catalogue.add_patch(txn, UUID, update(position, name=f"n{position}"))
    for position in range(1, 21):
        side.ack(position, position + 1, image(position + 1, name=f"n{position}"))
        assert (side.seen() or {})["name"] == "n40"
    for position in range(21, 41):
        side.park(position)
    assert (side.seen() or {})["name"] == "n20"
    side.change(21, image(21, name="n20"))
    assert not side.overlaid()
    assert side.store.read().count("folded") == 0


def test_a_patch_restored_before_folded_updates_stays_before_them(side: DrivenCatalogue) -> None:
    """As a rewind does it, the newest first."""
    side.change(1, image(1, name="old", min_ram=0))
    with side.store.transaction() as txn:
        for position in range(80, 0, -1):
            patch = update(position, name=f"n{position}") | {"time": 3}
            if position == 7:
                patch["set"] |= {"min_ram": 7}
            side.catalogue.restore_patch(txn, UUID, patch)
    side.check()
    assert ((side.seen() or {})["name"], (side.seen() or {})["min_ram"]) == ("n80", 7)
    assert side.catalogue.pending_positions(side.store.read(), UUID, 0, 99) == list(range(1, 81))
