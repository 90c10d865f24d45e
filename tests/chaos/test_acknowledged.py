"""The check of acknowledged writes. Each history here has exactly one violation, or none."""

from __future__ import annotations

from typing import Any

import pytest

from chaos import config
from chaos.checker.acknowledged import check_acknowledged
from chaos.checker.history import FAIL, INFO
from chaos.checker.results import Result
from tests.chaos.history_builder import HistoryBuilder

GOOD_HASH, OTHER_HASH = "a" * 128, "b" * 128


def image(uuid: str, number: int, **changed: Any) -> dict[str, Any]:
    return {"uuid": uuid, "number": number, "version": 1, "status": "active", "os_hash_value": GOOD_HASH} | changed


def good_history() -> HistoryBuilder:
    """Two backups with data, one of them read back, one create with unknown outcome, one refused, one deleted."""
    history = HistoryBuilder().create("one", 1).add("upload", uuid="one", sha512=GOOD_HASH, size=4)
    history.create("two", 2).add("upload", uuid="two", sha512=GOOD_HASH, size=4)
    history.add("download", uuid="one", answered={"sha512": GOOD_HASH})
    history.create("maybe", None, INFO).create("never", None, FAIL)
    return history.create("gone", 3).add("delete", uuid="gone")


def allocated(*ranges: tuple[int, int]) -> HistoryBuilder:
    history = HistoryBuilder()
    for first, last in ranges:
        history.add("allocate", answered={"first": first, "last": last})
    return history


GOOD_ROWS = [image("one", 1), image("two", 2)]


def test_a_good_history_is_found_good_and_counted() -> None:
    result = check_acknowledged(good_history().operations, GOOD_ROWS, {"ams": GOOD_ROWS})
    assert result.ok, result.problems
    assert (result.acknowledged, result.in_registry, result.unknown) == (3, 2, 1)
    assert result.checksums_verified == 3


@pytest.mark.parametrize("present", [[], [image("maybe", 9)]])
def test_an_operation_of_unknown_outcome_may_have_happened_or_not(present: list[dict[str, Any]]) -> None:
    assert check_acknowledged(good_history().operations, [*GOOD_ROWS, *present]).ok


def test_an_image_being_deleted_with_unknown_outcome_may_be_there_or_not() -> None:
    operations = HistoryBuilder().create("one", 1).add("delete", INFO, uuid="one").operations
    assert check_acknowledged(operations, []).ok
    assert check_acknowledged(operations, [image("one", 1)]).ok


def test_concurrent_updates_may_end_in_either_order() -> None:
    history = HistoryBuilder().create("one", 1, at=0.0)
    history.update("one", 3, at=10.0, name="left").update("one", 2, at=10.5, name="right")
    for name in ("left", "right"):
        assert check_acknowledged(history.operations, [image("one", 1, version=3, name=name)]).ok


def test_images_that_existed_before_the_run_are_accepted() -> None:
    assert check_acknowledged([], [image("base", 1)], known=["base"]).ok
    assert check_acknowledged([], [image("base", 1)]).phantoms == 1


BAD: dict[str, tuple[str, HistoryBuilder, list[dict[str, Any]]]] = {
    "lost write": ("lost", good_history(), GOOD_ROWS[:1]),
    "lost data": ("lost", good_history(), [image("one", 1, status="queued"), image("two", 2)]),
    "lost update": (
        "lost",
        HistoryBuilder().create("one", 1).update("one", 2, name="old").update("one", 3, name="new"),
        [image("one", 1, version=3, name="old")],
    ),
    "lost version": (
        "lost", HistoryBuilder().create("one", 1).update("one", 2, name="a"), [image("one", 1, name="a")],
    ),
    "duplicate number in the registry": ("duplicate_numbers", good_history(), [*GOOD_ROWS, image("maybe", 2)]),
    "duplicate number of an image since deleted": (
        "duplicate_numbers",
        HistoryBuilder().create("one", 1).add("delete", uuid="one").create("two", 1),
        [image("two", 1)],
    ),
    "overlapping ranges": ("duplicate_numbers", allocated((10, 20), (20, 30)), []),
    "image inside an allocated range": ("duplicate_numbers", allocated((10, 20)).create("one", 15), [image("one", 15)]),
    "duplicate UUID in the registry": ("duplicate_uuids", good_history(), [*GOOD_ROWS, image("two", 2)]),
    "UUID acknowledged twice": (
        "duplicate_uuids", HistoryBuilder().create("one", 1).create("one", 1, at=2.5), [image("one", 1)],
    ),
    "image that no client created": ("phantoms", good_history(), [*GOOD_ROWS, image("ghost", 9)]),
    "image of a refused create": ("phantoms", good_history(), [*GOOD_ROWS, image("never", 9)]),
    "wrong data downloaded": (
        "checksums_wrong", good_history().add("download", uuid="two", answered={"sha512": OTHER_HASH}), GOOD_ROWS,
    ),
    "wrong hash in the registry": (
        "checksums_wrong", good_history(), [image("one", 1, os_hash_value=OTHER_HASH), image("two", 2)],
    ),
    "versions out of order": (
        "out_of_order",
        HistoryBuilder().create("one", 1).update("one", 5, name="a").update("one", 4, name="b"),
        [image("one", 1, version=5, name="b")],
    ),
    "numbers of a gateway out of order": (
        "out_of_order", HistoryBuilder().create("one", 7).create("two", 6), [image("one", 7), image("two", 6)],
    ),
    "deleted image that still exists": ("lost", good_history(), [*GOOD_ROWS, image("gone", 3)]),
    "number changed after the answer": ("renumbered", good_history(), [image("one", 8), image("two", 2)]),
}  # fmt: skip
BAD_LISTINGS: dict[str, tuple[str, list[dict[str, Any]]]] = {
    "missing image": ("missing_in_zones", GOOD_ROWS[1:]),
    "image listed twice": ("duplicate_uuids", [*GOOD_ROWS, GOOD_ROWS[0]]),
    "another number": ("renumbered", [{"id": "one", "os_glance_v1_id": 5}, {"id": "two", "os_glance_v1_id": 2}]),
    "image that no client created": ("phantoms", [*GOOD_ROWS, image("ghost", 9)]),
}


@pytest.mark.parametrize("what", BAD)
def test_a_bad_history_is_rejected_with_the_right_violation(what: str) -> None:
    count, history, registry = BAD[what]
    assert_rejected(check_acknowledged(history.operations, registry), count)


@pytest.mark.parametrize("what", BAD_LISTINGS)
def test_a_bad_listing_of_a_zone_is_rejected_with_the_right_violation(what: str) -> None:
    count, listing = BAD_LISTINGS[what]
    assert_rejected(check_acknowledged(good_history().operations, GOOD_ROWS, {"fra": listing}), count)


def assert_rejected(result: Result, count: str) -> None:
    assert not result.ok
    assert getattr(result, count) >= 1
    assert result.problems


def test_many_violations_are_all_counted_and_some_are_shown() -> None:
    history = HistoryBuilder()
    for number in range(1, 101):
        history.create(f"image-{number}", number)
    result = check_acknowledged(history.operations, [])
    assert result.lost == 100
    assert len(result.problems) == config.PROBLEMS_SHOWN_MAX
