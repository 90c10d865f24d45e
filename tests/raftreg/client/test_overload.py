"""P14 in the client: it tells a busy leader from a dead one, keeps its connection, and backs off."""

import asyncio
import subprocess
import sys
import time
from itertools import pairwise

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer as Server

from chaos.checkout import ROOT
from raftreg import errors
from raftreg.api import forward
from raftreg.client import Client, requests
from raftreg.client.transport import ATTEMPT_S, CONNECT_S
from raftreg.protocol import wire
from raftreg.wan.connector import address_of
from raftreg.wan.paths import BUSY_SILENCE_S
from tests.harness.gateway import until
from tests.harness.registry import registry
from tests.harness.registry_api.busy import stalled_log
from tests.harness.registry_api.endpoints import attempts_of, prefer_endpoint, server, silent

pytestmark = pytest.mark.slow

RELEASED_PROGRAM = """
import sys
sys.path.insert(0, sys.argv[1])
from raftreg.client import SyncClient, ids
assert ids.__file__.startswith(sys.argv[1])
with SyncClient.from_config(endpoints=[sys.argv[2]], tls=sys.argv[3]) as registry:
    print(*registry.allocate_ids())
"""


@pytest.fixture
def connections(cluster, monkeypatch):
    """A list that gets an item for each connection that the peer accepts."""
    accepted, own = [], cluster.peers["a"].connections
    open_connection = own._open
    monkeypatch.setattr(own, "_open", lambda *arguments: accepted.append(1) or open_connection(*arguments))
    return accepted


async def test_a_busy_leader_gets_one_attempt_and_its_connection_is_used_again(cluster, client, connections):
    attempts = attempts_of(client)
    with stalled_log(cluster.peers["a"]):
        call = asyncio.create_task(client.allocate_ids())
        await asyncio.sleep(5 * ATTEMPT_S)
    assert await call == (1, 1)
    await client.allocate_ids()
    assert (len(attempts), len(connections)) == (2, 1)


async def test_a_quick_response_restores_the_short_timeout(cluster, client):
    with stalled_log(cluster.peers["a"]):
        call = asyncio.create_task(client.allocate_ids())
        await until(lambda: any(path.busy_silence_s for path in client.paths.values()), "the notice")
    await call
    for _ in range(10):
        await client.allocate_ids()
    assert not any(path.busy_silence_s for path in client.paths.values())


@pytest.mark.needs("git")
async def test_the_client_of_the_last_release_gets_its_ids_from_a_busy_leader(cluster, tmp_path):
    await asyncio.to_thread(
        subprocess.run, ["git", "archive", "-o", tmp_path / "old.zip", "3cf2a91d", "raftreg"], cwd=ROOT, check=True
    )
    peer = cluster.peers["a"]
    arguments = (tmp_path / "old.zip", cluster.url("a"), cluster.tls("app").ca.parent)
    with stalled_log(peer):
        program = await asyncio.create_subprocess_exec(
            sys.executable, "-c", RELEASED_PROGRAM, *arguments, stdout=subprocess.PIPE
        )
        await until(lambda: peer.proposer.pending > 0, "the allocation")
        await asyncio.sleep(3 * ATTEMPT_S)
    first, last = map(int, (await program.communicate())[0].split())
    assert first == last > 0


async def test_more_calls_than_connections_do_not_make_a_busy_leader_look_dead(cluster):
    async with cluster.client(connections_max=2) as client:
        attempts = attempts_of(client)
        with stalled_log(cluster.peers["a"]):
            calls = asyncio.gather(*(client.allocate_ids(key=f"key {number}") for number in range(6)))
            with pytest.raises(errors.Unreachable, match="was not sent") as unsent:
                await asyncio.create_task(client.request("POST", "images", body={}, deadline_s=2 * ATTEMPT_S))
            assert unsent.value.definite
        assert len(await calls) == len(attempts) == 6


async def test_a_peer_that_delays_its_handshake_is_dialled_only_once(cluster):
    accepted = []

    async def queueing(reader, writer):
        accepted.append(writer)
        await silent(reader, writer)

    async with server(queueing) as url:
        tls = cluster.client()._ssl
        async with Client([url.replace("http:", "https:")], ssl=tls, deadline_s=3) as client:
            attempts = attempts_of(client)
            with pytest.raises(errors.Unreachable):
                await client.allocate_ids()
    assert len(attempts) > len(accepted) == 1


@pytest.mark.parametrize("silent_peers", [1, 2], ids=["one is frozen", "two are busy"])
async def test_the_second_peer_that_delays_its_handshake_is_waited_for(cluster, silent_peers):
    async with server(silent) as first, server(silent) as second:
        urls = [url.replace("http:", "https:") for url in (first, second)][:silent_peers]
        async with Client([*urls, cluster.url("a")], ssl=cluster.client()._ssl, deadline_s=3) as client:
            order = iter(client.endpoints)
            client.endpoints.leading = lambda _asked: next(order)
            attempts = attempts_of(client)
            (outcome,) = await asyncio.gather(client.allocate_ids(), return_exceptions=True)
    assert len(attempts) == 2
    assert isinstance(outcome, errors.Unreachable) == (silent_peers == 2)


def queue_handshakes(peer, monkeypatch):
    """Make the peer's handshakes wait for the returned future, as they do behind a crowd."""
    turn = asyncio.get_running_loop().create_future()
    monkeypatch.setattr(peer.connections._handshakes, "queue", lambda _caller: asyncio.shield(turn))
    return turn


async def test_a_client_waits_for_a_peer_that_reports_its_queued_handshake(cluster, connections, monkeypatch):
    turn = queue_handshakes(cluster.peers["a"], monkeypatch)
    async with server(silent) as other, Client([cluster.url("a"), other], ssl=cluster.client()._ssl) as client:
        prefer_endpoint(client, cluster.url("a"))
        attempts = attempts_of(client)
        call = asyncio.create_task(client.allocate_ids())
        await asyncio.sleep(3 * max(ATTEMPT_S, CONNECT_S))
        turn.set_result(None)
        assert await call == (1, 1)
    assert (len(attempts), len(connections)) == (1, 1)


@pytest.mark.parametrize("waits_for", ["the handshake", "the response"])
async def test_a_call_whose_deadline_passes_at_a_busy_peer_leaves_its_connection_to_the_next(
    cluster, connections, monkeypatch, waits_for
):
    turn = queue_handshakes(cluster.peers["a"], monkeypatch)
    if waits_for == "the response":
        turn.set_result(None)
    monkeypatch.setattr(cluster.peers["a"].proposer, "expire", lambda: None)  # its refusal comes too late
    tls = cluster.client()._ssl
    async with server(silent) as other, Client([cluster.url("a"), other], ssl=tls) as client:
        prefer_endpoint(client, cluster.url("a"))
        attempts = attempts_of(client)
        with stalled_log(cluster.peers["a"]):
            with pytest.raises(errors.Indefinite):
                await client.request("POST", "ids", body={"count": 7}, safe=True, deadline_s=BUSY_SILENCE_S + 0.5)
            call = asyncio.create_task(client.allocate_ids())
            await asyncio.sleep(2 * ATTEMPT_S)
        if not turn.done():
            turn.set_result(None)
        assert await call == (1, 1), "the late response to the first call is discarded"
    assert (len(attempts), len(connections)) == (2, 1)


@pytest.mark.parametrize("load_ends", [True, False])
async def test_a_client_stays_at_a_busy_follower_until_the_load_ends_or_has_lasted(tmp_path, monkeypatch, load_ends):
    monkeypatch.setattr("raftreg.wan.paths._QUICK_S", 1e-9)
    async with registry(tmp_path, "abc") as cluster, cluster.client("app") as client:
        leader = await cluster.leader()
        follower = cluster.url(next(name for name in "abc" if name != leader))
        prefer_endpoint(client, follower)
        attempts = attempts_of(client)
        client.paths[address_of(follower)].record_busy()
        await client.allocate_ids()
        assert client.endpoints.preferred.url == follower
        if load_ends:
            client.paths[address_of(follower)].record_response(0)
        else:
            client.paths[address_of(follower)].record_busy()
            client._stays_until -= 90
        await client.allocate_ids()
        await client.allocate_ids()
        assert [url for url, _ in attempts] == [follower, follower, cluster.url(leader)]


async def test_a_follower_opens_few_connections_to_a_leader_whose_handshakes_are_queued(tmp_path, monkeypatch):
    async with registry(tmp_path, "abc") as cluster:
        leader = await cluster.leader()
        follower = next(name for name in "abc" if name != leader)
        async with cluster.http("app", at=follower) as http:
            await http("POST", "ids", {"count": 1})
            opened = cluster.peers[leader].connections.open
            turn = queue_handshakes(cluster.peers[leader], monkeypatch)
            calls = [asyncio.create_task(http("POST", "ids", {"count": 1})) for _ in range(40)]
            await until(lambda: sum(call.done() for call in calls) >= 40 - forward._DIALS_MAX, "the other calls")
            assert cluster.peers[leader].connections.open <= opened + forward._DIALS_MAX
            turn.set_result(None)
            assert [response.status for response in await asyncio.gather(*calls)] == [201] * 40


async def test_a_forwarded_write_shows_the_leader_without_connections_to_all_peers(tmp_path):
    async with registry(tmp_path, "abc") as cluster, cluster.client("app") as client:
        leader = await cluster.leader()
        follower = next(name for name in "abc" if name != leader)
        prefer_endpoint(client, cluster.url(follower))
        attempts = attempts_of(client)
        await client.allocate_ids()
        await client.allocate_ids()
        assert [url for url, _ in attempts] == [cluster.url(follower), cluster.url(leader)]


async def refusing(refusals, call):
    """Make a call at a server that refuses so often, beside a silent one. Returns its outcome and its requests."""
    seen = []

    async def handle(request):
        seen.append((time.monotonic(), request.transport))
        if len(seen) > refusals:
            return web.json_response({"results": []})
        return web.json_response(errors.Overloaded("busy").to_wire(), status=503, headers={"Retry-After": "1"})

    app = web.Application()
    app.router.add_post(f"{wire.PREFIX}/batch", handle)
    async with Server(app) as leader, server(silent) as other:
        url = str(leader.make_url(""))
        async with Client([url, other], deadline_s=60) as client:
            prefer_endpoint(client, url)
            (outcome,) = await asyncio.gather(call(client), return_exceptions=True)
    return outcome, [*seen, (time.monotonic(), seen[0][1])]


@pytest.mark.parametrize("refusals", [1, 100])
async def test_an_overloaded_leader_is_asked_again_after_its_pause_but_only_a_few_times(refusals, monkeypatch):
    monkeypatch.setattr(requests, "_OVERLOAD_PAUSE_MIN_S", 0.01)
    outcome, seen = await refusing(refusals, lambda client: client.batch([{"op": "create_image"}]))
    pauses = [later - earlier for (earlier, _), (later, _) in pairwise(seen)]
    assert len({transport for _, transport in seen}) == 1
    if refusals == 1:
        assert outcome == []
        assert pauses[0] >= 1
    else:
        assert isinstance(outcome, errors.Overloaded)
        assert outcome.definite
        assert len(pauses) == 1 + requests.OVERLOAD_RETRIES_MAX
        assert min(pauses) >= 1, "the last pause comes before the error"
