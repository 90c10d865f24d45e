"""The rules for slow links, without a network."""

import asyncio
import math

import pytest
import zstandard

from raftreg.wan import compression
from raftreg.wan.batch_size import TARGET_S, BatchSize
from raftreg.wan.idle_timeout import IdleTimeout
from raftreg.wan.pacing import QUEUE_TARGET_S, RateControl
from raftreg.wan.paths import STALL_MAX_S, Paths


class SkippingLoop(asyncio.SelectorEventLoop):
    """An event loop that advances its clock instead of waiting."""

    now = 0.0

    def __init__(self):
        super().__init__()
        self._selector.select = self._skip

    def _skip(self, seconds):
        self.now += seconds
        return []

    def time(self):
        return self.now


@pytest.mark.parametrize(
    ("progress_s", "total_s", "expires_s"),
    [(0, math.inf, 2), (3, math.inf, 5), (20, math.inf, 30), (200, math.inf, 230), (200, 50, 50)],
)
def test_work_times_out_after_its_progress_ends_or_at_its_deadline(progress_s, total_s, expires_s):
    async def work():
        async with IdleTimeout(lambda: 2, lambda: min(loop.now, progress_s), total_s=total_s):
            await asyncio.sleep(1000)

    with asyncio.Runner(loop_factory=SkippingLoop) as runner:
        loop = runner.get_loop()
        with pytest.raises(TimeoutError):
            runner.run(work())
        assert expires_s <= loop.now <= 1.06 * expires_s


def test_time_in_which_the_own_event_loop_was_blocked_is_no_silence_of_the_other_end():
    async def work():
        async with IdleTimeout(lambda: 2):
            loop.now += 5
            await asyncio.sleep(1000)

    with asyncio.Runner(loop_factory=SkippingLoop) as runner:
        loop = runner.get_loop()
        with pytest.raises(TimeoutError):
            runner.run(work())
        assert 6 < loop.now <= 7


@pytest.mark.parametrize(("round_trip_s", "deadline_s"), [(0.02, 5), (1.5, 27), (100, 3 * STALL_MAX_S)])
def test_only_a_long_round_trip_extends_a_deadline(round_trip_s, deadline_s):
    paths = Paths()
    paths["a", 1].record_round_trip(round_trip_s)
    assert paths.extend_deadline(5) == deadline_s
    assert paths["unmeasured", 1].stall_s == paths["a", 1].stall_s
    paths["a", 1].record_at_most(0.01)
    assert paths.extend_deadline(5) == 5


@pytest.mark.parametrize("rows_per_s", [0.01, 1, 30, 10_000])
def test_batches_follow_the_throughput_from_both_sides(rows_per_s):
    size = BatchSize(500, Paths())
    for _ in range(2):
        for _ in range(6):
            size.record_success(size.rows, size.rows / rows_per_s)
        assert size.rows == min(max(1, rows_per_s * TARGET_S), 500)
        for _ in range(10):
            size.record_failure()
        assert size.rows == 1


def test_data_are_unpacked_only_within_their_bound():
    frame = compression.compress(bytes(1000))
    assert compression.decompress(frame, 1000) == bytes(1000)
    with pytest.raises(compression.TooLarge):
        compression.decompress(frame, 999)
    without_size = zstandard.ZstdCompressor(write_content_size=False).compress(bytes(1000))
    for invalid in (b"", b"plain text", frame[:-1], frame + frame, without_size):
        with pytest.raises(ValueError, match="Zstandard"):
            compression.decompress(invalid, 1000)


def test_a_transfer_is_not_limited_while_the_queue_is_short():
    assert RateControl(0.6).choose_limit(0.6 + QUEUE_TARGET_S / 2, 1e6) == math.inf


def test_a_transfer_yields_but_does_not_starve_behind_the_queue_of_other_traffic():
    control = RateControl(0.05)
    share = 1e6
    throughputs = [share]
    for _ in range(50):
        throughputs.append(min(share, control.choose_limit(2.0, throughputs[-1])))
    assert min(throughputs) == share / 5
    assert throughputs[-1] == share
