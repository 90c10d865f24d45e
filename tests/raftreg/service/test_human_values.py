"""Durations and sizes as people type them."""

import pytest

from raftreg.service.human_values import duration_in_words, duration_s, size_bytes, size_in_words

HOUR, DAY = 3600, 86_400


@pytest.mark.parametrize(
    ("text", "seconds"),
    {
        "90": 90, "0": 0, "7s": 7, "15m": 900, "15 mins": 900, "12 Hours": 12 * HOUR, "7d": 7 * DAY, "7D": 7 * DAY,
        " 7 days ": 7 * DAY, "7\u00a0days": 7 * DAY, "1w": 7 * DAY, "2 weeks": 14 * DAY, "1d12h": 36 * HOUR,
        "1 day, 12 hours": 36 * HOUR, "1 day and 12 hrs": 36 * HOUR, "1.5d": 36 * HOUR, "3 months": 90 * DAY,
        "1y": 365 * DAY,
    }.items(),
)  # fmt: skip
def test_a_duration_is_read_and_its_words_mean_the_same(text, seconds):
    assert duration_s(text) == duration_s(duration_in_words(seconds)) == seconds


@pytest.mark.parametrize("text", ["", "d", "-1d", "1,5d", "1d12", "7.5", "1M", "5ms", "7 backups", "٧d", "1" * 5000])
def test_a_duration_that_is_ambiguous_or_none_is_refused(text):
    with pytest.raises(ValueError, match="write"):
        duration_s(text)


@pytest.mark.parametrize(
    ("text", "size"),
    {
        "0": 0, "2000000000000": 2 * 10**12, "2TB": 2 * 10**12, "2 tb": 2 * 10**12, "2 TiB": 2 << 40, "2Ti": 2 << 40,
        "500g": 500 << 30, "1.5T": 3 << 39, " 100 bytes": 100, "1.1GB": 1_100_000_000, str(2**53 - 1): 2**53 - 1,
    }.items(),
)  # fmt: skip
def test_a_size_is_read(text, size):
    assert size_bytes(text) == size


@pytest.mark.parametrize("text", ["", "TB", "-1", "1.5", "1,5T", "1,000", "2 TB of data", "9PiB", "1e12"])
def test_a_size_that_is_ambiguous_or_none_is_refused(text):
    with pytest.raises(ValueError, match=repr(text)):
        size_bytes(text)


def test_a_size_is_shown_in_both_units():
    assert [*map(size_in_words, (1, 2 * 10**12, 500 << 30))] == ["1 byte", "2 TB (1.82 TiB)", "536.87 GB (500 GiB)"]
