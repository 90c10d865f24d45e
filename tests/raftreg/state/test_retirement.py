"""Retiring a zone in many steps, and its report. `transcripts/zone_retired.txt` has the refusals."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from raftreg.state import machine, queries
from raftreg.state.encoding.tables import pack, zone_key
from raftreg.state.images import listing
from raftreg.state.limits import RETIREMENT_BYTES_MAX, RETIREMENT_IMAGES_MAX
from raftreg.state.steps import finish
from raftreg.state.zones import retirement
from tests.harness.state_life import Document, Gateway, Life, a_state, create, delete, location, update


@pytest.fixture
def life(tmp_path: Path) -> Iterator[Life]:
    with a_state(tmp_path) as view:
        life = Life(view)
        life.do(*({"op": "register_zone", "zone": zone, "endpoint": "https://x"} for zone in ("fra", "ams", "lon")))
        yield life


def retire(zone: str = "fra", new_home: str = "ams") -> Document:
    return {"op": "retire_zone", "zone": zone, "new_home": new_home}


def active(alias: str, *locations: Document, home: str = "fra", **more: Any) -> Document:
    return create(alias, home_zone=home, status="active", size=1, owner="p", locations=list(locations), **more)


def reported(life: Life) -> tuple[int, int, list[int]]:
    """The report for fra: images that get the new home, copies that are removed, numbers of lost images."""
    parts = [finish(retirement.report(lambda: life.view, "fra", "ams", 1))]
    while (first := parts[-1]["next"]) is not None:
        parts.append(finish(retirement.report(lambda: life.view, "fra", "ams", first)))
    lost = [image["number"] for part in parts for image in part["lost"]]
    return sum(part["rehomed"] for part in parts), sum(part["copies_removed"] for part in parts), lost


def test_a_step_changes_a_bounded_number_of_images_and_the_report_keeps_all_lost_ones(life: Life) -> None:
    count = RETIREMENT_IMAGES_MAX + 3
    life.do(*(active(f"i{n}", location(f"k{n}")) for n in range(count)))
    numbers = list(range(1, count + 1))
    assert reported(life) == (count, count, numbers)
    life.ok(retire())
    assert life.ok(retire())["more"]
    assert reported(life) == (3, 3, numbers)
    life.ok(delete(RETIREMENT_IMAGES_MAX + 1))  # where the next step begins
    assert not life.ok(retire())["more"]
    numbers.remove(RETIREMENT_IMAGES_MAX + 1)
    assert reported(life) == (0, 0, numbers)
    assert [image["number"] for image in listing.list_images(life.view, lost=True, limit=count)[0]] == numbers
    assert queries.get_project(life.view, "p")["bytes"] == 0


def test_a_step_ends_early_with_large_images(life: Life) -> None:
    size = 60_000
    life.do(*(create(f"i{n}", home_zone="fra", properties={"p": "x" * size}) for n in range(30)))
    life.ok(retire())
    before = queries.revision(life.view)
    assert life.ok(retire())["revision"] - before == RETIREMENT_BYTES_MAX // size + 1


def test_only_a_readable_copy_outside_of_retired_zones_saves_an_image(life: Life) -> None:
    missing = {"status": "pending"}
    life.do(
        active("copied", location("a"), location("b", "ams")),
        active("shared store", location("c"), location("d") | {"zone": None}),
        active("missing elsewhere", location("e"), location("f", "ams") | missing),
        active("missing here", location("g") | missing, home="ams"),
        active("both retired", location("h"), location("i", "lon")),
        create("no data yet", home_zone="fra"),
    )
    life.ok(retire("lon"))
    assert reported(life) == (5, 5, [3, 4, 5])
    life.do(retire(), retire())
    assert reported(life) == (0, 0, [3, 4, 5])
    life.ok(update(3, add_locations=[location("f", "ams")]))  # ams has found its data again
    assert reported(life) == (0, 0, [4, 5])
    assert life.refused(update(3, remove_locations=["f"]))["code"] == "invalid"


def test_the_blocks_of_the_zone_are_sealed_and_no_tombstone_waits_for_it(life: Life) -> None:
    for gateway in (Gateway(life), Gateway(life, "gw2", "fra", "s2"), Gateway(life, "gw3", "ams", "s3")):
        gateway.open()
        gateway.grant(5)
    number = life.ok(active("gone", location("a"), location("b", "ams")))["number"]
    life.ok(delete(number))
    life.ok(retire())
    assert [block["sealed"] for block in queries.blocks(life.view, limit=9)[0]] == [True, True, False]
    tombstone: Any = queries.get_image(life.view, {"number": number})
    assert tombstone["holders"] == ["ams"]


def test_a_retirement_goes_on_with_another_home_if_its_new_home_was_retired_meanwhile(life: Life) -> None:
    life.ok(create("a", home_zone="fra"))
    life.ok(retire())
    assert life.refused(retire("fra", "lon"))["code"] == "zone_retired"
    life.do(retire("ams", "lon"), retire("ams", "lon"))
    assert life.refused(retire())["code"] == "zone_retired"
    assert not life.ok(retire("fra", "lon"))["more"]
    assert life.image(1)["home_zone"] == "lon"


def test_validation_finds_an_image_that_a_retirement_has_left_out(life: Life) -> None:
    life.ok(create("a", home_zone="fra"))
    zone = life.ok(retire())["zone"]
    zone["retired"]["next_number"] = None
    life.view.put(zone_key("fra"), pack(zone))
    with pytest.raises(AssertionError, match="image 1 names retired zone fra"):
        machine.validate_state(life.view)
