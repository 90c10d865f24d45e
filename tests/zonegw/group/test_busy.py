"""Load delays a group, and neither breaks its links nor changes its leader."""

import asyncio

import pytest

from raftreg.raft import clock
from tests.harness.gateway import until
from tests.harness.group import group
from zonegw.group import peers


@pytest.mark.slow
async def test_a_pulse_postpones_timeouts_and_a_peers_own_stall_is_no_silence_of_others(tmp_path, monkeypatch):
    async with group(tmp_path, "ab") as zone:
        a, b = (zone.gateway(name).replica for name in "ab")
        await until(lambda: a.links._peers["b"].pulse and b.links._peers["a"].pulse, "the pulses to connect")

        def situation():
            return [(one.leadership.version, one.links._peers[other.name].inbound) for one, other in ((a, b), (b, a))]

        async def is_heard_without_ticks(busy, heard_at):
            with monkeypatch.context() as patch:
                patch.setattr(busy._ticks, "_loop", None)
                other = a if busy is b else b
                since = clock.now() - other.raft.stalls.total_s + 0.3
                await until(lambda: heard_at() - other.raft.stalls.total_s > since, "a pulse")
                assert other.raft.pace.others_are_busy
            busy._ticks._due = False
            busy._ticks._begin_period()
            await b.caught_up()

        before = situation()
        await is_heard_without_ticks(a, lambda: min(b.raft.status._leader_heard_at, b.links._peers["a"].alive_at))
        await is_heard_without_ticks(b, lambda: a.raft.core.heard_from("b"))

        real = clock._clock
        monkeypatch.setattr(clock, "_clock", lambda: real() + 3600)
        assert b.raft.leader == "a"
        await zone["b"].create()
        assert situation() == before


@pytest.mark.slow
async def test_a_small_request_passes_transfers_that_wait_for_connections(tmp_path):
    async with group(tmp_path, "ab") as zone:
        client = zone.gateway("a").peers
        turns = client._bulk.connector._turns["b"]
        for _ in range(peers._OPENING_MAX):
            await turns.acquire()

        async def transfer():
            return b"".join([piece async for piece in client.read("b", peers.SETTINGS_PATH, 0)])

        transfers = asyncio.gather(*(transfer() for _ in range(40)))
        answer = await client.request("b", "GET", peers.SETTINGS_PATH, max_s=60)
        assert (answer.status, transfers.done()) == (200, False)
        turns.release()
        assert await transfers == [answer.body] * 40
