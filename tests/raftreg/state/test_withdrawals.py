"""An update with `withdraws_from` needs no home zone, so it can do nothing but withdraw access."""

import pytest

from tests.harness.state_life import create, location, update

AMS = {"zone": "ams"}


@pytest.fixture
def life(life):
    life.do(*({"op": "register_zone", "zone": zone} for zone in ("fra", "ams")))
    life.ok(create("a", home_zone="fra", visibility="community", status="active", size=1, locations=[location("k")]))
    life.ok(update(1, set_members={"bob": {"can_share": True}, "eve": {}}))
    return life


def test_a_withdrawal_passes_while_the_home_zone_is_unreachable_and_conflicts_with_no_later_write(life):
    changes = {"set": {"visibility": "shared"}, "set_members": {"bob": {"can_share": False}}, "remove_members": ["eve"]}
    assert life.refused(update(1, actor=AMS, **changes))["code"] == "home_zone_away"
    assert life.refused(update(1, actor=AMS, withdraws_from=1, **changes))["code"] == "conflict"
    image = life.ok(update(1, actor=AMS, withdraws_from=2, **changes))["image"]
    assert (image["visibility"], list(image["members"]), image["members"]["bob"]["can_share"]) == (
        "shared",
        ["bob"],
        False,
    )
    assert life.ok(update(1, base_version=2, set={"visibility": "public"}, resent=7))["image"]["resent"] == {
        "visibility": 7
    }
    assert "resent" not in life.ok(update(1, set={"visibility": "private"}))["image"]


@pytest.mark.parametrize(
    "changes",
    [
        {"set": {"visibility": "public"}},
        {"set": {"status": "active"}},
        {"set": {"name": "b"}},
        {"unset": ["properties.a"]},
        {"set_members": {"new": {"can_share": False}}},
        {"set_members": {"eve": {"can_share": True}}},
        {"add_locations": [location("l", "ams")]},
        {"remove_locations": ["k"]},
    ],
)
def test_a_withdrawal_with_any_other_change_is_refused(life, changes):
    assert life.refused(update(1, actor=AMS, withdraws_from=2, **changes))["code"] == "invalid"
