"""Neither its history nor its content keeps an image from being deactivated or deleted."""

from __future__ import annotations

import pytest

from raftreg.state.encoding.tables import pack
from raftreg.state.validators.image_rules import IMAGE_RULES
from tests.harness.state_life import Document, Life, create, delete, location, update
from zonegw.database.overlay import base_version

# With so many long names, an image reaches its size limit before its properties reach theirs.
LONG_MEMBERS = 300


def long_name(number: int) -> str:
    return f"{number:03}" + "\U0001f600" * 252


def an_active_image(life: Life) -> None:
    life.validate = False  # it takes long with large changes
    life.ok(create("a", status="active", size=1, protected=True, locations=[location("k")]))


def fill(life: Life) -> None:
    """Add content until not one more byte is accepted."""
    life.ok(update(1, set_members={long_name(n): {} for n in range(LONG_MEMBERS)}))
    length, step = 0, IMAGE_RULES.metadata_bytes_max // 2
    while step:
        if "ok" in life.do(update(1, set={"properties.p": "x" * (length + step)}))[0]:
            length += step
        step //= 2
    assert "remove properties" in life.refused(update(1, set={"properties.p": "x" * (length + 1)}))["message"]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["properties", "members"])
def test_names_that_were_removed_take_no_room_from_an_image_and_still_conflict(life: Life, kind: str) -> None:
    an_active_image(life)
    for name in map(long_name, range(250)):
        if kind == "properties":
            life.ok(update(1, set={f"properties.{name}": ""}))
            life.ok(update(1, unset=[f"properties.{name}"]))
        else:
            life.ok(update(1, set_members={name: {}}))
            life.ok(update(1, remove_members=[name]))
    life.ok(update(1, set={"properties.p": "x" * (IMAGE_RULES.metadata_bytes_max - 1)}))
    assert len(pack(life.image(1))) <= IMAGE_RULES.image_bytes_max
    for n in range(250):
        name, before_removal = long_name(n), 2 + 2 * n
        again: Document = {"set": {f"properties.{name}": ""}} if kind == "properties" else {"set_members": {name: {}}}
        assert life.refused(update(1, base_version=before_removal, **again))["code"] == "conflict"


@pytest.mark.parametrize("new_epoch", [False, True])
def test_a_full_image_is_deactivated_hidden_unprotected_and_deleted(life: Life, new_epoch: bool) -> None:
    an_active_image(life)
    fill(life)
    if new_epoch:
        life.ok({"op": "begin_epoch", "epoch": 2})
    for change in ({"status": "deactivated"}, {"visibility": "private"}, {"os_hidden": True}, {"protected": False}):
        life.ok(update(1, set=change))
    life.ok(update(1, set={"name": ""}))
    assert life.refused(update(1, set={"name": "longer"}))["code"] == "invalid"
    life.validate = True
    life.ok(delete(1))


def test_a_gateway_sees_a_conflict_that_was_merged_with_its_own_later_change(
    life: Life, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftreg.state.images.image_writes.ATTRIBUTE_VERSIONS_MAX", 2)
    life.do(create("a"), *(update(1, set=change) for change in ({"name": "b"}, {"min_ram": 1}, {"min_disk": 1})))
    image = life.image(1)
    assert image["attribute_versions"] == {"*": 3, "min_disk": 4}
    assert base_version(image, [3, 4], 1, ["name"]) == 1, "version 2 is another client's"  # type: ignore[arg-type]
    assert base_version(image, [2, 3], 1, ["name"]) == 4  # type: ignore[arg-type]
    assert base_version(image, [3], 2, ["name"]) == 4  # type: ignore[arg-type]
    assert base_version(image, [2, 3], 0, ["name"]) == 4, "the create is no change"  # type: ignore[arg-type]
