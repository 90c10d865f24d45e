"""Delays between attempts."""

from __future__ import annotations

from raftreg.service.backoff import Backoff


def test_delays_double_up_to_the_maximum_and_begin_again_after_a_reset() -> None:
    backoff = Backoff(0.1, 0.5)
    assert [backoff.next_s() for _ in range(5)] == [0.1, 0.2, 0.4, 0.5, 0.5]
    backoff.reset()
    assert backoff.next_s() == 0.1


def test_with_jitter_each_delay_lies_between_zero_and_the_doubling_bound() -> None:
    for _ in range(50):
        backoff = Backoff(1.0, 4.0, jitter=True)
        delays = [backoff.next_s() for _ in range(4)]
        assert all(0 <= delay <= bound for delay, bound in zip(delays, (1.0, 2.0, 4.0, 4.0), strict=True))
        assert len(set(delays)) == 4
