"""The feature level rises by itself a week after all peers and zones support it, unless an operator holds it."""

import asyncio

import pytest

from raftreg import errors
from raftreg.cli.level import next_step
from raftreg.cli.main import main
from raftreg.config import Limits
from raftreg.model import level_schedule
from raftreg.model.feature_levels import FEATURE_LEVEL
from raftreg.model.level_schedule import Countdown, Hold, Schedule, Support, advance
from raftreg.peer import level_riser
from raftreg.state import commands, queries
from tests.harness.next_release import pretend
from tests.harness.registry import registry, until

NEXT = FEATURE_LEVEL + 1
DAY_S = 86_400
ALL = {"voter a", "zone ams", "zone fra"}


def after_days(*days):
    """Return the schedule after one observation a day, each of which is (upgraded, outdated)."""
    countdown = Countdown()
    for upgraded, outdated in days:
        countdown = advance(countdown, Support(NEXT, ALL, upgraded, outdated), 1, DAY_S)
    return Schedule(countdown=countdown)


def test_the_week_begins_when_the_last_zone_is_seen_upgraded():
    partitioned = [(ALL - {"zone fra"}, set())] * 30
    assert (after_days(*partitioned).countdown.awaited, after_days(*partitioned).rises_in_s) == (("zone fra",), None)
    assert after_days(*partitioned, (ALL, set())).rises_in_s == 7 * DAY_S
    assert after_days(*partitioned, *[(ALL, set())] * 7).rises_in_s == DAY_S
    assert after_days(*partitioned, *[(ALL, set())] * 8).rises_in_s == 0


def test_zones_need_not_be_reachable_at_the_same_time():
    assert after_days((ALL - {"zone fra"}, set()), ({"zone fra"}, set()), (set(), set())).rises_in_s == 6 * DAY_S


def test_a_downgrade_starts_the_week_again_even_if_another_gateway_of_the_zone_is_upgraded():
    week = [(ALL, set())] * 6
    assert after_days(*week, (ALL, {"zone ams"}), (set(), set())).countdown.awaited == ("zone ams",)
    assert after_days(*week, (ALL, {"zone ams"}), (ALL, set())).rises_in_s == 7 * DAY_S


def test_a_later_countdown_does_not_undo_a_hold():
    held = Schedule(Hold(5, True), Countdown(1, 9, NEXT))
    counted = Schedule(Hold(), Countdown(2, 1, NEXT, waited_s=7 * DAY_S))
    assert held.merged_with(counted) == counted.merged_with(held) == Schedule(held.hold, counted.countdown)
    assert held.merged_with(counted).rises_in_s is None


@pytest.fixture
def next_release(monkeypatch):
    pretend(monkeypatch)
    monkeypatch.setattr(level_riser, "PERIOD_S", 0.05)


async def levels_when(cluster, holds):
    found = {}

    async def is_so():
        async with cluster.client(at=await cluster.leader()) as client:
            found.update((await client.status())["level"])
        return holds(found)

    await until(is_so)
    return found


async def level_command(cluster, verb):
    assert await asyncio.to_thread(main, ["level", verb, "--config", str(cluster.directory)]) == 0


@pytest.mark.slow
async def test_a_partitioned_zone_delays_the_rise_and_the_status_says_when_the_downgrade_ends(
    tmp_path, next_release, monkeypatch
):
    async with registry(tmp_path, limits=Limits(zone_lease_s=1), level=FEATURE_LEVEL) as cluster:
        async with cluster.client() as client:
            await client.create_image()
            await client.register_gateway("ams", "ams-1", "https://ams-1")
            await client.heartbeat("ams", "ams-1", level=FEATURE_LEVEL)
            levels = await levels_when(cluster, lambda levels: len(levels["members"]) == 1 and levels["awaited"])
            assert (levels["awaited"], levels["rises_in_s"]) == (["zone ams"], None)
            assert "waits until these are seen to support it: zone ams" in next_step(levels)[0]

            async def is_counting():
                await client.heartbeat("ams", "ams-1", level=NEXT)
                return (await client.status())["level"]["rises_in_s"] is not None

            await until(is_counting)
        levels = await levels_when(cluster, lambda levels: levels["rises_in_s"] < 7 * DAY_S - 0.5)
        assert "rises by itself in 7 days, which ends the downgrade" in next_step(levels)[-1]
        await cluster.stop("a")
        await cluster.start("a")
        assert (await levels_when(cluster, bool))["rises_in_s"] <= levels["rises_in_s"], "a restart keeps the countdown"
        monkeypatch.setattr(level_schedule, "DELAY_S", 1)
        levels = await levels_when(cluster, lambda levels: levels["in_force"] == NEXT)
        assert (levels["rises_in_s"], next_step(levels)) == (None, [])
        assert queries.state_chunk(cluster.peers["a"].store.view(), 0, 9)[0][0]["mark"] == 0


@pytest.mark.slow
async def test_a_hold_outlasts_leaders_and_restarts_and_all_voters_must_respond(
    tmp_path, next_release, monkeypatch, capsys
):
    async with registry(tmp_path, "abc", level=FEATURE_LEVEL) as cluster, cluster.client() as client:
        unaware = next(name for name, peer in cluster.peers.items() if not peer.raft.is_leader)
        await cluster.stop(unaware)
        await level_command(cluster, "hold")
        assert "the level is held" in capsys.readouterr().out
        monkeypatch.setattr(level_schedule, "DELAY_S", 0)
        await cluster.stop_all()
        for name in "abc":
            await cluster.start(name)
        await cluster.leader()
        await client.transfer_leadership(unaware)
        await levels_when(cluster, lambda levels: levels["held"] and not levels["awaited"])
        await asyncio.sleep(20 * level_riser.PERIOD_S)
        assert (await levels_when(cluster, bool))["in_force"] == FEATURE_LEVEL

        away = next(name for name, peer in cluster.peers.items() if not peer.raft.is_leader)
        await cluster.stop(away)
        await level_command(cluster, "resume")
        await asyncio.sleep(20 * level_riser.PERIOD_S)
        assert (await levels_when(cluster, bool))["in_force"] == FEATURE_LEVEL
        await cluster.start(away)
        await levels_when(cluster, lambda levels: levels["in_force"] == NEXT)


async def test_an_operator_can_raise_a_held_level(tmp_path, next_release):
    async with registry(tmp_path, level=FEATURE_LEVEL) as cluster, cluster.client() as client:
        assert (await client.hold_level())["held"]
        assert await client.raise_level() == NEXT
        async with cluster.client("ams-1") as gateway:
            with pytest.raises(errors.Forbidden):
                await gateway.hold_level(False)


async def test_the_leader_continues_an_interrupted_migration(tmp_path, next_release):
    async with registry(tmp_path, level=FEATURE_LEVEL) as cluster, cluster.client() as client:
        for _ in range(5):
            await client.create_image()
        (step,) = await cluster.peers["a"].proposer.propose([commands.validate({"op": "raise_level", "level": NEXT})])
        assert step["ok"]["more"]
        await levels_when(cluster, lambda levels: levels["in_force"] == NEXT)


async def test_a_new_cluster_begins_at_the_highest_level_without_a_change(tmp_path, next_release):
    async with registry(tmp_path, level=NEXT) as cluster:
        view = cluster.peers["a"].store.view()
        assert (queries.level(view), queries.revision(view)) == (NEXT, 0)
