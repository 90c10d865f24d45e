"""Leadership and the API: transfers, forwarded writes, and how a stopping peer closes connections."""

from __future__ import annotations

import asyncio
import dataclasses
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from raftreg import errors
from raftreg.config import Limits
from raftreg.protocol import wire
from tests.harness.registry import READY_S, Http, Registry, registry, until


async def roles(cluster: Registry) -> tuple[str, str, str]:
    """The leader and two followers, once all know the leader."""
    leader = await cluster.leader()

    async def is_known() -> bool:
        return all(peer.raft.leader == leader for peer in cluster.peers.values())

    await until(is_known)
    first, second = (name for name in "abc" if name != leader)
    return leader, first, second


# -- transfer -----------------------------------------------------------------------------------------------------


@pytest.mark.slow
async def test_an_operator_transfers_leadership_through_any_peer(tmp_path: Path) -> None:
    async with registry(tmp_path, "abc") as cluster:
        leader, first, second = await roles(cluster)
        async with cluster.http(at=first) as http:
            moved = await http("POST", "leader/transfer", {"to": second})
            assert (moved.status, moved.body["from"], moved.body["to"]) == (200, leader, second)
            assert 0 < moved.body["took_s"] < cluster.configs[leader].timing.transfer_max_s
            assert cluster.peers[second].raft.is_leader
            anywhere = await http("POST", "leader/transfer")
            assert (anywhere.status, anywhere.body["from"]) == (200, second)
            stranger = await http("POST", "leader/transfer", {"to": "nobody"})
            assert (stranger.status, stranger.error["code"]) == (400, "invalid")
        async with cluster.http("ams-1", at=first) as gateway:
            assert (await gateway("POST", "leader/transfer")).status == 403


async def test_a_single_peer_can_not_transfer_leadership(http: Http) -> None:
    refused = await http("POST", "leader/transfer")
    assert (refused.status, refused.error["code"], refused.error["definite"]) == (503, "transfer_failed", True)
    assert (await http("POST", "leader/transfer", {"to": "a"})).body["to"] == "a"
    assert (await http("POST", "ids", {"count": 1})).status == 201


# -- finding the leader -------------------------------------------------------------------------------------------


@pytest.mark.slow
async def test_a_write_to_a_former_leader_is_forwarded_to_its_successor(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with registry(tmp_path, "abc") as cluster:
        leader, first, second = await roles(cluster)
        proposer = cluster.peers[first].proposer
        asked: list[str] = []

        async def remembers_another(*_: Any, **__: Any) -> None:
            asked.append(second)
            raise errors.NotLeader(second)

        monkeypatch.setattr(proposer, "propose", remembers_another)
        async with cluster.http("app", at=first) as http:
            answer = await http("POST", "ids", {"count": 1})
        assert (answer.status, answer.headers[wire.HEADER_LEADER]) == (201, leader)
        assert asked == [second]


@pytest.mark.slow
async def test_a_forwarded_answer_names_the_peer_that_was_asked(tmp_path: Path) -> None:
    """Clients would take its endpoint for the leader's, and no longer use it once that one is removed."""
    async with registry(tmp_path, "abc") as cluster:
        leader, first, _ = await roles(cluster)
        async with cluster.client("app", at=first) as client:
            answered: dict[str, str] = {}
            await client.request("POST", "ids", body={"count": 1}, answered=answered)
            assert (answered[wire.HEADER_PEER], answered[wire.HEADER_LEADER]) == (first, leader)
            assert [endpoint.name for endpoint in client.endpoints] == [first]


@pytest.mark.slow
async def test_a_write_waits_for_the_next_leader_if_the_known_one_is_down(tmp_path: Path) -> None:
    # Long enough for many elections: after a split vote the next one comes a whole timeout later.
    limits = dataclasses.replace(Limits(), leader_wait_s=READY_S)
    async with registry(tmp_path, "abc", limits=limits) as cluster:
        leader, first, _ = await roles(cluster)
        async with cluster.http("app", at=first) as http:
            # As by SIGKILL: nothing is handed over, and connections to it are refused.
            gone = cluster.peers[leader]
            gone.raft.transfer_leadership = lambda to=None: False  # type: ignore[method-assign]
            stopping = asyncio.create_task(cluster.stop(leader))
            answers = [await http("POST", "ids", {"count": 1}) for _ in range(20)]
            await stopping
            answers += [await http("POST", "ids", {"count": 1}) for _ in range(20)]
        assert {answer.status for answer in answers} == {201}


@pytest.mark.slow
async def test_a_write_forwarded_to_a_silent_former_leader_fails_before_its_deadline(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with registry(tmp_path, "abc") as cluster:
        leader, first, second = await roles(cluster)
        arrived = asyncio.Event()

        async def hangs(*_: Any, **__: Any) -> None:
            arrived.set()
            await asyncio.Event().wait()

        monkeypatch.setattr(cluster.peers[leader].proposer, "propose", hangs)
        async with cluster.http("app", at=first) as http, cluster.http(at=second) as operator:
            headers = {wire.HEADER_DEADLINE_MS: "60000", wire.HEADER_KEY: "k"}
            write = asyncio.create_task(http("POST", "ids", {"count": 1}, headers=headers))
            await arrived.wait()
            assert (await operator("POST", "leader/transfer", {"to": second})).status == 200
            answer = await write
        assert (answer.status, answer.error["code"], answer.error["key"]) == (504, "outcome_unknown", "k")


@pytest.mark.slow
async def test_a_write_that_still_connects_to_a_former_leader_goes_to_its_successor(tmp_path, monkeypatch):
    connect, is_stuck = aiohttp.TCPConnector.connect, asyncio.Event()

    async def stuck_once(connector, request, *arguments, **options):
        if wire.HEADER_HOP in request.headers and not is_stuck.is_set():
            is_stuck.set()
            await asyncio.Event().wait()
        return await connect(connector, request, *arguments, **options)

    monkeypatch.setattr(aiohttp.TCPConnector, "connect", stuck_once)
    async with registry(tmp_path, "abc", limits=Limits(leader_wait_s=READY_S)) as cluster:
        _, first, second = await roles(cluster)
        async with cluster.http("app", at=first) as http, cluster.http(at=second) as operator:
            write = asyncio.create_task(http("POST", "ids", {"count": 1}))
            await is_stuck.wait()
            assert (await operator("POST", "leader/transfer", {"to": second})).status == 200
            answer = await write
        assert (answer.status, answer.headers[wire.HEADER_LEADER]) == (201, second)


# -- letting clients go -------------------------------------------------------------------------------------------


async def test_a_stopping_peer_answers_on_open_connections_and_closes_them(tmp_path: Path) -> None:
    limits = dataclasses.replace(Limits(), drain_quiet_s=20.0, drain_max_s=20.0)
    async with registry(tmp_path, limits=limits) as cluster, cluster.http() as kept, cluster.http() as other:
        for http in (kept, other):
            first = await http("GET", "images")
            assert (first.status, first.headers.get("Connection")) == (200, None)
        stopping = asyncio.create_task(cluster.stop("a"))

        async def refuses_new_connections() -> bool:
            try:
                async with cluster.http() as late:
                    await late("GET", "/healthcheck")
            except aiohttp.ClientConnectorError:
                return True
            return False

        await until(refuses_new_connections)
        answer = await kept("POST", "ids", {"count": 1})
        assert (answer.status, answer.headers["Connection"]) == (201, "close")
        health = await other("GET", "/healthcheck")
        assert (health.status, health.headers["Connection"]) == (503, "close")
        assert "stopping" in health.error["message"]
        await stopping  # nobody is connected any more, so it waits no longer


async def test_feeds_of_a_stopping_peer_end_at_once(tmp_path: Path) -> None:
    limits = dataclasses.replace(Limits(), drain_quiet_s=0.01, drain_max_s=20.0)
    async with registry(tmp_path, limits=limits) as cluster, cluster.http() as http:
        url = f"{http.url}{wire.PREFIX}/changes?after=1.0"
        async with http.session.get(url) as feed:
            assert feed.status == 200
            await feed.content.readany()
            stopping = asyncio.create_task(cluster.stop("a"))
            while await feed.content.readany():
                pass
        await stopping
