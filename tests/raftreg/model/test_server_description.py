"""Which description of a server counts, whatever a user has written into it."""

import pytest

from raftreg.model.server_description import APART_MAX_S, described, is_current, name_of

MADE_S, TIME = 1_769_824_800, "2026-01-31T02:00:00Z"
OWN = {"instance_uuid": "web", "server_name": "shop", "server_described": f"web {TIME}"}


def test_a_description_counts_for_its_server_unless_the_image_is_much_later():
    assert described("web", MADE_S + 0.9) == OWN["server_described"]
    offsets = (-APART_MAX_S - 1, -APART_MAX_S, APART_MAX_S, APART_MAX_S + 1)
    assert [name_of(OWN, MADE_S + offset) for offset in offsets] == ["shop", "shop", "shop", None]
    assert name_of(OWN | {"instance_uuid": "clone"}, MADE_S) is None


@pytest.mark.parametrize(
    "value",
    [
        None, 5, "", "web", TIME, f"web {TIME}\n", f"web {TIME[:-1]}", "web 2026-02-31T02:00:00Z",
        "web 0000-00-00T00:00:00Z", "web 0001-01-01T00:00:00Z", f"web \u0662{TIME[1:]}",
    ],
)  # fmt: skip
def test_no_other_value_counts_or_raises(value):
    assert not is_current(OWN | {"server_described": value}, MADE_S)
    assert not is_current({"server_described": value}, MADE_S)


@pytest.mark.parametrize(("name", "shown"), [(None, None), (" \n", None), ("a\n'b", "a\n'b"), ("é" * 999, "é" * 255)])
def test_a_name_is_bounded_and_otherwise_as_it_was(name, shown):
    assert name_of(OWN | {"server_name": name}, MADE_S) == shown
