"""P14 at a peer: waits are bounded, refusals are early and definite, and light callers are still served."""

import asyncio
import contextlib
from dataclasses import replace

import pytest
from aiohttp.http import SERVER_SOFTWARE

from raftreg.api import busy_notices, forward, waiting
from raftreg.config import Limits
from raftreg.credentials.certificates import api_client_context
from raftreg.listeners import time_slices
from raftreg.listeners.intake import Intake
from raftreg.protocol import wire
from raftreg.state import commands, queries
from raftreg.wan.paths import NOTICES_TOKEN
from tests.harness.gateway import until
from tests.harness.registry import registry
from tests.harness.registry_api.busy import stalled_log

pytestmark = pytest.mark.slow

# Two of these batches fill a log entry.
SMALL_ENTRIES = replace(Limits(), entry_commands_max=16, batch_operations_max=8, session_operations_max=8)
BATCH = {"operations": [{"op": "create_image"}] * 8}
PATIENT = {"Connection": NOTICES_TOKEN, wire.HEADER_WAIT_MS: "10000"}
NOTICE = b"HTTP/1.1 102 Processing\r\n"


def counts(peer):
    return queries.counts(peer.store.view())


@contextlib.asynccontextmanager
async def allocating(cluster, headers, at="a", unsent=0):
    """Send an allocation on a connection of its own, without the last `unsent` bytes."""
    host, port = cluster.url(at).removeprefix("https://").split(":")
    reader, writer = await asyncio.open_connection(host, port, ssl=api_client_context(cluster.tls("app")))
    body = b'{"count": 1}'
    lines = [f"POST {wire.PREFIX}/ids HTTP/1.1", "Host: peer", f"Content-Length: {len(body)}"]
    head = "\r\n".join([*lines, *(f"{name}: {value}" for name, value in headers.items()), "", ""])
    writer.write(head.encode() + body[: len(body) - unsent])
    try:
        yield reader
    finally:
        writer.transport.abort()


async def first_line(reader, timeout_s):
    with contextlib.suppress(TimeoutError):
        return await asyncio.wait_for(reader.readline(), timeout_s)


async def test_batches_that_wait_too_long_are_refused_undecoded_while_other_callers_are_served(tmp_path, monkeypatch):
    monkeypatch.setattr(waiting, "QUEUE_WAIT_S", 0.3)
    async with registry(tmp_path, limits=SMALL_ENTRIES) as cluster, cluster.http("app") as app, cluster.http() as other:
        peer = cluster.peers["a"]
        validated, validate = [], commands.validate
        monkeypatch.setattr(commands, "validate", lambda command: validated.append(command) or validate(command))
        with stalled_log(peer):
            flood = [asyncio.create_task(app("POST", "batch", BATCH)) for _ in range(30)]
            await until(lambda: sum(task.done() for task in flood) == 24, "the refusals")
            assert len(validated) == 8 * (30 - 24)
            light = asyncio.gather(other("POST", "batch", BATCH), app("POST", "ids", {"count": 1}))
            await until(lambda: peer.proposer.pending == 17, "the allocation")
        assert [answer.status for answer in await light] == [200, 201]
        refused = [answer for answer in await asyncio.gather(*flood) if answer.status != 200]
        assert len(refused) == 24
        assert {(one.status, one.error["code"], one.error["definite"]) for one in refused} == {
            (503, "overloaded", True)
        }
        assert {one.headers["Retry-After"] for one in refused} == {"1"}
        assert counts(peer)["images"] == 8 * (30 - 24 + 1)


async def test_a_request_that_has_waited_to_be_parsed_is_refused_unless_it_is_administrative(http, monkeypatch):
    receive = Intake.data_received

    def long_ago(intake, data):
        receive(intake, data)
        intake.input_at -= 3

    monkeypatch.setattr(Intake, "data_received", long_ago)
    hurried = {wire.HEADER_DEADLINE_MS: "5000"}
    late = await http("POST", "ids", {"count": 1}, headers=hurried)
    assert (late.status, late.error["code"], late.headers["Retry-After"]) == (503, "overloaded", "2")
    assert (await http("POST", "ids", {"count": 1})).body["first"] == 1
    assert (await http("PUT", "projects/demo", {"images_max": 1}, headers=hurried)).status == 200
    assert (await http("GET", "status", headers=hurried)).status == 200


async def test_work_that_no_client_waits_for_is_skipped(cluster, http):
    peer = cluster.peers["a"]
    with stalled_log(peer):
        late = await http("POST", "ids", {"count": 1}, headers={wire.HEADER_DEADLINE_MS: "100"})
        assert (late.status, late.error["definite"]) == (503, True)
        connections = peer.connections.open
        async with allocating(cluster, {}):
            await until(lambda: peer.proposer.pending == 1, "the queued allocation")
        await until(lambda: peer.connections.open == connections, "the end of its connection")
    assert (await http("POST", "ids", {"count": 1})).body["first"] == 1


@pytest.mark.parametrize(
    ("headers", "expected"),
    [
        (PATIENT, NOTICE),
        ({"connection": f"keep-alive, {NOTICES_TOKEN}"}, NOTICE),
        ({wire.HEADER_COMPRESSION: "zstd", "User-Agent": SERVER_SOFTWARE, wire.HEADER_WAIT_MS: "10000"}, None),
        ({"Connection": f"no-{NOTICES_TOKEN}", "X-Connection": NOTICES_TOKEN}, None),
    ],
    ids=["Python client", "among other tokens", "through a proxy", "the token elsewhere"],
)
async def test_a_busy_leader_says_so_only_to_clients_that_ask_for_it(cluster, headers, expected):
    async with contextlib.AsyncExitStack() as stack:
        with stalled_log(cluster.peers["a"]):
            reader = await stack.enter_async_context(allocating(cluster, headers))
            assert await first_line(reader, 30 if expected else 3 * busy_notices.FIRST_NOTICE_S) == expected
        assert (await reader.readuntil(b'"revision"')).count(b"HTTP/1.1 201") == 1
        await reader.readuntil(b"}")
        assert (await first_line(reader, 2 * busy_notices.FIRST_NOTICE_S)) is None, "no notice follows the response"


@pytest.mark.parametrize(
    "data",
    [
        f"POST / HTTP/1.0\r\nConnection: {NOTICES_TOKEN}\r\nVia: a HTTP/1.1\r\n\r\n",
        f"POST / HTTP/1.1\r\nHost: a\r\n\r\nConnection: {NOTICES_TOKEN}\r\n",
    ],
    ids=["HTTP/1.0", "in the body"],
)
def test_the_token_counts_only_in_the_headers_of_http_1_1(data):
    assert not busy_notices._accepts_notices(data.encode())


async def test_a_follower_passes_on_that_the_leader_is_busy(tmp_path):
    async with registry(tmp_path, "abc") as cluster:
        leader = await cluster.leader()
        follower = next(name for name in "abc" if name != leader)
        with stalled_log(cluster.peers[leader]):
            async with allocating(cluster, PATIENT, follower) as forwarded:
                assert await first_line(forwarded, 30) == NOTICE


async def test_neither_a_stalled_upload_nor_a_follower_of_a_silent_leader_looks_like_progress(tmp_path, monkeypatch):
    async with registry(tmp_path, "abc") as cluster:
        leader = await cluster.leader()
        follower = next(name for name in "abc" if name != leader)
        monkeypatch.setattr(forward, "NOTICES_TOKEN", "keep-alive")  # the leader sends no notices, as if it were frozen
        with stalled_log(cluster.peers[leader]):
            async with (
                allocating(cluster, PATIENT, leader, unsent=1) as uploading,
                allocating(cluster, PATIENT, follower) as forwarded,
            ):
                lines = (first_line(reader, 3 * busy_notices.FIRST_NOTICE_S) for reader in (uploading, forwarded))
                assert await asyncio.gather(*lines) == [None, None]


async def test_a_follower_shares_its_connections_to_the_leader_and_bounds_the_wait_for_them(tmp_path, monkeypatch):
    monkeypatch.setattr(waiting, "QUEUE_WAIT_S", 0.3)
    async with registry(tmp_path, "abc", limits=replace(Limits(), forward_connections_max=4)) as cluster:
        leader = cluster.peers[await cluster.leader()]
        follower = next(name for name, peer in cluster.peers.items() if peer is not leader)
        await cluster.add_zones("fra")
        async with cluster.http("app", at=follower) as app, cluster.http("fra-1", at=follower) as other:
            await other("GET", "zones")  # the follower knows the zone before the log stalls
            with stalled_log(leader):
                flood = [asyncio.create_task(app("POST", "ids", {"count": 1})) for _ in range(10)]
                await until(lambda: sum(task.done() for task in flood) == 8, "the refusals")
                light = asyncio.create_task(other("POST", "ids", {"count": 1}))
                await until(lambda: leader.proposer.pending == 3, "the other caller's allocation")
            assert sorted(answer.status for answer in await asyncio.gather(*flood)) == [201] * 2 + [503] * 8
            assert (await light).headers[wire.HEADER_LEADER_URL] == cluster.url(leader.config.name)


async def test_an_applied_write_whose_response_is_too_large_is_not_reported_as_refused(tmp_path):
    async with registry(tmp_path, limits=replace(Limits(), answers_max_bytes=1000)) as cluster, cluster.http() as http:
        answer = await http("POST", "batch", {"operations": [{"op": "create_image"}] * 300})
        assert (answer.error["code"], answer.error["definite"]) == ("outcome_unknown", False)
        assert counts(cluster.peers["a"])["images"] == 300


@pytest.mark.parametrize(("wait_ms", "status"), [("60000", b" 200 "), ("1600", b" 503 ")])
async def test_a_read_that_waits_for_cpu_time_gets_notices_and_is_refused_in_time(
    cluster, monkeypatch, wait_ms, status
):
    host, port = cluster.url("a").removeprefix("https://").split(":")
    reader, writer = await asyncio.open_connection(host, port, ssl=api_client_context(cluster.tls("app")))
    head = f"GET {wire.PREFIX}/images HTTP/1.1\r\nHost: peer\r\nConnection: {NOTICES_TOKEN}\r\n"
    with monkeypatch.context() as busy, contextlib.closing(writer):
        busy.setattr(cluster.peers["a"].connections.scheduler, "_wake_long", lambda stretch: None)
        writer.write(f"{head}{wire.HEADER_WAIT_MS}: {wait_ms}\r\n\r\n".encode())
        assert await reader.readline() == NOTICE
        if status == b" 200 ":
            busy.undo()
        while (line := await reader.readline()) in (NOTICE, b"\r\n"):
            pass
        assert status in line


async def test_long_bodies_of_one_caller_are_received_in_order_and_hold_up_no_other(cluster, monkeypatch):
    monkeypatch.setattr(waiting, "_RECEIVING_SLOTS", 2)
    host, port = cluster.url("a").removeprefix("https://").split(":")
    body = b'{"count": 1}'.ljust(900_000)
    head = f"POST {wire.PREFIX}/ids HTTP/1.1\r\nHost: peer\r\nContent-Length: {len(body)}\r\n"

    async def send(sent, headers=""):
        reader, writer = await asyncio.open_connection(host, port, ssl=api_client_context(cluster.tls("app")))
        opened.callback(writer.transport.abort)
        writer.write(f"{head}{headers}\r\n".encode() + sent)
        return reader, writer

    with contextlib.ExitStack() as opened:
        slow, rest = await send(body[:10])
        second, _ = await send(body, f"Connection: {NOTICES_TOKEN}\r\n")
        assert await second.readuntil(b"\r\n\r\n") == NOTICE + b"\r\n"
        async with cluster.http() as other:
            assert (await other("POST", "ids", data=body)).status == 201
        rest.write(body[10:])
        assert b" 201 " in await slow.readline()
        await second.readuntil(b" 201 ")


async def test_a_batch_is_validated_in_time_slices_and_stays_one_request(cluster, http, monkeypatch):
    validated, validate = [], commands.validate

    def counted(command):
        validated.append(time_slices.current().is_long)
        return validate(command)

    monkeypatch.setattr(time_slices, "is_over", lambda: True)
    monkeypatch.setattr(commands, "validate", counted)
    refused = await http("POST", "batch", {"operations": [*BATCH["operations"], {"op": "create_image", "tags": 1}]})
    assert (refused.status, counts(cluster.peers["a"])["images"]) == (400, 0)
    assert validated == [False] + [True] * 8
    batches = await asyncio.gather(*(http("POST", "batch", BATCH) for _ in range(4)))
    for batch in batches:
        first, *others = (result["ok"]["number"] for result in batch.body["results"])
        assert others == [*range(first + 1, first + 8)]
