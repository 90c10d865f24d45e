"""The report on which zones have the base images."""

import pytest

from raftreg.state.copies import base_images, distribution
from raftreg.state.images import listing
from tests.harness.holdings import base_image, prefetched, report
from tests.harness.state.replication import lease, retire
from tests.harness.state.servers import HOUR_US, life
from tests.harness.state_life import update

__all__ = ["life"]  # a fixture


@pytest.fixture
def state(life):
    life.ok(base_image("debian"))
    return life


def read(state, *images, zones=(), between=lambda: None):
    steps = distribution.report(lambda: state.view, state.now_us, distribution.Query(images, zones))
    try:
        while True:
            next(steps)
            between()
    except StopIteration as end:
        return end.value


def reason_in_fra(state):
    return next(iter(read(state, zones=["fra"])["images"][0]["lacking"]), None)


def test_the_report_decides_before_the_location_and_neither_outlasts_a_restore(state):
    for command, reason in (
        (lease("fra", False), "zone_unreachable"),
        (lease("fra"), "not_reported"),
        (prefetched("a", "fra", state.image(1)["uuid"]), None),
        (report("fra", failed=[1]), "failed"),
        (lease("fra", False), "zone_unreachable"),
        (report("fra", too_large=[1]), "too_large"),
        (report("fra", [1]), None),
        ({"op": "begin_epoch", "epoch": 2}, "zone_unreachable"),
        (report("fra", [1]), None),
    ):
        state.ok(command)
        assert reason_in_fra(state) == reason, command


def test_only_zones_that_list_an_image_and_are_not_retired_count(state):
    state.do(update(1, set={"listed_in": ["ams", "lon"]}), lease("lon", False))
    assert read(state)["lacking"] == {"lon": 1}
    retire(state, "lon", "ams")
    assert read(state)["complete"]
    for zones in (["fra"], ["ams", "fra"]):
        assert [image["state"] for image in read(state, "debian", zones=zones)["absent"]] == ["ineligible"]


def test_a_superseded_build_is_missed_only_if_it_is_asked_for(state):
    state.do(base_image("debian"), report("fra", [2], superseded=[1]))
    asked = ([], ["debian"], [state.image(1)["uuid"].upper()])
    assert [read(state, *images, zones=["fra"])["complete"] for images in asked] == [True, True, False]


def test_names_are_equal_only_where_a_zone_lists_both(state):
    state.do(*(base_image("cirros") | {"listed_in": zones} for zones in (["fra"], ["ams"], ["ams", "lon"])))
    state.do(base_image("debian", os_hidden=True), base_image(None), base_image(None))
    assert [image["equal_name"] for image in read(state)["images"]] == [False, False, True, True, False, False]
    state.ok(base_image("cirros"))
    assert read(state, state.image(2)["uuid"])["images"][0]["equal_name"]


def test_an_upload_keeps_the_report_incomplete_until_it_is_abandoned(state):
    uuid = state.ok(base_image("debian", status="queued"))["uuid"]
    for expected in ([False, False, False], [True, True, False]):
        assert [read(state, *images, zones=["ams"])["complete"] for images in ([], ["debian"], [uuid])] == expected
        state.now_us += 25 * HOUR_US


def test_images_beyond_the_limit_are_counted_and_can_be_named(state, monkeypatch):
    monkeypatch.setattr(base_images, "IMAGES_MAX", 1)
    state.ok(base_image("newer"))
    found = read(state, zones=["ams"])
    assert (found["images"][0]["name"], found["left_out"], found["complete"]) == ("newer", 1, False)
    assert read(state, "debian", zones=["ams"])["complete"]


@pytest.mark.release
def test_5000_zones_are_judged_in_short_steps_without_reading_private_images(state, monkeypatch):
    state.validate, zones = False, [f"edge{serial}" for serial in range(5000)]
    state.do(*(base_image(f"build {serial}") for serial in range(119)))
    state.do(*(base_image("debian", visibility="private") for _ in range(2000)))
    state.do(*({"op": "register_zone", "zone": zone} for zone in zones), *map(lease, zones))
    state.do(*(report(zone, range(2, 121), fetching=[1], replaced=[1]) for zone in zones))
    numbers, steps, image_key = set(), [], listing.image_key
    monkeypatch.setattr(listing, "image_key", lambda number: numbers.add(number) or image_key(number))
    found = read(state, between=lambda: steps.append(None))
    *others, debian = found["images"]
    assert [image["held"]["count"] for image in others] == [5001] * 119
    assert debian["lacking"]["fetching"] == debian["predecessor"] == {"count": 5000, "names": sorted(zones)[:5]}
    assert found["owed"] == dict.fromkeys(zones, 1)
    assert read(state, "debian")["images"] == [debian]
    assert max(numbers) == 120
    assert len(steps) > 250


@pytest.mark.parametrize(
    ("name", "attributes", "replaces"),
    [
        ("debian (20260201)", {}, True),
        ("debian-2026-02-01", {"status": "queued"}, True),
        ("debian (12.5)", {}, True),
        ("debian 13", {}, False),
        ("debian minimal (20260201)", {}, False),
        ("debian (20260201)", {"owner": "vendor"}, False),
        ("debian (20260201)", {"os_hidden": True}, False),
        ("debian (20260201)", {"properties": {"architecture": "aarch64"}}, False),
    ],
)
def test_a_name_is_incomplete_for_a_day_while_its_next_build_awaits_the_rename(state, name, attributes, replaces):
    state.ok(base_image(name, **attributes))
    assert read(state, "debian", zones=["ams"])["complete"] != replaces
    assert read(state, state.image(1)["uuid"], zones=["ams"])["complete"]
    state.now_us += 25 * HOUR_US
    assert read(state, "debian", zones=["ams"])["complete"]


def test_a_name_is_complete_after_a_swap_and_after_its_rollback(state):
    state.ok(base_image("debian (2)"))
    for old, new in ((1, 2), (2, 1)):
        state.do(update(old, set={"name": f"debian ({old})"}), update(new, set={"name": "debian"}))
        assert read(state, "debian", zones=["ams"])["complete"]


def test_a_name_needs_its_newest_build_of_each_architecture(state):
    state.do(base_image("debian", properties={"architecture": "aarch64"}), report("fra", [2], superseded=[1]))
    assert not read(state, "debian", zones=["fra"])["complete"]
