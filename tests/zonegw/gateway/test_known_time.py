"""What moves the floor of a gateway's time, and what doesn't."""

import random

import pytest

from raftreg.service.known_time import DOWNTIME_MAX_S, known_time
from tests.harness.clocks import DAY_S, YEAR_S, Clocks, clocks
from tests.harness.gateway import queued_commands, running, seed_block
from zonegw.gateway.floor_file import FILE_NAME

__all__ = ["clocks"]  # a fixture

# No test here takes that long, and none has a smaller step.
SLACK_S = 600
BEYOND_ALL_DATES = '{"floor_s": 1e18, "has_gap": false, "boot_id": null, "since_boot_s": 0}'


def error_s(clocks: Clocks):
    """How far the known time is ahead of the true one, for a comparison."""
    return pytest.approx(known_time.now_s() - clocks.true_s(), abs=SLACK_S)


@pytest.mark.parametrize("behind_s", [3600, 200 * DAY_S, 50 * YEAR_S])
async def test_time_goes_on_when_the_clock_is_set_back_also_across_a_restart(clocks: Clocks, behind_s: int) -> None:
    clocks.step(wrong_by_s=-behind_s)
    clocks.wait(DAY_S)
    assert error_s(clocks) == 0
    await clocks.restart(down_s=DAY_S, wrong_by_s=-behind_s, reboots=False)
    assert error_s(clocks) == 0
    assert not known_time.may_lag()
    assert "this gateway goes by the later time" in known_time.describe_problem()


@pytest.mark.parametrize("ends_gap", [Clocks.hear_registry, lambda clocks: clocks.step(wrong_by_s=0)])
async def test_after_a_boot_in_the_past_the_time_lags_by_the_downtime_until_it_is_told(
    clocks: Clocks, ends_gap
) -> None:
    await clocks.restart(down_s=3 * DAY_S, wrong_by_s=-50 * YEAR_S)
    clocks.wait(DAY_S)
    await clocks.restart(wrong_by_s=-50 * YEAR_S, reboots=False)
    assert (error_s(clocks), known_time.may_lag()) == (-3 * DAY_S, True)
    ends_gap(clocks)
    clocks.step(wrong_by_s=-50 * YEAR_S)
    assert (error_s(clocks), known_time.may_lag()) == (0, False)


@pytest.mark.parametrize("ahead_s", [3600, 20 * DAY_S, 40 * YEAR_S])
async def test_a_step_into_the_future_leaves_no_trace(clocks: Clocks, ahead_s: int) -> None:
    clocks.step(wrong_by_s=ahead_s)
    clocks.wait(60 * DAY_S)
    assert "the registry's says" in known_time.describe_problem()
    await clocks.restart(wrong_by_s=ahead_s, reboots=False)
    assert error_s(clocks) == ahead_s, "nothing that has expired by the clock is accepted"
    clocks.step(wrong_by_s=0)
    assert (error_s(clocks), known_time.describe_problem()) == (0, None)


async def test_a_boot_in_the_far_future_leaves_no_trace(clocks: Clocks) -> None:
    await clocks.restart(wrong_by_s=DOWNTIME_MAX_S + DAY_S)
    clocks.wait(DAY_S)
    await clocks.restart(wrong_by_s=-50 * YEAR_S)
    assert error_s(clocks) == 0


async def test_a_boot_in_the_near_future_counts_as_downtime_until_the_registry_corrects_it(clocks: Clocks) -> None:
    await clocks.restart(wrong_by_s=2 * DAY_S)
    clocks.step(wrong_by_s=0)
    assert error_s(clocks) == 2 * DAY_S
    clocks.hear_registry()
    await clocks.restart(reboots=False)
    assert error_s(clocks) == 0


@pytest.mark.parametrize("seed", range(5))
async def test_no_single_wrong_clock_moves_the_floor(clocks: Clocks, seed: int) -> None:
    chance = random.Random(seed)
    for _ in range(50):
        errors_s = [0, chance.choice([-1, 1]) * chance.choice([3600, 9 * DAY_S, 9 * YEAR_S])]
        chance.shuffle(errors_s)
        clocks.step(wrong_by_s=errors_s[0])
        clocks.hear_registry(wrong_by_s=errors_s[1])
        clocks.wait(chance.uniform(0, DAY_S))
        assert known_time.floor_s() == pytest.approx(clocks.true_s(), abs=SLACK_S)
        clocks.hear_registry()


async def test_the_floor_comes_back_from_an_excursion_of_the_whole_cloud(clocks: Clocks) -> None:
    for wrong_by_s in (YEAR_S, 0):
        clocks.step(wrong_by_s=wrong_by_s)
        clocks.hear_registry(wrong_by_s=wrong_by_s)
        assert known_time.floor_s() == pytest.approx(clocks.true_s() + wrong_by_s, abs=SLACK_S)


@pytest.mark.parametrize("content", ["", "{}", '{"floor_s": "soon"}', BEYOND_ALL_DATES])
def test_a_corrupt_file_is_treated_as_missing(clocks: Clocks, content: str, caplog: pytest.LogCaptureFixture) -> None:
    clocks.kill()
    (clocks.directory / FILE_NAME).write_text(content)
    clocks.start()
    assert error_s(clocks) == 0
    assert f"{FILE_NAME} can't be read" in caplog.text


@pytest.mark.parametrize(
    ("ahead_s", "has_floor", "dated_ahead_s"), [(YEAR_S, True, 0), (9, True, 9), (0, False, 0)], ids=str
)
async def test_an_image_without_a_number_gets_a_date_that_the_registry_keeps_or_nearly_keeps(
    clocks: Clocks, tmp_path, ahead_s: int, has_floor: bool, dated_ahead_s: int
) -> None:
    """By that date the gateway recognizes the image as its own."""
    if not has_floor:
        clocks.kill()
        clocks.start()
    seed_block(tmp_path, 7, 7)
    async with running(tmp_path) as zone:
        await zone.create(name="numbered")
        clocks.step(wrong_by_s=ahead_s)
        began_s = clocks.true_s()
        await zone.create(name="without a number")
        created_s = queued_commands(zone)[-1]["created_at"] / 1e6
    assert began_s - 1 <= created_s - dated_ahead_s <= clocks.true_s() + 1
