"""The tests of groups get the leader that they ask for, however the election after a crash goes."""

import pytest

from tests.harness.group import group

pytestmark = pytest.mark.slow


async def test_a_gateway_is_elected_although_another_one_has_won_first(tmp_path):
    async with group(tmp_path) as zone:
        await zone.crash("a")
        await zone.elect()
        (loser,) = set(zone.gateways) - {await zone.leader()}
        await zone.elect(loser)
        assert await zone.leader() == loser


@pytest.mark.release
async def test_a_gateway_is_elected_although_its_log_is_shorter(tmp_path):
    async with group(tmp_path) as zone:
        await zone.stop_and_wait("b")
        await zone["a"].create(name="without b")
        await zone.crash("a")
        await zone.start("b")
        await zone.elect("b")
        assert (await zone.leader(), await zone["b"].names()) == ("b", ["without b"])
