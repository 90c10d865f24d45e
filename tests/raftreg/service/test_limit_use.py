"""A limit is visible long before it is reached."""

import pytest

from raftreg.service.limit_use import Limit, LimitWatch, Use


def watching(use):
    return LimitWatch([Limit("pins", "pins", lambda: use, refused="new pins are refused", remedy="remove some")])


@pytest.mark.parametrize(
    ("use", "ratio", "message"),
    [
        (Use(749, 1000), 0.749, None),
        (Use(750, 1000), 0.75, "750 of 1,000 pins are in use (75 %); at the limit, new pins are refused: remove some"),
        (Use(5, 4, "the zone 'fra'"), 1, "the zone 'fra' has 5 of 4 pins, so new pins are refused: remove some"),
    ],
)
def test_the_status_names_the_remedy_from_three_quarters_on(use, ratio, message):
    watch = watching(use)
    assert watch.used_ratios() == {"pins": ratio}
    assert watch.problem.text == message


def test_a_limit_of_unknown_use_is_not_reported_as_empty():
    assert watching(None).used_ratios() == {}
